//! Calls the driver with a time limit and a backoff, and restarts it.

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

/// Starts a process of the driver.
pub(super) type StartDriver = fn(Cloud, &FaultPlan) -> Arc<dyn Controller>;
type Method<Q, R> =
    for<'a> fn(
        &'a dyn Controller,
        Request<Q>,
    ) -> Pin<Box<dyn Future<Output = Result<Response<R>, Status>> + Send + 'a>>;

/// The longest timeout, a change that hangs, and a cleanup.
pub(super) const LONGEST_CALL: Duration = Duration::from_secs(180);

/// The status of a volume that the cloud does not release for a long time.
pub(super) const STUCK_STATUS: &str = "maintenance";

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

#[derive(Clone)]
pub(super) struct Sidecars {
    pub(super) backend: SimulatedCloud,
    plan: FaultPlan,
    start: StartDriver,
    process: Arc<Mutex<Option<DriverProcess>>>,
}

struct DriverProcess {
    service: Arc<dyn Controller>,
    calls: JoinSet<()>,
}

/// One kind of call, and the final codes that the specification has for it in this workload.
pub(super) struct Rpc<Q, R> {
    pub(super) name: &'static str,
    pub(super) method: Method<Q, R>,
    pub(super) final_codes: &'static [Code],
}

pub(super) fn is_final(error: &Status) -> bool {
    !matches!(error.code(), Code::Aborted | Code::Unavailable | Code::DeadlineExceeded)
}

/// The ID that an error reports as a possible leak.
pub(super) fn reported_leak(error: &Status) -> Option<&str> {
    error.message().split_once(" is not deleted")?.0.rsplit(' ').next()
}

impl Sidecars {
    pub(super) fn new(backend: SimulatedCloud, plan: FaultPlan, start: StartDriver) -> Self {
        Self { backend, plan, start, process: Arc::default() }
    }

    pub(super) async fn backoff(&self, failures: u32) {
        let [first, longest] = self.plan.backoff;
        sleep((first * (1 << failures.min(11))).min(longest)).await;
    }

    /// The call goes on in the driver after the caller has given up.
    pub(super) async fn call<Q: Send + 'static, R: Debug + Send + 'static>(
        &self,
        rpc: &Rpc<Q, R>,
        subject: &str,
        message: Q,
    ) -> Result<R, Status> {
        let (backend, method, (sender, response)) =
            (self.backend.clone(), rpc.method, oneshot::channel());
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
                _ = result.map(|result| sender.send(result));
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
        let is_allowed =
            |error: &Status| !is_final(error) || rpc.final_codes.contains(&error.code());
        let is_allowed = result.as_ref().err().is_none_or(is_allowed);
        self.backend.check(is_allowed, "the error codes follow the specification");
        result
    }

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

    fn with_process(&self, action: impl FnOnce(&mut DriverProcess)) {
        action(self.process.lock().get_or_insert_with(|| {
            let cloud = Cloud { backend: self.backend.clone(), zone: "a".into() };
            DriverProcess { service: (self.start)(cloud, &self.plan), calls: JoinSet::new() }
        }));
    }

    /// Mostly in the middle of a request. The next call starts a new process.
    pub(super) async fn kill(self) {
        let longest =
            if self.backend.fault_happens(0.7) { self.plan.latency * 4 } else { self.plan.timeout };
        sleep(self.backend.random_duration(longest)).await;
        self.backend.log("the driver is killed".to_owned());
        self.process.lock().take();
    }
}
