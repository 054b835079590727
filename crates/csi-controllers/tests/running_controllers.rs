//! Runs the controllers in a task of the test's runtime.

use std::sync::Arc;
use std::thread;

use csi_controllers::test_support::{self, Dialer};
use csi_controllers::{Controllers, Options, Settings};
use csi_identity::Monitor;
use futures_util::FutureExt;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::task::{AbortHandle, JoinHandle};
use tokio::time::timeout;

use crate::TEST_TIMEOUT;

/// The tasks of all controllers that a fixture has started. Dropping the value ends the tasks, and
/// fails the test if one has failed, because dead controllers pass each test that nothing happens.
#[derive(Default)]
pub(crate) struct ControllerTasks(Mutex<Vec<JoinHandle<()>>>);

/// A handle to one run of the controllers. Dropping the handle does not stop them.
pub(crate) struct RunningControllers {
    controllers: Controllers,
    task: AbortHandle,
    finished: oneshot::Receiver<()>,
}

impl ControllerTasks {
    pub(crate) fn spawn(
        &self,
        monitor: Monitor,
        plugin: csi_identity::Options,
        options: Options,
        settings: Settings,
        dialer: &Dialer,
    ) -> RunningControllers {
        let (controllers, run) =
            test_support::controllers(monitor, plugin, options, settings, Arc::clone(dialer))
                .unwrap();
        let (finish, finished) = oneshot::channel();
        let task = tokio::spawn(async {
            run.await.unwrap();
            _ = finish.send(());
        });
        let running = RunningControllers { controllers, task: task.abort_handle(), finished };
        self.0.lock().push(task);
        running
    }
}

impl Drop for ControllerTasks {
    fn drop(&mut self) {
        for task in self.0.get_mut() {
            task.abort();
            if let Some(Err(error)) = task.now_or_never() {
                assert!(error.is_cancelled() || thread::panicking(), "{error}");
            }
        }
    }
}

impl RunningControllers {
    /// Simulates a crash.
    pub(crate) fn abort(&self) {
        self.task.abort();
    }

    pub(crate) fn update(&self, settings: &Settings) {
        self.controllers.update(settings);
    }

    /// Shuts the controllers down, and waits until they have finished.
    pub(crate) async fn stop(self) {
        self.controllers.stop().await;
        timeout(TEST_TIMEOUT, self.finished).await.unwrap().unwrap();
    }
}
