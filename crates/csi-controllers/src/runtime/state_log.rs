//! Logs whether each controller works, in one line whenever that changes.
//!
//! `deploy/check-switch` reads the last such line of a container. It relies on the text
//! `controller state: `, and on the states `working` and `standby`. Any other state is the reason
//! why the controller does not work.

use std::sync::{Arc, Weak};
use std::time::Duration;

use csi_identity::printable_line;
use parking_lot::Mutex;
use tokio::time::sleep;

use crate::Controller;
use crate::api::watch::WatchSession;
use crate::runtime::driver_watch::DriverWatch;
use crate::runtime::stuck_detection::StuckDetector;

const UPDATE_INTERVAL: Duration = Duration::from_secs(1);

/// Knows which controllers run in this process, and logs their states.
#[derive(Default)]
pub(crate) struct StateLog {
    /// The current run of each [`Controller`], at the index `controller as usize`.
    runs: Mutex<[Weak<ControllerRun>; 4]>,
}

/// One run of some controllers. They count as running until this value is dropped.
pub(crate) struct ControllerRun {
    session: WatchSession,
}

impl StateLog {
    /// Records that these controllers have started, with the watches of `session`.
    #[must_use]
    pub(crate) fn start_run(
        &self,
        controllers: &[Controller],
        session: &WatchSession,
    ) -> Arc<ControllerRun> {
        let run = Arc::new(ControllerRun { session: session.clone() });
        for &controller in controllers {
            self.runs.lock()[controller as usize] = Arc::downgrade(&run);
        }
        run
    }

    /// Logs the first state of each controller, and each change.
    pub(crate) async fn keep_logging(
        &self,
        controllers: &[Controller],
        driver_watch: &DriverWatch,
        stuck_detector: &StuckDetector,
    ) -> ! {
        let mut logged_states = vec![String::new(); controllers.len()];
        loop {
            sleep(UPDATE_INTERVAL).await;
            for (&controller, logged_state) in controllers.iter().zip(&mut logged_states) {
                let state = if let Some(reason) = driver_watch.pause_reason() {
                    format!("paused: {reason}")
                } else if let Some(reason) = stuck_detector.stuck_reason(controller) {
                    format!("stuck: {reason}")
                } else if let Some(run) = self.runs.lock()[controller as usize].upgrade() {
                    run.state()
                } else {
                    "standby, because it does not hold its Lease".to_owned()
                };
                if state != *logged_state {
                    log_state(controller, &state);
                    *logged_state = state;
                }
            }
        }
    }
}

/// Writes the log line with a controller's state.
pub(crate) fn log_state(controller: Controller, state: &str) {
    tracing::info!(controller = controller.name(), "controller state: {}", printable_line(state));
}

impl ControllerRun {
    /// Returns the state of controllers that are neither paused nor stuck.
    fn state(&self) -> String {
        let watches = self.session.health_of_watches();
        for watch in &watches {
            if let Some(failure) = watch.failure()
                && failure.is_blocking
            {
                return format!("retrying: {}: {}", watch.resource, failure.message);
            }
        }
        let is_starting = watches.iter().any(|watch| watch.is_essential_and_starting());
        if is_starting { "starting" } else { "working" }.to_owned()
    }
}
