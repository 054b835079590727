//! Rules about Probe, and about how long a driver takes to respond.

use std::time::Duration;

use csi_proto::csi::v1::ProbeResponse;
use tonic::Code;

use super::RuleTest::{EachSocket, FirstCalls};
use super::Severity::{Advice, Breaks, Must};
use super::protocol::is_decode_error;
use super::{
    Rule, expect_faster_than, expect_no_failure, fails_if, is_implemented, skip_if_call_was_aborted,
};
use crate::observation::{Answers, Call, Failure};
use crate::verify::Profile::{Kubernetes, Nomad};

pub(super) static RULES: &[Rule] = &[
    Rule {
        id: "CSI-ID-060",
        title: "Probe fails only with FAILED_PRECONDITION",
        severity: Breaks(&[Kubernetes, Nomad]),
        source: "CSI specification, Probe; csi-lib-utils 0.24; livenessprobe 2.19",
        reason: "The sidecars exit. They retry only after DEADLINE_EXCEEDED.",
        fix: "Return ready=false while the driver starts, and FAILED_PRECONDITION with a reason \
              if it is broken.",
        test: FirstCalls(|socket| {
            is_implemented(&socket.probe)?;
            expect_no_failure(socket.probe.first().err().into_iter(), |failure| {
                let Failure::Error { code, .. } = failure else { return false };
                !matches!(code, Code::FailedPrecondition | Code::Unimplemented)
            })
        }),
    },
    Rule {
        id: "CSI-ID-061",
        title: "The driver is healthy",
        severity: Breaks(&[Kubernetes, Nomad]),
        source: "csi-lib-utils 0.24, livenessprobe 2.19, Nomad",
        reason: "The sidecars exit, and livenessprobe makes the kubelet restart the driver.",
        fix: "Fix the problem that the message describes. If the driver only needs more time, \
              return ready=false instead of an error.",
        test: FirstCalls(|socket| {
            is_implemented(&socket.probe)?;
            expect_no_failure(socket.probe.first().err().into_iter(), |failure| {
                matches!(failure, Failure::Error { code: Code::FailedPrecondition, .. })
            })
        }),
    },
    Rule {
        id: "CSI-ID-062",
        title: "The driver becomes ready",
        severity: Breaks(&[Kubernetes, Nomad]),
        source: "csi-lib-utils 0.24, livenessprobe 2.19, Nomad",
        reason: "The sidecars keep waiting, and livenessprobe makes the kubelet restart the \
                 driver.",
        fix: "Return ready=true once the driver has started, or FAILED_PRECONDITION if it cannot \
              start.",
        test: EachSocket(|socket| {
            socket.probe.first()?;
            let ready = socket.probe.good().any(|response| response.ready != Some(false));
            fails_if!(!ready, "Probe returned ready=false until the timeout")
        }),
    },
    Rule {
        id: "CSI-ID-063",
        title: "Probe sets ready",
        severity: Advice,
        source: "csc, the command line client of gocsi",
        reason: "Most callers treat an unset field as true, but csc crashes on a nil pointer.",
        fix: "Return ready=true.",
        test: FirstCalls(|socket| {
            fails_if!(socket.probe.first()?.ready.is_none(), "Probe does not set ready")
        }),
    },
    Rule {
        id: "CSI-ID-064",
        title: "Probe takes less than 3 seconds",
        severity: Breaks(&[Kubernetes]),
        source: "livenessprobe 2.17 and later",
        reason: "livenessprobe makes the kubelet restart the driver, although the driver works.",
        fix: "Check the storage system in the background, and let Probe return the last result.",
        test: EachSocket(|socket| expect_faster_than(&socket.probe, 3)),
    },
    Rule {
        id: "CSI-ID-065",
        title: "Probe takes less than 1 second",
        severity: Advice,
        source: "livenessprobe before 2.17",
        reason: "Older versions of livenessprobe make the kubelet restart the driver, although \
                 the driver works.",
        fix: "Check the storage system in the background, and let Probe return the last result.",
        test: EachSocket(|socket| {
            socket.probe.first()?;
            let took = socket.probe.fastest().unwrap_or_default();
            fails_if!((1..3).contains(&took.as_secs()), "Probe took {took:.1?}")
        }),
    },
    Rule {
        id: "CSI-ID-066",
        title: "The driver does not switch between ready and not ready",
        severity: Breaks(&[Kubernetes, Nomad]),
        source: "csi-lib-utils 0.24, livenessprobe 2.19, Nomad",
        reason: "A caller that sees a failure exits, or causes a restart of the driver.",
        fix: "Report a failure only after the check behind Probe failed several times in a row.",
        test: EachSocket(|socket| {
            skip_if_call_was_aborted(socket)?;
            let changes = readiness_changes(&socket.probe);
            fails_if!(
                changes > 1,
                "readiness changed {changes} times in {} calls",
                socket.probe.calls.len()
            )
        }),
    },
    Rule {
        id: "CSI-ID-067",
        title: "Probe keeps working after many calls",
        severity: Breaks(&[Kubernetes, Nomad]),
        source: "CSI specification, Probe",
        reason: "Several callers call Probe every few seconds. After some time the driver fails \
                 on every node.",
        fix: "Look for connections, files or threads that each call leaks.",
        test: EachSocket(|socket| {
            skip_if_call_was_aborted(socket)?;
            let calls = &socket.probe.calls;
            let ready_calls = calls.iter().position(|call| !is_ready(call)).unwrap_or_default();
            let stopped_working = ready_calls > 0 && readiness_changes(&socket.probe) == 1;
            fails_if!(stopped_working, "Probe reported ready {ready_calls} times, and never again")
        }),
    },
    Rule {
        id: "CSI-ID-068",
        title: "Probe returns ready as a BoolValue",
        severity: Must,
        source: "csi.proto, ProbeResponse",
        reason: "Go callers always see ready=true, and other callers cannot decode the response.",
        fix: "Generate the code from the official csi.proto, where ready is a \
              google.protobuf.BoolValue.",
        test: EachSocket(|socket| {
            expect_no_failure(socket.probe.failures(), |failure| {
                is_decode_error(failure, "wire type")
            })
        }),
    },
    Rule {
        id: "CSI-ID-069",
        title: "Callers of Probe do not wait for each other",
        severity: Advice,
        source: "livenessprobe and each sidecar call Probe at the same time",
        reason: "Concurrent Probe calls queue up, so later callers can time out.",
        fix: "Do not hold a lock while Probe calls the storage system.",
        test: EachSocket(|socket| {
            let alone = socket.probe.fastest().unwrap_or_default();
            let slowest =
                socket.probe_at_once.calls.iter().map(|call| call.took).max().unwrap_or_default();
            // A delay of less than 100 ms can come from a busy machine.
            let slow = alone > Duration::from_millis(100) && slowest > alone * 4;
            fails_if!(
                slow,
                "one Probe takes {alone:.1?}, but the slowest of 8 concurrent calls takes \
                 {slowest:.1?}"
            )
        }),
    },
    Rule {
        id: "CSI-ID-070",
        title: "A slow Probe does not delay other calls",
        severity: Advice,
        source: "node-driver-registrar and the sidecars call while livenessprobe calls Probe",
        reason: "Calls that do not need the storage system have to wait for Probe.",
        fix: "Do not let Probe and other RPCs share a lock, and do not block the server's threads.",
        test: EachSocket(|socket| {
            let probe = socket.probe.fastest().unwrap_or_default();
            let during = socket.info_during_probe.fastest().unwrap_or_default();
            let slow = socket.info.fastest() < Some(probe / 4) && during > probe / 2;
            fails_if!(slow, "GetPluginInfo takes {during:.1?} during a Probe of {probe:.1?}")
        }),
    },
    Rule {
        id: "CSI-ID-071",
        title: "GetPluginInfo takes less than 1 second",
        severity: Breaks(&[Kubernetes, Nomad]),
        source: "node-driver-registrar 2.17, external-attacher, Nomad",
        reason: "node-driver-registrar and external-attacher exit, and Nomad restarts the driver.",
        fix: "Return the response from memory.",
        test: EachSocket(|socket| expect_faster_than(&socket.info, 1)),
    },
    Rule {
        id: "CSI-ID-072",
        title: "GetPluginCapabilities and ControllerGetCapabilities take less than 1 second \
            together",
        severity: Breaks(&[Kubernetes]),
        source: "external-attacher",
        reason: "external-attacher exits.",
        fix: "Return both responses from memory.",
        test: EachSocket(|socket| {
            socket.controller.first()?;
            let took = socket.capabilities.fastest().unwrap_or_default()
                + socket.controller.fastest().unwrap_or_default();
            fails_if!(took > Duration::from_secs(1), "the two calls took {took:.1?}")
        }),
    },
];

/// Whether a call of Probe succeeded and did not return `ready=false`.
fn is_ready(call: &Call<ProbeResponse>) -> bool {
    call.result.as_ref().is_ok_and(|response| response.ready != Some(false))
}

/// Counts how often Probe changed between ready and not ready. A driver that starts and then
/// becomes ready has one change.
fn readiness_changes(probe: &Answers<ProbeResponse>) -> usize {
    probe.calls.windows(2).filter(|pair| is_ready(&pair[0]) != is_ready(&pair[1])).count()
}
