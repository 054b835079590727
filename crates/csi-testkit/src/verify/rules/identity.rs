//! Rules about the three RPCs of the Identity service, and about the driver's name, version and
//! manifest.

use csi_identity::{PluginName, is_semver};

use super::RuleTest::{EachSocket, FirstCalls, PluginInfo, WholeDriver};
use super::Severity::{Advice, Breaks, Must};
use super::{
    Rule, RuleResult, expect_no_failure, expect_unchanged, fails_if, is_implemented,
    process_record, separate_controller_socket, skip_if_unimplemented,
};
use crate::observation::{Answers, Failure};
use crate::verify::Profile::{Kubernetes, Nomad};

pub(super) static RULES: &[Rule] = &[
    Rule {
        id: "CSI-ID-001",
        title: "GetPluginInfo is implemented",
        severity: Must,
        source: "CSI specification, GetPluginInfo",
        reason: "node-driver-registrar, livenessprobe and all other sidecars exit if they cannot \
                 get the driver's name.",
        fix: "Implement GetPluginInfo, and register the Identity service on the driver's gRPC \
              server.",
        test: FirstCalls(|socket| expect_implemented(&socket.info)),
    },
    Rule {
        id: "CSI-ID-002",
        title: "GetPluginCapabilities is implemented",
        severity: Must,
        source: "CSI specification, GetPluginCapabilities",
        reason: "external-provisioner, external-attacher, external-resizer and Nomad stop if this \
                 call is not implemented.",
        fix: "Implement GetPluginCapabilities. A driver without capabilities returns an empty \
              list.",
        test: FirstCalls(|socket| expect_implemented(&socket.capabilities)),
    },
    Rule {
        id: "CSI-ID-003",
        title: "Probe is implemented",
        severity: Must,
        source: "CSI specification, Probe",
        reason: "The controller sidecars call Probe at startup, and exit if Probe is not \
                 implemented. livenessprobe makes the kubelet restart the driver.",
        fix: "Implement Probe. A driver that has nothing to check returns ready=true.",
        test: FirstCalls(|socket| expect_implemented(&socket.probe)),
    },
    Rule {
        id: "CSI-ID-004",
        title: "GetPluginInfo does not fail",
        severity: Breaks(&[Kubernetes, Nomad]),
        source: "node-driver-registrar 2.17, livenessprobe 2.19, csi-lib-utils 0.24, Nomad",
        reason: "Callers give up after one error: the sidecars exit, and Nomad restarts the \
                 driver.",
        fix: "Return the name and version from memory, without calling the storage system.",
        test: FirstCalls(|socket| expect_no_error(&socket.info)),
    },
    Rule {
        id: "CSI-ID-005",
        title: "GetPluginCapabilities does not fail",
        severity: Breaks(&[Kubernetes, Nomad]),
        source: "csi-lib-utils 0.24, Nomad",
        reason: "The sidecars exit, and Nomad reports the driver as unhealthy.",
        fix: "Return the list from memory. It depends only on the driver's version.",
        test: FirstCalls(|socket| expect_no_error(&socket.capabilities)),
    },
    Rule {
        id: "CSI-ID-006",
        title: "The Identity service responds in time",
        severity: Breaks(&[Kubernetes, Nomad]),
        source: "node-driver-registrar 2.17, livenessprobe 2.19, csi-lib-utils 0.24, Nomad",
        reason: "Registration, provisioning and health checks time out.",
        fix: "Do not wait for locks or for the storage system in these RPCs.",
        test: EachSocket(|socket| {
            expect_no_failure(socket.identity_failures(), |failure| {
                matches!(failure, Failure::TimedOut(_))
            })
        }),
    },
    Rule {
        id: "CSI-ID-007",
        title: "The socket speaks HTTP/2",
        severity: Must,
        source: "CSI specification, Configuration and Operation",
        reason: "No gRPC client can call the driver.",
        fix: "Serve gRPC on the socket, without TLS. If the driver already does this, find out \
              why its server does not accept connections.",
        test: WholeDriver(|observation| {
            if matches!(observation.process, Some(Err(_))) {
                return process_record(observation).map(drop);
            }
            let reason = observation.sockets().find_map(|(_, socket)| socket.unusable.as_deref());
            fails_if!(reason.is_some(), "{}", reason.unwrap_or_default())
        }),
    },
    Rule {
        id: "CSI-ID-008",
        title: "The driver does not abort calls",
        severity: Breaks(&[Kubernetes, Nomad]),
        source: "gRPC over HTTP/2",
        reason: "Callers get UNAVAILABLE or INTERNAL, and the upstream controller sidecars exit \
            when they lose their connection.",
        fix: "Look for a crash in the driver's log, and for timeouts in the settings of its \
              server. If the socket serves only the node plugin or only the controller, pass that \
              --role.",
        test: EachSocket(|socket| {
            expect_no_failure(socket.identity_failures(), |failure| {
                matches!(failure, Failure::Lost(_))
            })
        }),
    },
    Rule {
        id: "CSI-ID-010",
        title: "The name is not empty",
        severity: Must,
        source: "CSI specification, GetPluginInfo",
        reason: "node-driver-registrar and the sidecars exit with \"driver name is empty\". Nomad \
                 refuses the driver.",
        fix: "Return a name in your domain, such as disk.example.com.",
        test: PluginInfo(|info| fails_if!(info.name.is_empty(), "the name is empty")),
    },
    Rule {
        id: "CSI-ID-011",
        title: "The name has at most 63 characters",
        severity: Must,
        source: "CSI specification, GetPluginInfo",
        reason: "The API server refuses longer names in CSINode and PersistentVolume, so no node \
            gets the driver.",
        fix: "Choose a shorter name.",
        test: PluginInfo(|info| {
            let len = info.name.len();
            fails_if!(len > PluginName::MAX_LEN, "the name has {len} characters")
        }),
    },
    Rule {
        id: "CSI-ID-012",
        title: "The name has only letters, digits, dashes and dots, and a letter or digit at both \
            ends",
        severity: Must,
        source: "CSI specification, GetPluginInfo",
        reason: "The API server refuses other names in CSINode, so the kubelet does not register \
                 the driver.",
        fix: "Choose another name, and change it in the CSIDriver object and in StorageClasses \
            too.",
        test: PluginInfo(|info| {
            let name = info.name.as_str();
            let allowed = |character: char| {
                character.is_ascii_alphanumeric() || character == '-' || character == '.'
            };
            let at_ends = |character: char| character == '-' || character == '.';
            let good =
                name.chars().all(allowed) && !name.starts_with(at_ends) && !name.ends_with(at_ends);
            fails_if!(!good, "the name {name:?} has an invalid character")
        }),
    },
    Rule {
        id: "CSI-ID-013",
        title: "Each part of the name between dots starts and ends with a letter or digit",
        severity: Breaks(&[Kubernetes]),
        source: "Kubernetes, validation of CSINode",
        reason: "The API server refuses the name in CSINode, so the kubelet does not register the \
                 driver.",
        fix: "Remove double dots, and dashes next to dots.",
        test: PluginInfo(|info| {
            let bad = ["..", ".-", "-."].iter().any(|bad| info.name.contains(bad));
            fails_if!(bad, "the name {:?} has a dot next to a dot or dash", info.name)
        }),
    },
    Rule {
        id: "CSI-ID-014",
        title: "The name is in lower case",
        severity: Breaks(&[Kubernetes]),
        source: "Kubernetes, names of CSIDriver and Lease objects",
        reason: "No CSIDriver object can have this name, and the sidecars cannot elect a leader.",
        fix: "Use lower case, in the manifests too.",
        test: PluginInfo(|info| {
            let upper_case = info.name.contains(|character: char| character.is_ascii_uppercase());
            fails_if!(upper_case, "the name {:?} has capital letters", info.name)
        }),
    },
    Rule {
        id: "CSI-ID-015",
        title: "The name has a domain",
        severity: Advice,
        source: "CSI specification, GetPluginInfo",
        reason: "Another driver may have the same short name, and one node cannot have both.",
        fix: "Add your domain: disk.example.com instead of disk.",
        test: PluginInfo(|info| {
            let short = !info.name.is_empty() && !info.name.contains('.');
            fails_if!(short, "the name {:?} has no domain", info.name)
        }),
    },
    Rule {
        id: "CSI-ID-019",
        title: "The version is not empty",
        severity: Must,
        source: "CSI specification, GetPluginInfo",
        reason: "Users cannot see which version runs on a node.",
        fix: "Return the build's version as vendor_version.",
        test: PluginInfo(|info| {
            fails_if!(info.vendor_version.is_empty(), "vendor_version is empty")
        }),
    },
    Rule {
        id: "CSI-ID-020",
        title: "The version has at most 128 bytes",
        severity: Must,
        source: "CSI specification, Size Limits",
        reason: "Callers may reject a longer version.",
        fix: "Return the version alone, and put the rest into the manifest.",
        test: PluginInfo(|info| {
            let len = info.vendor_version.len();
            fails_if!(len > 128, "vendor_version has {len} bytes")
        }),
    },
    Rule {
        id: "CSI-ID-021",
        title: "The version is a semantic version",
        severity: Advice,
        source: "Guides to CSI drivers; the specification accepts any text",
        reason: "Tools cannot compare versions, and gocsi refuses them.",
        fix: "Return a version such as 1.2.3 or 1.2.3-rc.1.",
        test: PluginInfo(|info| {
            let version = &info.vendor_version;
            fails_if!(
                !version.is_empty() && !is_semver(version),
                "vendor_version {version:?} is not a semantic version"
            )
        }),
    },
    Rule {
        id: "CSI-ID-022",
        title: "The manifest has at most 4 KiB",
        severity: Must,
        source: "CSI specification, Size Limits",
        reason: "Callers may refuse larger maps.",
        fix: "Shorten the manifest, for example by replacing long text with a link.",
        test: PluginInfo(|info| {
            let len: usize = info.manifest.iter().map(|(key, value)| key.len() + value.len()).sum();
            fails_if!(len > 4096, "the manifest has {len} bytes")
        }),
    },
    Rule {
        id: "CSI-ID-024",
        title: "The name is short enough for the registration socket of every distribution",
        severity: Advice,
        source: "unix(7): a path has at most 107 bytes, and microk8s uses 68 of them",
        reason: "On some distributions the path of the registration socket is too long, so the \
                 driver cannot register.",
        fix: "Choose a name of at most 39 characters.",
        test: PluginInfo(|info| {
            let len = info.name.len();
            fails_if!((40..=PluginName::MAX_LEN).contains(&len), "the name has {len} characters")
        }),
    },
    Rule {
        id: "CSI-ID-025",
        title: "The name does not change",
        severity: Breaks(&[Kubernetes, Nomad]),
        source: "Kubernetes, CSINode and PersistentVolume",
        reason: "A volume refers to its driver by name. If the name changes, existing volumes \
                 cannot be attached or mounted.",
        fix: "Return a constant.",
        test: EachSocket(|socket| expect_unchanged(&socket.info, |info| info.name.clone())),
    },
    Rule {
        id: "CSI-ID-026",
        title: "The version does not change",
        severity: Advice,
        source: "CSI specification, GetPluginInfo",
        reason: "Users cannot see which version runs on a node.",
        fix: "Return the version of the build.",
        test: EachSocket(|socket| {
            expect_unchanged(&socket.info, |info| info.vendor_version.clone())
        }),
    },
    Rule {
        id: "CSI-ID-027",
        title: "The node and controller instances have the same name",
        severity: Breaks(&[Kubernetes, Nomad]),
        source: "Kubernetes, CSINode and PersistentVolume",
        reason: "Volumes get the controller's driver name, and the kubelet finds no driver with \
                 that name on the node.",
        fix: "Use the same constant in both binaries.",
        test: WholeDriver(|observation| {
            let controller = separate_controller_socket(observation)?;
            let node = &observation.plugin.info.first()?.name;
            let controller = &controller.info.first()?.name;
            fails_if!(
                node != controller,
                "the node instance returns {node:?}, but the controller instance returns \
                 {controller:?}"
            )
        }),
    },
];

/// Fails the rule if the RPC returns UNIMPLEMENTED. Skips the rule if the call got no response.
fn expect_implemented<T>(record: &Answers<T>) -> RuleResult {
    fails_if!(!is_implemented(record)?, "{} is not implemented", record.name())
}

/// Fails the rule if the first call of an implemented RPC returned a gRPC error.
fn expect_no_error<T>(record: &Answers<T>) -> RuleResult {
    is_implemented(record)?;
    skip_if_unimplemented(record)?;
    expect_no_failure(record.first().err().into_iter(), |failure| {
        matches!(failure, Failure::Error { .. })
    })
}
