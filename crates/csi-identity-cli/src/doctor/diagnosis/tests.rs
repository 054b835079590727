//! Tests each finding by changing one detail in the observations of a healthy node.

use std::path::Path;
use std::time::Duration;

use csi_identity::proto::csi::v1::NodeGetInfoResponse;
use csi_identity::proto::pluginregistration::v1::PluginInfo;
use csi_testkit::kubelet::Version;

use super::super::observations::{
    ClusterState, DriverReference, DriverResponses, DriverSocket, InotifyLimit, KubeletState,
    LostReason, LostRegistrar, MissingPod, RegistrationSocket, SocketError,
};
use super::*;

const DRIVER_NAME: &str = "disk.acme.io";

/// Returns the observations of a node with one working driver, without data from the API server.
fn healthy_node() -> NodeObservations {
    let root = Path::new("/var/lib/kubelet");
    let endpoint = root.join("plugins/disk.acme.io/csi.sock");
    let plugin_info = PluginInfo {
        r#type: "CSIPlugin".into(),
        name: DRIVER_NAME.into(),
        endpoint: endpoint.display().to_string(),
        supported_versions: vec!["1.0.0".into()],
    };
    let node_info = NodeGetInfoResponse { node_id: "node-1".into(), ..Default::default() };
    NodeObservations {
        kubelet: KubeletState {
            pid: 7,
            root: root.into(),
            root_evidence: "watches plugins_registry there".into(),
            watches_registry: Some(true),
            is_root_shared: true,
            ..Default::default()
        },
        registrations: vec![RegistrationSocket {
            path: root.join("plugins_registry/disk.acme.io-reg.sock"),
            is_in_kubelet_registry: true,
            is_older_than_boot: false,
            response: Ok(plugin_info),
            authority_error: None,
        }],
        driver_sockets: vec![DriverSocket {
            path: endpoint,
            responses: Ok(DriverResponses {
                name: Ok(DRIVER_NAME.into()),
                plugin_info_latency: Duration::from_millis(1),
                is_ready: Ok(true),
                node_info: Ok(node_info),
                accepts_old_kubelets: true,
            }),
        }],
        ..Default::default()
    }
}

/// Returns the GetInfo response of the first registration socket, so that a test can change it.
fn plugin_info_mut(observations: &mut NodeObservations) -> &mut PluginInfo {
    observations.registrations[0].response.as_mut().unwrap()
}

/// Returns the gRPC responses of the first driver on the test's node, so that a test can change
/// them.
fn responses_mut(observations: &mut NodeObservations) -> &mut DriverResponses {
    observations.driver_sockets[0].responses.as_mut().unwrap()
}

