//! Follows whether the driver is there and ready, and what it can do.

use std::convert::Infallible;
use std::future::pending;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use csi_identity::{Monitor, Readiness};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::api::error::Error;
use crate::config::Config;
use crate::runtime::plugin::Plugin;
use crate::volumes::driver::Driver;

/// A driver that is back within this time keeps its Leases.
const GRACE: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// What is known about the driver, now and as it changes.
#[derive(Clone)]
pub(crate) struct Presence {
    /// None before its first answer, and while it stays away.
    driver: watch::Receiver<Option<Arc<Driver>>>,
    /// Changes each time that the driver is back, or ready again.
    recoveries: watch::Receiver<()>,
    /// None if readiness does not count.
    readiness: Option<watch::Receiver<Option<Readiness>>>,
    faults: watch::Receiver<Option<String>>,
}

impl Presence {
    /// Also returns the future that keeps it up to date.
    pub(crate) fn follow<'a>(
        plugin: &'a Plugin,
        config: &'a Config,
        monitor: &Monitor,
    ) -> (Self, impl Future<Output = Infallible> + use<'a>) {
        let (current, driver) = watch::channel(None);
        let (recovered, recoveries) = watch::channel(());
        let readiness = config.gate_on_readiness.then(|| monitor.readiness());
        let presence = Self { driver, recoveries, readiness, faults: monitor.faults() };
        let mut own = presence.clone();
        let follow = async move {
            if let Some(readiness) = &mut own.readiness {
                _ = readiness.wait_for(Option::is_some).await;
            }
            loop {
                let mut answer = pin!(wait_for_driver(plugin, config));
                let driver = match timeout(GRACE, &mut answer).await {
                    Ok(driver) => driver,
                    Err(_) => {
                        tracing::warn!("the driver has not been usable for {GRACE:?}");
                        current.send_replace(None);
                        answer.await
                    }
                };
                recovered.send_replace(());
                current.send_replace(Some(Arc::new(driver)));
                tokio::select! {
                    () = plugin.closed() => sleep(POLL_INTERVAL).await,
                    () = own.becomes_ready() => {}
                }
            }
        };
        (presence, async move { tokio::join!(plugin.keep_connected(), follow).0 })
    }

    /// Waits until the driver is there, and is what `accept` wants.
    pub(crate) async fn driver(&self, accept: impl Fn(&Driver) -> bool) -> Arc<Driver> {
        let mut driver = self.driver.clone();
        let found = driver.wait_for(|it| it.as_deref().is_some_and(&accept));
        let found = found.await.ok().and_then(|it| it.clone());
        match found {
            Some(driver) => driver,
            None => pending().await,
        }
    }

    /// Waits until the driver with this name stays away.
    pub(crate) async fn gone(&self, name: &str) {
        _ = self.driver.clone().wait_for(|it| it.as_ref().is_none_or(|it| it.name != name)).await;
    }

    /// Waits until the driver is back, or ready again.
    pub(crate) async fn recovered(&mut self) {
        changed(Some(&mut self.recoveries)).await;
    }

    /// Waits until the readiness changes, or the faults of the storage do.
    pub(crate) async fn health_changed(&mut self) {
        tokio::select! {
            () = changed(self.readiness.as_mut()) => {}
            () = changed(Some(&mut self.faults)) => {}
        }
    }

    /// Fails while the driver must get no new work.
    pub(crate) fn check_ready(&self) -> Result<(), Error> {
        match self.readiness.as_ref().and_then(|it| it.borrow().clone()) {
            Some(Readiness::Starting(reason) | Readiness::NotReady(reason)) => {
                Err(format!("the driver is not ready: {reason}").into())
            }
            Some(Readiness::Ready) | None => Ok(()),
        }
    }

    async fn becomes_ready(&mut self) {
        loop {
            changed(self.readiness.as_mut()).await;
            if self.check_ready().is_ok() {
                return;
            }
        }
    }
}

async fn changed<T>(receiver: Option<&mut watch::Receiver<T>>) {
    let Some(receiver) = receiver else { return pending().await };
    if receiver.changed().await.is_err() {
        pending::<()>().await;
    }
}

async fn wait_for_driver(plugin: &Plugin, config: &Config) -> Driver {
    let mut last_problem = String::new();
    loop {
        match plugin.describe(config).await.map_err(|error| error.to_string()) {
            Ok(driver) => return driver,
            Err(problem) if problem == last_problem => {}
            Err(problem) => {
                tracing::info!("controllers wait for the driver: {problem}");
                last_problem = problem;
            }
        }
        sleep(POLL_INTERVAL).await;
    }
}
