//! Simulates the sidecars, which call the driver with a timeout and a backoff. It also kills and
//! restarts the driver.

use std::fmt::Debug;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use csi_identity::proto::csi::v1::controller_server::Controller;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use tonic::{Code, Request, Response, Status};

use super::api::Cloud;
use super::backend::SimulatedCloud;
use super::plan::FaultPlan;

/// A function that creates the Controller service of a newly started driver process.
pub(super) type StartDriver = fn(Cloud, &FaultPlan) -> Arc<dyn Controller>;
/// A method of the gRPC `Controller` trait, with the request type `Q` and the response type `R`.
type Method<Q, R> =
    for<'a> fn(
        &'a dyn Controller,
        Request<Q>,
    ) -> Pin<Box<dyn Future<Output = Result<Response<R>, Status>> + Send + 'a>>;

/// The longest time that a gRPC call may run in the driver. It is long enough for the longest
/// timeout of the sidecars, plus a cloud request that hangs, plus the deletion of a half-created
/// volume.
pub(super) const LONGEST_CALL: Duration = Duration::from_secs(180);

/// The status of a volume that the cloud keeps locked for a long time.
pub(super) const STUCK_STATUS: &str = "maintenance";

/// Builds an [`Rpc`] from the name of a `Controller` method and the non-transient error codes that
/// the method may return.
macro_rules! rpc {
    ($method:ident $(, $code:ident)*) => {
        &super::sidecars::Rpc {
            name: stringify!($method),
            method: |service, request| service.$method(request),
            final_codes: &[$(tonic::Code::$code),*],
        }
    };
}
pub(super) use rpc;

/// The simulated sidecars, through which the test makes all calls to the driver.
#[derive(Clone)]
pub(super) struct Sidecars {
    pub(super) backend: SimulatedCloud,
    plan: FaultPlan,
    start: StartDriver,
    /// The running driver process, or `None` if the driver has not started yet or was killed.
    process: Arc<Mutex<Option<DriverProcess>>>,
}

/// A simulated driver process. Dropping it aborts its running calls, as a kill would.
struct DriverProcess {
    service: Arc<dyn Controller>,
    calls: JoinSet<()>,
}

/// A gRPC method, with the non-transient error codes that the CSI specification allows for it in
/// this test.
pub(super) struct Rpc<Q, R> {
    pub(super) name: &'static str,
    pub(super) method: Method<Q, R>,
    pub(super) final_codes: &'static [Code],
}

/// Returns whether the sidecars treat an error as final (not transient), and so assume that nothing
/// was created.
pub(super) fn is_final(error: &Status) -> bool {
    !matches!(error.code(), Code::Aborted | Code::Unavailable | Code::DeadlineExceeded)
}

/// Returns the ID of the volume or snapshot that an error message reports as a possible leak.
pub(super) fn reported_leak(error: &Status) -> Option<&str> {
    error.message().split_once(" is not deleted")?.0.rsplit(' ').next()
}

impl Sidecars {
    pub(super) fn new(backend: SimulatedCloud, plan: FaultPlan, start: StartDriver) -> Self {
        Self { backend, plan, start, process: Arc::default() }
    }

    /// Sleeps for the exponential backoff that follows this number of earlier failures.
    pub(super) async fn backoff(&self, failures: u32) {
        let [first, longest] = self.plan.backoff;
        sleep((first * (1 << failures.min(11))).min(longest)).await;
    }

    /// Sends one gRPC call to the driver, and checks that any error has a code that CSI allows.
    ///
    /// After the sidecar's timeout, this function returns DEADLINE_EXCEEDED, which does not fail
    /// the test. The call continues in the driver, and fails the test if it runs longer than
    /// [`LONGEST_CALL`].
    ///
    /// `subject` says what the call is about: a name, an ID, or a volume ID and a node separated by
    /// a space.
    pub(super) async fn call<Q: Send + 'static, R: Debug + Send + 'static>(
        &self,
        rpc: &Rpc<Q, R>,
        subject: &str,
        message: Q,
    ) -> Result<R, Status> {
        let backend = self.backend.clone();
        let method = rpc.method;
        let (sender, response) = oneshot::channel();
        let mut request = Request::new(message);
        request.set_timeout(self.plan.timeout);
        backend.log(format!("{} {subject}", rpc.name));
        self.with_process(|DriverProcess { service, calls }| {
            let service = Arc::clone(service);
            calls.spawn(async move {
                let result = timeout(LONGEST_CALL, method(&*service, request)).await;
                backend.check(result.is_ok(), "each call ends");
                if let Ok(Err(error)) = &result
                    && let Some(id) = reported_leak(error)
                {
                    backend.report_leak(id);
                }
                if let Ok(result) = result {
                    _ = sender.send(result);
                }
            });
        });
        if self.backend.fault_happens(self.plan.restart) {
            tokio::spawn(self.clone().kill());
        }
        let start = Instant::now();
        let result = match timeout(self.plan.timeout, response).await {
            Ok(Ok(result)) => result.map(Response::into_inner),
            Ok(Err(_)) => Err(Status::unavailable("the driver was killed")),
            Err(_) => Err(Status::deadline_exceeded("the sidecar has given up")),
        };
        let outcome = match &result {
            Ok(_) => "OK".to_owned(),
            Err(error) => format!("{:?}: {}", error.code(), error.message()),
        };
        self.backend.log(format!("{} {subject}: {outcome}", rpc.name));
        if let Some((id, node)) = subject.split_once(' ')
            && self.plan == self.plan.responsive()
        {
            // A shared volume can get stuck during a change on this node, which has to wait for it.
            let may_wait = self.backend.has_had_status(id, STUCK_STATUS)
                || self.backend.got_stuck_right_after_change_on(node, STUCK_STATUS, start)
                || self.backend.got_stuck_before_request_on(node, start);
            let is_quick = start.elapsed() < Duration::from_secs(2);
            self.backend.check(is_quick || may_wait, "a stuck volume delays no other volume");
        }
        let is_allowed_error =
            |error: &Status| !is_final(error) || rpc.final_codes.contains(&error.code());
        let is_allowed = result.as_ref().err().is_none_or(is_allowed_error);
        self.backend.check(is_allowed, "the error codes follow the specification");
        result
    }

    /// Repeats a call with a backoff until it succeeds. Returns `None` if all `attempts` fail.
    pub(super) async fn retry<Q: Clone + Send + 'static, R: Debug + Send + 'static>(
        &self,
        rpc: &Rpc<Q, R>,
        subject: &str,
        message: Q,
        attempts: u32,
    ) -> Option<R> {
        for failures in 0..attempts {
            if let Ok(response) = self.call(rpc, subject, message.clone()).await {
                return Some(response);
            }
            self.backoff(failures).await;
        }
        None
    }

    /// Runs `action` on the driver process, and first starts a process if none is running.
    fn with_process(&self, action: impl FnOnce(&mut DriverProcess)) {
        action(self.process.lock().get_or_insert_with(|| {
            let cloud = Cloud { backend: self.backend.clone(), zone: "a".into() };
            DriverProcess { service: (self.start)(cloud, &self.plan), calls: JoinSet::new() }
        }));
    }

    /// Kills the driver after a random delay, usually in the middle of a cloud request. The next
    /// gRPC call starts a new simulated process.
    pub(super) async fn kill(self) {
        let longest =
            if self.backend.fault_happens(0.7) { self.plan.latency * 4 } else { self.plan.timeout };
        sleep(self.backend.random_duration(longest)).await;
        self.backend.log("the driver is killed".to_owned());
        self.process.lock().take();
    }
}