#[test]
fn doctor_command_reports_a_single_problem_with_the_right_cause_for_each_node_defect() {
    type Change = fn(&mut NodeObservations);
    let cases: &[(Change, Cause, &str)] = &[
        (
            |observations| observations.kubelet.watches_registry = Some(false),
            Cause::KubeletDoesNotWatch,
            "so it finds no new drivers",
        ),
        (
            |observations| {
                observations.kubelet.watches_registry = Some(false);
                observations.kubelet.exhausted_limit = Some(InotifyLimit::Instances);
            },
            Cause::KubeletDoesNotWatch,
            "because all inotify instances are in use",
        ),
        (
            |observations| observations.kubelet.exhausted_limit = Some(InotifyLimit::Watches),
            Cause::LimitReached,
            "All inotify watches are in use",
        ),
        (|observations| observations.kubelet.is_disk_full = true, Cause::LimitReached, "is full"),
        (
            |observations| {
                observations.registrations[0].is_in_kubelet_registry = false;
                observations.kubelet.root = "/data/kubelet".into();
            },
            Cause::OtherRootDirectory,
            "in /var/lib/kubelet, but the kubelet's root directory is /data/kubelet",
        ),
        (
            |observations| {
                observations.registrations.clear();
                observations.driver_sockets.clear();
            },
            Cause::NotOnThisNode,
            "disk.acme.io does not run on this node",
        ),
        (
            |observations| observations.driver_sockets[0].responses = Err(SocketError::NoListener),
            Cause::DriverUnreachable,
            "disk.acme.io does not respond on /var/lib/kubelet/plugins/disk.acme.io/csi.sock: no \
             process",
        ),
        (
            |observations| {
                responses_mut(observations).name =
                    Err(SocketError::Timeout(Duration::from_secs(2)));
            },
            Cause::DriverUnreachable,
            "no answer within 2s",
        ),
        (
            |observations| {
                observations.registrations.clear();
                observations.driver_sockets[0].responses = Err(SocketError::NoListener);
            },
            Cause::DriverUnreachable,
            "no process listens",
        ),
        (
            |observations| {
                observations.registrations.clear();
                responses_mut(observations).plugin_info_latency = Duration::from_millis(1100);
            },
            Cause::DriverUnreachable,
            "takes 1.1 s for GetPluginInfo",
        ),
        (
            |observations| observations.registrations.clear(),
            Cause::NoRegistrar,
            "no registrar offers it",
        ),
        (
            |observations| responses_mut(observations).is_ready = Ok(false),
            Cause::DriverNotReady,
            "still starting",
        ),
        (
            |observations| {
                observations.registrations.clear();
                let reason = "FAILED_PRECONDITION: NOT_READY: pool".into();
                responses_mut(observations).is_ready = Err(SocketError::Failed(reason));
            },
            Cause::DriverNotReady,
            "NOT_READY: pool",
        ),
        (
            |observations| {
                observations.registrations.clear();
                let reason = LostReason::RegistryDeleted;
                observations.lost_registrars =
                    vec![LostRegistrar { driver: DRIVER_NAME.into(), pid: 9, reason }];
            },
            Cause::RegistrationSocketLost,
            "The plugins_registry that disk.acme.io uses was deleted",
        ),
        (
            |observations| observations.registrations[0].response = Err(SocketError::NoListener),
            Cause::RegistrationSocketDead,
            "was left behind",
        ),
        (
            |observations| {
                observations.registrations[0].response =
                    Err(SocketError::Timeout(Duration::from_secs(1)));
            },
            Cause::RegistrationSocketDead,
            "does not work: no answer within 1s",
        ),
        (
            |observations| responses_mut(observations).name = Ok("disk.acme.com".into()),
            Cause::OtherName,
            "registered as disk.acme.io calls itself disk.acme.com",
        ),
        (
            |observations| plugin_info_mut(observations).name = "acme".into(),
            Cause::OtherName,
            "is registered under another name, acme",
        ),
        (
            |observations| {
                plugin_info_mut(observations).name = "disk.acme.com".into();
                observations.driver_sockets.clear();
            },
            Cause::OtherName,
            "This node has no driver disk.acme.io, but it has disk.acme.com",
        ),
        (
            |observations| observations.driver_sockets[0].responses = Err(SocketError::Missing),
            Cause::WrongEndpoint,
            "which does not exist on the node",
        ),
        (
            |observations| plugin_info_mut(observations).endpoint.insert_str(0, "unix://"),
            Cause::WrongEndpoint,
            "which is not an absolute path",
        ),
        (
            |observations| observations.registrations[0].authority_error = Some("reset".into()),
            Cause::AuthorityRefused,
            "rejects the :authority",
        ),
        (
            |observations| {
                responses_mut(observations).node_info = Ok(NodeGetInfoResponse::default());
            },
            Cause::KubeletRefuses,
            "cannot register disk.acme.io: invalid node ID \"\": expected 1 to 256 bytes.",
        ),
        (
            |observations| {
                responses_mut(observations).node_info =
                    Err(SocketError::Failed("INTERNAL: no metadata".into()));
            },
            Cause::KubeletRefuses,
            "NodeGetInfo: INTERNAL: no metadata",
        ),
        (
            |observations| {
                responses_mut(observations).node_info =
                    Err(SocketError::Timeout(Duration::from_secs(2)));
            },
            Cause::KubeletRefuses,
            "disk.acme.io responds slowly to NodeGetInfo: no answer within 2s.",
        ),
        (
            |observations| plugin_info_mut(observations).name.clear(),
            Cause::KubeletRefuses,
            "invalid driver name \"\": expected 1 to 63 characters",
        ),
        (
            |observations| plugin_info_mut(observations).supported_versions = vec!["0.3.0".into()],
            Cause::KubeletRefuses,
            "offers the CSI versions [\"0.3.0\"]",
        ),
        (
            |observations| {
                observations.registrations[0].path =
                    format!("/{}/{DRIVER_NAME}-reg.sock", "x".repeat(100)).into();
            },
            Cause::KubeletRefuses,
            "has 123 bytes, but the limit is 107",
        ),
        (
            |observations| observations.registrations.extend(observations.registrations.clone()),
            Cause::KubeletRefuses,
            "registers twice",
        ),
    ];
    for (change, cause, text) in cases {
        let mut observations = healthy_node();
        change(&mut observations);
        let findings = diagnose(&observations, Some(DRIVER_NAME));
        let first = findings.first().unwrap_or_else(|| panic!("{text}: nothing found"));
        assert_eq!((first.cause, findings.len()), (*cause, 1), "{findings:#?}");
        assert!(first.problem.contains(text), "{first:#?}");
    }
}

