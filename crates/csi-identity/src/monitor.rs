//! Shows a plugin's readiness and registration to other parts of the process.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use grpc_socket::Endpoint;
use tokio::sync::watch;

use crate::prober::Prober;
use crate::{Metrics, Readiness, Status};

/// Follows the readiness and the registration of one plugin.
///
/// Clones share their Probes with each other and with the health endpoints. They work on any tokio
/// runtime, and such a runtime may be dropped without disturbing the health endpoints.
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
/// readiness.wait_for(|it| *it == Some(Readiness::Ready)).await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct Monitor {
    pub(crate) prober: Arc<Prober>,
    pub(crate) registration: watch::Sender<Option<Status>>,
}

impl Monitor {
    /// Creates a monitor for a process without an agent or plugin. Otherwise use
    /// [`Agent::monitor`](crate::Agent::monitor) or [`Plugin::monitor`](crate::Plugin::monitor).
    pub fn new(plugin: Endpoint, probe_timeout: Duration, metrics: Metrics) -> Self {
        let prober = Prober::new(metrics, None);
        prober.set_target(plugin, probe_timeout, None);
        Self::with_prober(prober)
    }

    /// The metrics in which Probes are counted.
    pub fn metrics(&self) -> Metrics {
        self.prober.metrics.clone()
    }

    /// The result of the latest Probe together with an [agent's checks](crate::Agent::checks), or
    /// `None` before the first result. Notifies only of changes.
    ///
    /// `ready: false` is [`Readiness::Starting`]. An error other than UNIMPLEMENTED, or no answer, is
    /// [`Readiness::NotReady`]. Without [`keep_probing`](Self::keep_probing), only health requests
    /// and the registration cause Probes.
    pub fn readiness(&self) -> watch::Receiver<Option<Readiness>> {
        self.prober.readiness()
    }

    /// The [faults](crate::ReadinessHandle::set_fault) that the latest Probe or an agent's checks
    /// have named, in one line. Notifies only of changes.
    pub fn faults(&self) -> watch::Receiver<Option<String>> {
        self.prober.faults.subscribe()
    }

    /// Probes at once, and then whenever there was no Probe for `interval`. With several callers,
    /// the shortest interval applies.
    pub async fn keep_probing(&self, interval: Duration) -> Infallible {
        self.prober.keep_probing(interval).await
    }

    /// The state of the registration, or `None` while this process does not register the plugin.
    pub fn registration(&self) -> watch::Receiver<Option<Status>> {
        self.registration.subscribe()
    }

    /// Makes `/healthz/leader-election` fail with this reason, or pass again with `None`. The other
    /// health endpoints are about the plugin, and do not change.
    pub fn set_controller_problem(&self, reason: Option<String>) {
        self.prober.controller_problem.send_replace(reason);
    }

    pub(crate) fn with_prober(prober: Prober) -> Self {
        Self { prober: Arc::new(prober), registration: watch::Sender::default() }
    }
}
