//! Follows whether the driver is there and ready, and what it can do.

use std::convert::Infallible;
use std::future::pending;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use csi_identity::{Backoff, Monitor, Readiness};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::api::error::ReconcileError;
use crate::config::resolved::ResolvedConfig;
use crate::runtime::driver_client::DriverClient;
use crate::volumes::driver_info::DriverInfo;

/// A driver that is back within this time keeps its Leases.
const RESTART_GRACE_PERIOD: Duration = Duration::from_secs(10);
/// The reason of a pause until the driver's first response or error.
const NO_RESPONSE_MESSAGE: &str = "no response yet to Probe or to another first call";
const RECONNECT_DELAY: Duration = Duration::from_millis(100);

/// What is known about the driver, now and as it changes.
#[derive(Clone)]
pub(crate) struct DriverWatch {
    /// None before its first answer, and while it stays away.
    driver: watch::Receiver<Option<Arc<DriverInfo>>>,
    /// Changes each time that the driver is back, or ready again.
    recoveries: watch::Receiver<()>,
    /// Why the driver has not described itself.
    describe_error: watch::Receiver<Option<String>>,
    /// Whether readiness counts.
    gate_on_readiness: watch::Receiver<bool>,
    readiness: watch::Receiver<Option<Readiness>>,
    faults: watch::Receiver<Option<String>>,
}

impl DriverWatch {
    /// Also returns the future that keeps it up to date.
    pub(crate) fn start<'a>(
        plugin: &'a DriverClient,
        config: &'a ResolvedConfig,
        monitor: &Monitor,
    ) -> (Self, impl Future<Output = Infallible> + use<'a>) {
        let (current, driver) = watch::channel(None);
        let (recovered, recoveries) = watch::channel(());
        let (problems, describe_error) = watch::channel(Some(NO_RESPONSE_MESSAGE.to_owned()));
        let gate_on_readiness = config.gate_on_readiness.subscribe();
        let readiness = monitor.readiness();
        let driver_watch = Self {
            driver,
            recoveries,
            describe_error,
            gate_on_readiness,
            readiness,
            faults: monitor.faults(),
        };
        let mut own = driver_watch.clone();
        let follow = async move {
            tokio::select! {
                _ = own.readiness.wait_for(Option::is_some) => {}
                _ = own.gate_on_readiness.wait_for(|is_on| !is_on) => {}
            }
            loop {
                let mut answer = pin!(describe_driver_with_retries(plugin, config, &problems));
                let driver = match timeout(RESTART_GRACE_PERIOD, &mut answer).await {
                    Ok(driver) => driver,
                    Err(_) => {
                        tracing::warn!(
                            "the driver has not been usable for {RESTART_GRACE_PERIOD:?}"
                        );
                        current.send_replace(None);
                        answer.await
                    }
                };
                recovered.send_replace(());
                current.send_replace(Some(Arc::new(driver)));
                tokio::select! {
                    () = plugin.wait_until_disconnected() => sleep(RECONNECT_DELAY).await,
                    () = own.wait_until_ready_again(&recovered) => {}
                }
            }
        };
        (driver_watch, async move { tokio::join!(plugin.keep_connected(), follow).0 })
    }

    /// Waits until the driver is there, and is what `accept` wants.
    pub(crate) async fn wait_for_matching_driver(
        &self,
        accept: impl Fn(&DriverInfo) -> bool,
    ) -> Arc<DriverInfo> {
        let mut driver = self.driver.clone();
        let found = driver.wait_for(|it| it.as_deref().is_some_and(&accept));
        let found = found.await.ok().and_then(|it| it.clone());
        match found {
            Some(driver) => driver,
            None => pending().await,
        }
    }

    /// Waits until the driver with this name stays away.
    pub(crate) async fn wait_until_gone(&self, name: &str) {
        _ = self.driver.clone().wait_for(|it| it.as_ref().is_none_or(|it| it.name != name)).await;
    }

    /// Waits until the driver is back, or ready again.
    pub(crate) async fn wait_for_recovery(&mut self) {
        wait_for_change(&mut self.recoveries).await;
    }

    /// Waits until the readiness changes, or the faults of the storage do.
    pub(crate) async fn wait_for_health_change(&mut self) {
        tokio::select! {
            () = wait_for_gate_or_readiness_change(&mut self.gate_on_readiness, &mut self.readiness) => {}
            () = wait_for_change(&mut self.faults) => {}
        }
    }

    /// Fails while the driver must get no new work.
    pub(crate) fn check_ready(&self) -> Result<(), ReconcileError> {
        match self.readiness.borrow().as_ref().and_then(Readiness::reason) {
            Some(reason) if *self.gate_on_readiness.borrow() => {
                Err(format!("the driver is not ready: {reason}").into())
            }
            _ => Ok(()),
        }
    }

    /// Why the controllers wait, at the gate or for the driver's start.
    pub(crate) fn pause_reason(&self) -> Option<String> {
        let at_gate = self.check_ready().err().map(|error| error.to_string());
        let describe_error = self.describe_error.borrow();
        at_gate.or_else(|| Some(format!("waiting for the driver: {}", describe_error.as_ref()?)))
    }

    /// The node of a driver with local volumes.
    pub(crate) fn node_name(&self) -> Option<String> {
        Some(self.driver.borrow().as_ref()?.local_node()?.name.clone())
    }

    /// Waits until the driver is ready again. Turning the gate off only ends the backoffs.
    async fn wait_until_ready_again(&mut self, recovered: &watch::Sender<()>) {
        loop {
            wait_for_gate_or_readiness_change(&mut self.gate_on_readiness, &mut self.readiness)
                .await;
            if !*self.gate_on_readiness.borrow() {
                recovered.send_replace(());
            } else if self.check_ready().is_ok() {
                return;
            }
        }
    }
}

/// Waits until the gate is turned on or off, or the readiness changes while the gate is on.
async fn wait_for_gate_or_readiness_change(
    gate_on_readiness: &mut watch::Receiver<bool>,
    readiness: &mut watch::Receiver<Option<Readiness>>,
) {
    let is_on = *gate_on_readiness.borrow();
    tokio::select! {
        () = wait_for_change(gate_on_readiness) => {}
        () = wait_for_change(readiness), if is_on => {}
    }
}

async fn wait_for_change<T>(receiver: &mut watch::Receiver<T>) {
    if receiver.changed().await.is_err() {
        pending::<()>().await;
    }
}

async fn describe_driver_with_retries(
    plugin: &DriverClient,
    config: &ResolvedConfig,
    problems: &watch::Sender<Option<String>>,
) -> DriverInfo {
    let mut backoff = plugin.backoff();
    problems.send_replace(Some(NO_RESPONSE_MESSAGE.to_owned()));
    loop {
        let result = plugin.describe_driver(config).await;
        let last_problem =
            problems.send_replace(result.as_ref().err().map(ReconcileError::to_string));
        let error = match result {
            Ok(driver) => return driver,
            Err(error) => error,
        };
        if last_problem != Some(error.to_string()) {
            tracing::info!("controllers wait for the driver: {error}");
        }
        let is_starting = matches!(error, ReconcileError::Pending(_));
        backoff
            .wait(if is_starting { Backoff::WHILE_STARTING } else { Backoff::AFTER_ERROR })
            .await;
    }
}
