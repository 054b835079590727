//! Shows a driver's readiness and registration to other parts of the process.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use grpc_socket::{Channel, Endpoint};
use tokio::sync::watch;

use crate::agent::prober::Prober;
use crate::{AgentStatus, Metrics, ProbeOutcome, Readiness};

/// A handle with which code in the same process watches the readiness and the registration of a
/// driver.
///
/// Clones share Probe calls with each other and with the health endpoints. A clone works on any
/// tokio runtime, and dropping that runtime does not disturb the health endpoints.
///
/// ```no_run
/// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
/// use std::time::Duration;
///
/// use csi_identity::{Options, Plugin, Readiness};
///
/// let plugin = Plugin::new("disk.acme.io", "1.2.3")?;
/// let monitor = plugin.monitor();
/// let mut readiness = monitor.readiness();
/// tokio::spawn(plugin.run_until(Options::default(), std::future::pending()));
/// tokio::spawn(async move { monitor.keep_probing(Duration::from_secs(1)).await });
/// readiness.wait_for(|current| *current == Some(Readiness::Ready)).await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct Monitor {
    pub(crate) prober: Arc<Prober>,
    /// The latest registration status, or `None` while this process does not register the driver.
    pub(crate) registration: watch::Sender<Option<AgentStatus>>,
}

impl Monitor {
    /// Creates a monitor of the driver at `driver_endpoint`, for a process that runs neither an
    /// agent nor the driver. Other processes use [`Agent::monitor`](crate::Agent::monitor) or
    /// [`Plugin::monitor`](crate::Plugin::monitor).
    pub fn new(driver_endpoint: Endpoint, probe_timeout: Duration, metrics: Metrics) -> Self {
        let prober = Prober::new(metrics, None);
        prober.set_target(driver_endpoint, probe_timeout, None);
        Self::with_prober(prober)
    }

    /// Returns the metrics that record the Probe calls.
    pub fn metrics(&self) -> Metrics {
        self.prober.metrics.clone()
    }

    /// Returns a receiver for the driver's readiness, which combines the latest Probe result and
    /// the results of the [background checks](crate::Agent::checks). The value is `None` before the
    /// first result. The receiver is notified only of changes.
    ///
    /// A Probe response with `ready: false` becomes [`Readiness::waiting`]. A missing response, or
    /// an error other than UNIMPLEMENTED, becomes [`Readiness::broken`]. Without
    /// [`keep_probing`](Self::keep_probing), only health requests, the registration and scrapes of
    /// `/metrics` call Probe. A scrape calls Probe only if there is no result from the last 10 s.
    pub fn readiness(&self) -> watch::Receiver<Option<Readiness>> {
        self.prober.readiness()
    }

    /// Returns a receiver for one line of text that lists the current
    /// [faults](crate::ReadinessHandle::set_fault), which are storage problems that leave the
    /// driver ready. The value is `None` if neither the latest Probe nor a background check has
    /// reported a fault. The receiver is notified only of changes.
    pub fn faults(&self) -> watch::Receiver<Option<String>> {
        self.prober.faults.subscribe()
    }

    /// Calls Probe now, and again whenever `interval` passes without a Probe. If several tasks run
    /// this method, the shortest interval applies. While Probe returns errors other than NOT_READY,
    /// the delay grows to at most six times `interval`.
    ///
    /// A driver in this process is also probed when its readiness changes. A driver in another
    /// process is probed when it creates its socket. While it then returns `ready: false` or
    /// NOT_READY and has not been ready yet, it is probed at least once a second, for up to a minute.
    pub async fn keep_probing(&self, interval: Duration) -> ! {
        self.prober.keep_probing(interval).await
    }

    /// Calls Probe over `channel`, to learn whether the process behind that channel is ready. An
    /// error of the driver is logged, but the driver's [readiness](Self::readiness) does not change.
    #[doc(hidden)]
    pub async fn probe_over(&self, channel: Channel) -> ProbeOutcome {
        self.prober.probe_over(channel).await
    }

    /// Returns the longest pause between the Probe calls of a task that has been waiting for a
    /// starting driver for this long.
    #[doc(hidden)]
    pub fn max_pause_while_starting(&self, waited: Duration) -> Duration {
        self.prober.max_pause_while_starting(waited)
    }

    /// Lets a Probe call take up to `timeout` before the driver's [readiness](Self::readiness) is
    /// reported as broken. HTTP health requests still fail after the normal probe timeout.
    #[doc(hidden)]
    pub fn allow_slow_probes(&self, timeout: Duration) {
        self.prober.allow_slow_probes(timeout);
    }

    /// Returns a receiver for the registration status. The value is `None` while this process does
    /// not register the driver.
    pub fn registration(&self) -> watch::Receiver<Option<AgentStatus>> {
        self.registration.subscribe()
    }

    /// Reports why the Kubernetes controllers in this process cannot work, which makes
    /// `/healthz/leader-election` fail. `None` makes that endpoint pass again. The other health
    /// endpoints are about the driver, and do not change.
    #[doc(hidden)]
    pub fn set_controller_problem(&self, reason: Option<String>) {
        self.prober.controller_problem.send_replace(reason);
    }

    /// Reports whether the Kubernetes controllers in this process have an open connection to the
    /// driver. While they do, the agent does not stop because of a deleted socket directory.
    #[doc(hidden)]
    pub fn set_controllers_connected(&self, are_connected: bool) {
        self.prober.are_controllers_connected.store(are_connected, Ordering::Relaxed);
    }

    pub(crate) fn with_prober(prober: Prober) -> Self {
        Self { prober: Arc::new(prober), registration: watch::Sender::default() }
    }
}
