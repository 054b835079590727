//! Tracks whether the driver is reachable and ready, and which capabilities it has.
//!
//! A background task moves between three states:
//!
//! - **Absent**: the driver has not reported its name and capabilities, so controllers do not start
//!   and Leases are not held. The task retries with a backoff until the driver is present.
//! - **Present**: the driver's [`DriverInfo`] is published. The task asks [`questions`] for the
//!   objects that miss a capability. When the connection is lost, or when the driver becomes ready
//!   again, the task starts to reconnect.
//! - **Reconnecting**: the task queries the driver again, and the old [`DriverInfo`] stays
//!   published. If the driver does not respond within [`RESTART_GRACE_PERIOD`], it becomes absent.
//!
//! The work queues start attempts only while the driver is present, just as the upstream sidecars
//! exit and then wait for a ready driver. Each time that the driver becomes present, the task
//! signals a *recovery*, which ends the backoffs in all work queues.
//!
//! Readiness is tracked separately. With `--gate-on-readiness`, a present driver gets new work only
//! while both of these conditions hold; see [`DriverWatch::check_ready`].
//!
//! - The [`Monitor`] does not report an unready driver. Only this condition causes warnings and the
//!   handover of a Lease.
//! - The readiness is *confirmed*: Probe has returned ready over the controllers' own connection,
//!   which is still open. The monitor's result may be from a process that has ended.
//!
//! The controllers try to confirm the readiness only while the monitor reports a ready driver, so
//! their calls end when the monitor notices a problem too. A confirmation signals a recovery.

mod doubts;
mod questions;

use std::future::pending;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use csi_identity::{Backoff, Monitor, ProbeOutcome, Readiness};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use self::doubts::Answers;
pub(crate) use self::doubts::{Doubt, Evidence};
use self::questions::Questions;
use crate::api::error::ReconcileError;
use crate::config::resolved::ResolvedConfig;
use crate::runtime::driver_client::DriverClient;
use crate::volumes::driver_info::DriverInfo;

/// How long the driver can be unreachable before the controllers release their Leases. This time
/// allows for a restart of the driver.
const RESTART_GRACE_PERIOD: Duration = Duration::from_secs(10);
/// The explanation that users see for paused controllers while the driver has not yet responded to
/// any call.
const NO_RESPONSE_MESSAGE: &str = "no response yet to Probe or to another first call";
/// The explanation that users see for paused controllers while the readiness is not confirmed.
const UNCONFIRMED_MESSAGE: &str = "the driver's current process has not reported ready yet";
/// The first pause after the driver has returned an error instead of a confirmation. It lets the
/// monitor find that error too. Each later pause is twice as long, up to `--probe-interval`.
const FIRST_CONFIRMATION_ERROR_PAUSE: Duration = Duration::from_secs(1);
/// The delay after the connection to the driver is lost, before the driver's name and capabilities
/// are queried again.
const RECONNECT_DELAY: Duration = Duration::from_millis(100);

/// A handle to the driver's current capabilities and readiness, with methods that wait for changes.
#[derive(Clone)]
pub(crate) struct DriverWatch {
    /// The driver's name and capabilities, or `None` while the driver is unreachable.
    driver: watch::Receiver<Option<Arc<DriverInfo>>>,
    /// Signals each time that the driver is reachable or ready again.
    recoveries: watch::Receiver<()>,
    /// The reason why the driver is not present, or `None` while it is present.
    describe_error: watch::Receiver<Option<String>>,
    /// Whether the controllers pause while the driver is not ready (`--gate-on-readiness`).
    gate_on_readiness: watch::Receiver<bool>,
    /// The result of the latest Probe, or `None` before the first Probe.
    readiness: watch::Receiver<Option<Readiness>>,
    /// Whether Probe has returned ready over a connection of the controllers that is still open.
    is_confirmed: watch::Receiver<bool>,
    /// The parts of the storage backend that the latest Probe has reported as broken.
    faults: watch::Receiver<Option<String>>,
    questions: Arc<Questions>,
    /// Signals each change of the answers in `questions`.
    answers: watch::Receiver<Answers>,
}

