//! Rules about the gRPC protocol: errors, message encoding and connections.

use tonic::Code;

use super::RuleTest::EachSocket;
use super::Severity::{Advice, Breaks, Must};
use super::{
    Rule, RuleResult, expect_no_failure, fails_if, not_tested, skip_if_call_was_aborted,
    skip_without_validation,
};
use crate::observation::{Answers, Failure, MARKER_SECRET};
use crate::verify::Profile::{Kubernetes, Nomad};

pub(super) static RULES: &[Rule] = &[
    Rule {
        id: "CSI-ID-095",
        title: "Errors have a message",
        severity: Must,
        source: "CSI specification, Error Scheme",
        reason: "The message is all that users see in events and logs.",
        fix: "Say what is wrong: \"pool p0 is offline\".",
        test: EachSocket(|socket| {
            // The gRPC library itself responds to an unknown RPC, and often sends no message.
            expect_no_failure(socket.failures(), |failure| {
                let Failure::Error { code, message, .. } = failure else { return false };
                message.is_empty() && *code != Code::Unimplemented
            })
        }),
    },
    Rule {
        id: "CSI-ID-096",
        title: "Errors have no details",
        severity: Must,
        source: "CSI specification, Error Scheme",
        reason: "The specification does not allow error details, and callers do not show them.",
        fix: "Put everything into the message.",
        test: EachSocket(|socket| {
            expect_no_failure(socket.failures(), |failure| {
                matches!(failure, Failure::Error { has_details: true, .. })
            })
        }),
    },
    Rule {
        id: "CSI-ID-098",
        title: "Errors do not show secrets",
        severity: Breaks(&[Kubernetes, Nomad]),
        source: "CSI specification, Security, which recommends it; events of Kubernetes and Nomad",
        reason: "Callers write error messages to logs and events, where anybody can read them.",
        fix: "Mention only the name of the invalid field, and never print a whole request.",
        test: EachSocket(|socket| {
            skip_without_validation(socket)?;
            expect_no_failure(socket.with_secret.failures(), |failure| {
                failure.to_string().contains(MARKER_SECRET)
            })
        }),
    },
    Rule {
        id: "CSI-ID-110",
        title: "Responses are protobuf messages",
        severity: Must,
        source: "protobuf, Encoding",
        reason: "No caller can decode the response.",
        fix: "Generate the code from the official csi.proto.",
        test: EachSocket(|socket| {
            expect_no_failure(socket.failures(), |failure| {
                is_decode_error(failure, "")
                    && !is_decode_error(failure, "wire type")
                    && !is_decode_error(failure, "UTF-8")
            })
        }),
    },
    Rule {
        id: "CSI-ID-111",
        title: "Fields have the types of csi.proto",
        severity: Must,
        source: "csi.proto",
        reason: "Go callers do not see the field, and other callers cannot decode the response.",
        fix: "Generate the code from the official csi.proto.",
        test: EachSocket(|socket| {
            let others = socket.failures().filter(|error| error.rpc != socket.probe.rpc);
            expect_no_failure(others, |failure| is_decode_error(failure, "wire type"))
        }),
    },
    Rule {
        id: "CSI-ID-112",
        title: "Strings are valid UTF-8",
        severity: Must,
        source: "protobuf, Scalar Value Types",
        reason: "Callers cannot decode the response.",
        fix: "Convert external data, such as serial numbers and host names, to UTF-8.",
        test: EachSocket(|socket| {
            expect_no_failure(socket.failures(), |failure| is_decode_error(failure, "UTF-8"))
        }),
    },
    Rule {
        id: "CSI-ID-114",
        title: "Responses use the gRPC protocol",
        severity: Must,
        source: "gRPC over HTTP/2, Responses",
        reason: "Callers get an error from their gRPC library, and never see the driver's \
                 response.",
        fix: "Serve the socket with a gRPC server. Remove any HTTP server or proxy that responds \
              in its place.",
        test: EachSocket(|socket| {
            expect_no_failure(socket.identity_failures(), |failure| {
                matches!(failure, Failure::NotGrpc(_))
            })
        }),
    },
    Rule {
        id: "CSI-ID-124",
        title: "The driver keeps connections open",
        severity: Breaks(&[Kubernetes]),
        source: "csi-lib-utils 0.24",
        reason: "An upstream controller sidecar exits when it loses its connection, so its \
                 container keeps restarting.",
        fix: "Set no maximum age and no idle timeout for connections.",
        test: EachSocket(|socket| {
            skip_if_call_was_aborted(socket)?;
            let lost = socket.lost_connections;
            fails_if!(lost > 0, "the driver closed {lost} connections")
        }),
    },
    Rule {
        id: "CSI-ID-130",
        title: "Clients may send the socket's path as authority",
        severity: Advice,
        source: "kubelet before 1.26, Nomad before 1.3",
        reason: "Kubelets before 1.26 and Nomad before 1.3 cannot call the driver, and the driver \
                 logs nothing. Later versions send a host name.",
        fix: "You need a fix only for these versions. In Rust, serve with grpc-socket. In \
              Node.js, put a proxy that replaces the authority in front of grpc-js.",
        test: EachSocket(|socket| expect_still_works(&socket.path_authority, &socket.info)),
    },
    Rule {
        id: "CSI-ID-131",
        title: "Clients may send the socket's path percent-encoded as authority",
        severity: Breaks(&[Kubernetes]),
        source: "gRPC clients in Python, C++, Ruby and Java",
        reason: "Servers that expect a host name reset the call, and the driver logs nothing.",
        fix: "In Rust, serve with grpc-socket. In other languages, update the gRPC library, or \
              add a proxy that replaces the authority.",
        test: EachSocket(|socket| expect_still_works(&socket.encoded_authority, &socket.info)),
    },
    Rule {
        id: "CSI-ID-141",
        title: "The driver works after calls were cancelled",
        severity: Breaks(&[Kubernetes, Nomad]),
        source: "gRPC, Cancellation",
        reason: "Callers cancel calls when they restart or time out. After that, the driver stops \
                 responding.",
        fix: "Release locks when a call is cancelled.",
        test: EachSocket(|socket| expect_still_works(&socket.probe_after_cancel, &socket.probe)),
    },
    Rule {
        id: "CSI-ID-142",
        title: "The driver works after a client disconnects",
        severity: Breaks(&[Kubernetes, Nomad]),
        source: "gRPC over HTTP/2",
        reason: "When one caller crashes, the driver becomes unavailable to all other callers.",
        fix: "Do not exit when a connection fails, and ignore SIGPIPE.",
        test: EachSocket(|socket| {
            expect_still_works(&socket.probe_after_lost_client, &socket.probe)
        }),
    },
    Rule {
        id: "CSI-ID-144",
        title: "An unfinished call does not block other calls",
        severity: Breaks(&[Kubernetes, Nomad]),
        source: "gRPC over HTTP/2",
        reason: "One slow caller blocks all other callers.",
        fix: "Handle several calls at a time. Add threads, or remove the limit on concurrent \
              calls.",
        test: EachSocket(|socket| {
            expect_still_works(&socket.probe_during_open_call, &socket.probe)
        }),
    },
    Rule {
        id: "CSI-ID-145",
        title: "Several callers can call Probe at once",
        severity: Breaks(&[Kubernetes, Nomad]),
        source: "livenessprobe and each sidecar call Probe at the same time",
        reason: "Some callers get an error. They exit, or cause a restart of the driver.",
        fix: "Do not refuse a call because another one is running.",
        test: EachSocket(|socket| expect_still_works(&socket.probe_at_once, &socket.probe)),
    },
];

/// Whether a response could not be decoded, with `cause` in the decoder's error message. An empty
/// `cause` matches every decoding error.
pub(super) fn is_decode_error(failure: &Failure, cause: &str) -> bool {
    matches!(failure, Failure::NotProtobuf(message) if message.contains(cause))
}

/// Fails the rule if one of the calls in `record` has failed. These calls were made under a special
/// condition, such as after a cancelled call. Skips the rule if the RPC also fails without that
/// condition, in `normal_calls`.
fn expect_still_works<T>(record: &Answers<T>, normal_calls: &Answers<T>) -> RuleResult {
    if let Some(failure) = normal_calls.failures().next() {
        return Err(failure.into());
    }
    if record.calls.is_empty() {
        return not_tested(format!("{} was not called", record.name()));
    }
    expect_no_failure(record.failures(), |_| true)
}