#[test]
fn doctor_command_reports_no_problem_for_harmless_differences_from_a_healthy_node() {
    let changes: &[fn(&mut NodeObservations)] = &[
        |_| {},
        // Kubelets do not call the Identity service.
        |observations| responses_mut(observations).name = Err(SocketError::Unimplemented),
        |observations| responses_mut(observations).is_ready = Err(SocketError::Unimplemented),
        |observations| responses_mut(observations).accepts_old_kubelets = false,
        |observations| observations.kubelet.watches_registry = None,
        |observations| observations.kubelet.is_root_shared = false,
        |observations| observations.unchecked.push("something".into()),
        // The node also has a plugin that is not a CSI driver.
        |observations| {
            let mut other = observations.registrations[0].clone();
            other.response = Ok(PluginInfo { r#type: "DRAPlugin".into(), ..Default::default() });
            observations.registrations.push(other);
        },
        // The node also has a driver with only a Controller service.
        |observations| {
            let mut other = observations.driver_sockets[0].clone();
            other.path = "/var/lib/kubelet/plugins/other/csi.sock".into();
            other.responses.as_mut().unwrap().name = Ok("other.acme.io".into());
            other.responses.as_mut().unwrap().node_info = Err(SocketError::Unimplemented);
            observations.driver_sockets.push(other);
        },
        // An old installation has left a socket in another root directory.
        |observations| {
            let mut other = observations.registrations[0].clone();
            other.is_in_kubelet_registry = false;
            other.response = Err(SocketError::NoListener);
            other.path = "/old/plugins_registry/other.acme.io-reg.sock".into();
            observations.registrations.push(other);
        },
    ];
    for (number, change) in changes.iter().enumerate() {
        let mut observations = healthy_node();
        change(&mut observations);
        assert_eq!(diagnose(&observations, None), [], "{number}");
    }
}

/// Returns the observations of a healthy node whose CSINode lists the driver.
fn healthy_node_in_cluster() -> NodeObservations {
    let cluster = ClusterState {
        node_name: "node-1".into(),
        kubelet_version: Some(Version::LATEST),
        registered_drivers: Some([DRIVER_NAME.to_owned()].into()),
        driver_references: vec![DriverReference {
            object: "StorageClass fast".into(),
            driver: DRIVER_NAME.into(),
        }],
        ..Default::default()
    };
    NodeObservations { cluster: Some(cluster), ..healthy_node() }
}

#[test]
fn doctor_command_finds_driver_problems_by_reading_objects_from_the_api_server() {
    type Change = fn(&mut NodeObservations, &mut ClusterState);
    let pod = |waiting_reason: Option<&str>| MissingPod {
        daemon_set: "kube-system/other".into(),
        template: "plugins/other.acme.io".into(),
        waiting_reason: waiting_reason.map(str::to_owned),
    };
    assert_eq!(diagnose(&healthy_node_in_cluster(), None), []);
    let cases: &[(Change, &str)] = &[
        (
            |_, cluster| cluster.registered_drivers = Some([].into()),
            "The kubelet has not accepted disk.acme.io",
        ),
        (|_, cluster| cluster.is_csinode_stale = true, "belongs to a Node that was deleted"),
        (
            |_, cluster| cluster.driver_references[0].driver = "disk.acme.com".into(),
            "No node has the driver disk.acme.com, which StorageClass fast needs.",
        ),
        (
            |observations, cluster| {
                observations.driver_sockets[0].responses.as_mut().unwrap().accepts_old_kubelets =
                    false;
                cluster.kubelet_version = "1.25".parse().ok();
            },
            "rejects the :authority that this old kubelet sends",
        ),
    ];
    for (change, text) in cases {
        let mut observations = healthy_node_in_cluster();
        let mut cluster = observations.cluster.take().unwrap();
        change(&mut observations, &mut cluster);
        observations.cluster = Some(cluster);
        let findings = diagnose(&observations, None);
        assert!(findings[0].problem.contains(text), "{findings:#?}");
        assert_eq!(findings.len(), 1, "{findings:#?}");
    }
    let mut observations = healthy_node_in_cluster();
    for (waiting_reason, expected) in [(None, 0), (Some("ImagePullBackOff"), 1)] {
        observations.cluster.as_mut().unwrap().missing_pods = vec![pod(waiting_reason)];
        assert_eq!(diagnose(&observations, None).len(), expected);
        let evidence = &diagnose(&observations, Some("other.acme.io"))[0].evidence;
        assert!(evidence[0].contains("DaemonSet kube-system/other"), "{evidence:?}");
    }
}

#[test]
fn doctor_command_reports_missing_mount_propagation_unless_the_driver_is_running() {
    let causes = |observations: &NodeObservations| {
        Vec::from_iter(
            diagnose(observations, Some(DRIVER_NAME)).iter().map(|finding| finding.cause),
        )
    };
    let mut observations = healthy_node();
    observations.kubelet.is_root_shared = false;
    // A running driver has its mounts, so mount propagation does not explain its other problems.
    responses_mut(&mut observations).is_ready = Ok(false);
    assert_eq!(causes(&observations), [Cause::DriverNotReady]);

    observations.registrations.clear();
    observations.driver_sockets.clear();
    assert_eq!(causes(&observations), [Cause::NotOnThisNode, Cause::NoMountPropagation]);
    let finding = &diagnose(&observations, Some(DRIVER_NAME))[1];
    assert!(finding.problem.starts_with("/var/lib/kubelet is not on a shared mount"));
    assert!(finding.fix.contains("mount --make-rshared /"));

    observations.kubelet.is_root_shared = true;
    assert_eq!(causes(&observations), [Cause::NotOnThisNode]);
}

#[test]
fn doctor_command_reports_a_missing_driver_if_pods_on_the_node_use_volumes_of_that_driver() {
    let mut observations = healthy_node();
    observations.drivers_in_use.insert("efs.csi.aws.com".into());
    let findings = diagnose(&observations, None);
    assert_eq!(findings[0].problem, "efs.csi.aws.com does not run on this node.");
    assert_eq!(diagnose(&observations, Some(DRIVER_NAME)), []);
}

#[test]
fn doctor_command_reports_a_registration_that_is_blocked_by_a_forbidden_topology_label() {
    let key = "topology.kubernetes.io/protocol.iscsi";
    let value = "csi.huawei.com";
    let fix =
        "Run `kubectl label node node-1 topology.kubernetes.io/protocol.iscsi=csi.huawei.com`";
    let labelled = || Some([format!("{key}={value}")].into());
    let with_driver = || Some([DRIVER_NAME.to_owned()].into());
    let empty = || Some(BTreeSet::new());
    for (registered_drivers, node_labels, expected) in [
        (None, None, false),
        (with_driver(), empty(), false),
        (empty(), labelled(), false),
        (empty(), empty(), true),
    ] {
        let mut observations = healthy_node();
        let node_info = responses_mut(&mut observations).node_info.as_mut().unwrap();
        let topology = node_info.accessible_topology.get_or_insert_default();
        topology.segments.insert(key.to_owned(), value.to_owned());
        let node_name = "node-1".into();
        observations.cluster = Some(ClusterState {
            node_name,
            registered_drivers,
            node_labels,
            ..ClusterState::default()
        });
        let findings = diagnose(&observations, Some(DRIVER_NAME));
        let is_label_reported = findings.iter().any(|finding| finding.fix.starts_with(fix));
        assert_eq!(is_label_reported, expected, "{findings:#?}");
    }
}