impl DriverWatch {
    /// Creates the [`DriverWatch`], and the future that keeps it informed about the driver's
    /// capabilities and readiness. The caller has to poll that future.
    pub(crate) fn start<'a>(
        driver_client: &'a DriverClient,
        config: &'a ResolvedConfig,
        monitor: &'a Monitor,
    ) -> (Self, impl Future<Output = !> + use<'a>) {
        let (driver_sender, driver) = watch::channel(None);
        let (recovery_sender, recoveries) = watch::channel(());
        let (error_sender, describe_error) = watch::channel(Some(NO_RESPONSE_MESSAGE.to_owned()));
        let (confirmation_sender, is_confirmed) = watch::channel(false);
        let gate_on_readiness = config.gate_on_readiness.subscribe();
        let readiness = monitor.readiness();
        let questions = Arc::<Questions>::default();
        let driver_watch = Self {
            driver,
            recoveries,
            describe_error,
            gate_on_readiness,
            readiness,
            is_confirmed,
            faults: monitor.faults(),
            answers: questions.answers.subscribe(),
            questions,
        };
        let confirm_readiness = driver_watch.clone().keep_confirming_readiness(
            driver_client,
            config,
            monitor,
            confirmation_sender,
            recovery_sender.clone(),
        );
        let mut task_watch = driver_watch.clone();
        let asker = driver_watch.clone();
        let track_driver = async move {
            // With `--gate-on-readiness`, no controller may start before the result of the first
            // Probe is known.
            tokio::select! {
                _ = task_watch.readiness.wait_for(Option::is_some) => {}
                _ = task_watch.gate_on_readiness.wait_for(|is_on| !is_on) => {}
            }
            loop {
                monitor.set_controllers_connected(false);
                asker.questions.answers.send_modify(|answers| answers.node_expansion = None);
                let mut description = pin!(describe_driver_with_retries(
                    &asker,
                    driver_client,
                    config,
                    monitor,
                    &error_sender
                ));
                let driver = match timeout(RESTART_GRACE_PERIOD, &mut description).await {
                    Ok(driver) => driver,
                    Err(_) => {
                        tracing::warn!(
                            "the driver has not been usable for {RESTART_GRACE_PERIOD:?}"
                        );
                        driver_sender.send_replace(None);
                        description.await
                    }
                };
                monitor.set_controllers_connected(true);
                recovery_sender.send_replace(());
                let driver = Arc::new(driver);
                driver_sender.send_replace(Some(Arc::clone(&driver)));
                tokio::select! {
                    biased;
                    () = driver_client.wait_until_disconnected() => {
                        error_sender.send_replace(Some("the connection was lost".to_owned()));
                        sleep(RECONNECT_DELAY).await;
                    }
                    () = task_watch.wait_until_ready_again(&recovery_sender) => {
                        asker.questions.answers.send_modify(Answers::record_interruption);
                    }
                    never = asker.keep_asking(driver_client, config, driver, &driver_sender, &recovery_sender) => never,
                }
            }
        };
        let tasks = async move {
            // In this order, a lost connection makes the driver absent before it can be probed.
            tokio::join!(biased; driver_client.keep_connected(), track_driver, confirm_readiness).0
        };
        (driver_watch, tasks)
    }

    /// Waits until the driver is reachable and `accept` returns true for it, and returns the
    /// driver's name and capabilities.
    pub(crate) async fn wait_for_matching_driver(
        &self,
        accept: impl Fn(&DriverInfo) -> bool,
    ) -> Arc<DriverInfo> {
        let mut driver = self.driver.clone();
        let found = driver.wait_for(|info| info.as_deref().is_some_and(&accept));
        let found = found.await.ok().and_then(|info| info.clone());
        match found {
            Some(driver) => driver,
            None => pending().await,
        }
    }

    /// Waits until the driver with this name has been unreachable for [`RESTART_GRACE_PERIOD`], or
    /// has been replaced by a driver with another name.
    pub(crate) async fn wait_until_gone(&self, name: &str) {
        let mut driver = self.driver.clone();
        _ = driver.wait_for(|info| info.as_ref().is_none_or(|info| info.name != name)).await;
    }

    /// Returns whether the driver is present, and has not changed since it was `known`. Otherwise,
    /// the controllers that have started with `known` must decide nothing.
    pub(crate) fn is_present_as(&self, known: &DriverInfo) -> bool {
        self.is_present() && self.driver.borrow().as_deref() == Some(known)
    }

    /// Waits until the driver is reachable again or ready again.
    pub(crate) async fn wait_for_recovery(&mut self) {
        wait_for_change(&mut self.recoveries).await;
    }

    /// Waits until the driver's health or the readiness gate changes, which is one of these events:
    ///
    /// - Probe reports a different set of faults in the storage backend.
    /// - The driver's readiness changes while `--gate-on-readiness` is on.
    /// - The readiness of a new connection is confirmed, or a confirmed connection is lost.
    /// - The `--gate-on-readiness` setting is turned on or off.
    pub(crate) async fn wait_for_health_change(&mut self) {
        tokio::select! {
            () = wait_for_gate_or_readiness_change(&mut self.gate_on_readiness, &mut self.readiness) => {}
            () = wait_for_change(&mut self.is_confirmed) => {}
            () = wait_for_change(&mut self.faults) => {}
        }
    }

    /// Returns whether the driver has reported its capabilities over the current connection.
    pub(crate) fn is_present(&self) -> bool {
        self.describe_error.borrow().is_none()
    }

    /// Returns whether a call has failed because the driver has stopped or is still starting.
    ///
    /// Such an error says nothing about the object, and must stay out of its status. Backup tools
    /// give up as soon as a status shows an error.
    pub(crate) fn is_caused_by_restart(&self, error: &ReconcileError) -> bool {
        match error {
            ReconcileError::DriverUnreachable(_) => true,
            ReconcileError::Driver(..) => !self.is_present(),
            _ => false,
        }
    }

    /// Fails if the controllers have to pause their driver calls, because `--gate-on-readiness` is
    /// set and the driver is not ready. While only the confirmation is missing, the error is
    /// [`ReconcileError::Pending`], which causes no warning.
    pub(crate) fn check_ready(&self) -> Result<(), ReconcileError> {
        if let Some(reason) = self.not_ready_reason() {
            return Err(reason.into());
        }
        if *self.gate_on_readiness.borrow() && !*self.is_confirmed.borrow() {
            return Err(ReconcileError::Pending(UNCONFIRMED_MESSAGE));
        }
        Ok(())
    }

    /// Returns why the driver is not ready, if `--gate-on-readiness` is set and the latest Probe or
    /// a check has failed.
    pub(crate) fn not_ready_reason(&self) -> Option<String> {
        if !*self.gate_on_readiness.borrow() {
            return None;
        }
        let readiness = self.readiness.borrow();
        Some(format!("the driver is not ready: {}", readiness.as_ref()?.reason()?))
    }

    /// Returns the reason why the controllers are paused, or `None` if they can work. They pause
    /// while the driver is not ready or has not started.
    pub(crate) fn pause_reason(&self) -> Option<String> {
        if self.not_ready_reason().is_none()
            && let Some(error) = &*self.describe_error.borrow()
        {
            return Some(format!("waiting for the driver: {error}"));
        }
        self.check_ready().err().map(|error| error.to_string())
    }

    /// Returns the name of the local node, if the driver is reachable and has local volumes.
    pub(crate) fn node_name(&self) -> Option<String> {
        Some(self.driver.borrow().as_ref()?.local_node()?.name.clone())
    }

    /// Waits until the driver becomes ready while `--gate-on-readiness` is on.
    ///
    /// If a configuration reload turns that setting off, this function notifies `recovery_sender`,
    /// so that the work queues retry immediately. It then continues to wait.
    async fn wait_until_ready_again(&mut self, recovery_sender: &watch::Sender<()>) {
        loop {
            wait_for_gate_or_readiness_change(&mut self.gate_on_readiness, &mut self.readiness)
                .await;
            if !*self.gate_on_readiness.borrow() {
                recovery_sender.send_replace(());
            } else if self.not_ready_reason().is_none() {
                return;
            }
        }
    }

    /// Confirms the readiness of each new connection to the driver, and publishes in
    /// `confirmation_sender` whether the current connection is confirmed.
    async fn keep_confirming_readiness(
        mut self,
        driver_client: &DriverClient,
        config: &ResolvedConfig,
        monitor: &Monitor,
        confirmation_sender: watch::Sender<bool>,
        recovery_sender: watch::Sender<()>,
    ) -> ! {
        loop {
            let connection_lost = self.confirm_with_retries(driver_client, config, monitor).await;
            confirmation_sender.send_replace(true);
            recovery_sender.send_replace(());
            connection_lost.await;
            confirmation_sender.send_replace(false);
        }
    }

    /// Waits until Probe returns ready over the current connection. Returns a future that waits
    /// until that connection is lost.
    async fn confirm_with_retries(
        &mut self,
        driver_client: &DriverClient,
        config: &ResolvedConfig,
        monitor: &Monitor,
    ) -> impl Future<Output = ()> + use<> {
        let mut backoff = driver_client.backoff();
        let mut error_pause = FIRST_CONFIRMATION_ERROR_PAUSE;
        let mut failed_socket = None;
        loop {
            self.wait_until_confirmable().await;
            let outcome = match driver_client.confirm_readiness(monitor).await {
                Ok(connection_lost) => return connection_lost,
                Err(outcome) => outcome,
            };
            // The connection may lead to an old process, whose socket a ready process has replaced.
            let socket = driver_client.current_socket_id();
            if socket != failed_socket {
                failed_socket = socket;
                error_pause = FIRST_CONFIRMATION_ERROR_PAUSE;
                driver_client.reconnect();
            }
            if outcome == ProbeOutcome::DriverError {
                _ = timeout(error_pause, wait_for_change(&mut self.readiness)).await;
                error_pause = error_pause.saturating_mul(2).min(config.settings.probe_interval);
            } else {
                backoff.wait(Backoff::WHILE_STARTING).await;
            }
        }
    }

    /// Waits until the gate is on, the driver is present, and the monitor reports a ready driver.
    async fn wait_until_confirmable(&mut self) {
        loop {
            let is_ready = *self.readiness.borrow_and_update() == Some(Readiness::Ready);
            if is_ready && *self.gate_on_readiness.borrow() && self.is_present() {
                return;
            }
            tokio::select! {
                () = wait_for_gate_or_readiness_change(&mut self.gate_on_readiness, &mut self.readiness) => {}
                () = wait_for_change(&mut self.describe_error) => {}
            }
        }
    }
}

/// Waits until `--gate-on-readiness` is turned on or off, or until the readiness changes while the
/// flag is on.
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

/// Waits until the readiness changes to ready.
async fn wait_for_change_to_ready(readiness: &mut watch::Receiver<Option<Readiness>>) {
    loop {
        wait_for_change(readiness).await;
        if *readiness.borrow() == Some(Readiness::Ready) {
            return;
        }
    }
}

/// Waits until the value in a channel changes. Never returns if the sender was dropped.
async fn wait_for_change<T>(receiver: &mut watch::Receiver<T>) {
    if receiver.changed().await.is_err() {
        pending::<()>().await;
    }
}

/// Queries the driver's name and capabilities until that succeeds, and sends each error to
/// `error_sender`.
///
/// If the monitor probes periodically, a driver that becomes ready ends the backoff, and the quick
/// retries for a starting driver end after a minute. Otherwise they continue, as in the upstream
/// sidecars.
async fn describe_driver_with_retries(
    driver_watch: &DriverWatch,
    driver_client: &DriverClient,
    config: &ResolvedConfig,
    monitor: &Monitor,
    error_sender: &watch::Sender<Option<String>>,
) -> DriverInfo {
    let mut backoff = driver_client.backoff();
    let mut readiness = monitor.readiness();
    let started_at = Instant::now();
    error_sender.send_replace(Some(NO_RESPONSE_MESSAGE.to_owned()));
    loop {
        let result = driver_watch.ask(driver_client.describe_driver(config, true), true).await;
        let previous_error =
            error_sender.send_replace(result.as_ref().err().map(ReconcileError::to_string));
        let error = match result {
            Ok(driver) => return driver,
            Err(error) => error,
        };
        if previous_error != Some(error.to_string()) {
            tracing::info!("controllers wait for the driver: {error}");
        }
        let max_delay = if !matches!(error, ReconcileError::Pending(_)) {
            Backoff::AFTER_ERROR
        } else if config.needs_probes() {
            monitor.max_pause_while_starting(started_at.elapsed())
        } else {
            Backoff::WHILE_STARTING
        };
        tokio::select! {
            () = backoff.wait(max_delay) => {}
            () = wait_for_change_to_ready(&mut readiness), if config.needs_probes() => {}
        }
    }
}
