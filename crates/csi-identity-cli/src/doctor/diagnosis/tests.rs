//! Tests each finding by changing one detail in the observations of a healthy node.

use csi_identity::proto::csi::v1::NodeGetInfoResponse;

use std::path::Path;
use std::time::Duration;

use csi_identity::proto::pluginregistration::v1::PluginInfo;

use csi_testkit::kubelet::Version;

use super::super::observations::{
    ClusterState, DriverReference, DriverResponses, DriverSocket, InotifyLimit, KubeletState,
    LostReason, LostRegistrar, MissingPod, RegistrationSocket, SocketError,
};
use super::*;

const NAME: &str = "disk.acme.io";

/// Returns the observations of a node with one working driver, without data from the API server.
fn healthy_node() -> NodeObservations {
    let root = Path::new("/var/lib/kubelet");
    let endpoint = root.join("plugins/disk.acme.io/csi.sock");
    let offer = PluginInfo {
        r#type: "CSIPlugin".into(),
        name: NAME.into(),
        endpoint: endpoint.display().to_string(),
        supported_versions: vec!["1.0.0".into()],
    };
    let node = NodeGetInfoResponse { node_id: "node-1".into(), ..Default::default() };
    NodeObservations {
        kubelet: KubeletState {
            pid: 7,
            root: root.into(),
            evidence: "watches plugins_registry there".into(),
            is_watching: Some(true),
            is_shared: true,
            ..Default::default()
        },
        registrations: vec![RegistrationSocket {
            path: root.join("plugins_registry/disk.acme.io-reg.sock"),
            is_in_place: true,
            is_from_last_boot: false,
            answer: Ok(offer),
            refuses_kubelets: None,
        }],
        plugins: vec![DriverSocket {
            path: endpoint,
            answer: Ok(DriverResponses {
                name: Ok(NAME.into()),
                name_took: Duration::from_millis(1),
                is_ready: Ok(true),
                node: Ok(node),
                accepts_old_kubelets: true,
            }),
        }],
        ..Default::default()
    }
}

/// Returns the GetInfo response of the first registration socket, so that a test can change it.
fn plugin_info_mut(facts: &mut NodeObservations) -> &mut PluginInfo {
    facts.registrations[0].answer.as_mut().unwrap()
}

/// Returns the responses of the first driver, so that a test can change them.
fn responses_mut(facts: &mut NodeObservations) -> &mut DriverResponses {
    facts.plugins[0].answer.as_mut().unwrap()
}

#[test]
fn each_defect_of_a_node_gives_one_finding_with_the_right_cause() {
    type Change = fn(&mut NodeObservations);
    let cases: &[(Change, Cause, &str)] = &[
        (
            |it| it.kubelet.is_watching = Some(false),
            Cause::KubeletDoesNotWatch,
            "so it finds no new drivers",
        ),
        (
            |it| {
                it.kubelet.is_watching = Some(false);
                it.kubelet.used_up = Some(InotifyLimit::Instances);
            },
            Cause::KubeletDoesNotWatch,
            "because all inotify instances are in use",
        ),
        (
            |it| it.kubelet.used_up = Some(InotifyLimit::Watches),
            Cause::LimitReached,
            "All inotify watches are in use",
        ),
        (|it| it.kubelet.is_disk_full = true, Cause::LimitReached, "is full"),
        (
            |it| {
                it.registrations[0].is_in_place = false;
                it.kubelet.root = "/data/kubelet".into();
            },
            Cause::OtherRootDirectory,
            "in /var/lib/kubelet, but the kubelet's root directory is /data/kubelet",
        ),
        (
            |it| {
                it.registrations.clear();
                it.plugins.clear();
            },
            Cause::NotOnThisNode,
            "disk.acme.io does not run on this node",
        ),
        (
            |it| it.plugins[0].answer = Err(SocketError::NoListener),
            Cause::DriverUnreachable,
            "disk.acme.io does not respond on /var/lib/kubelet/plugins/disk.acme.io/csi.sock: no \
             process",
        ),
        (
            |it| responses_mut(it).name = Err(SocketError::Timeout(Duration::from_secs(2))),
            Cause::DriverUnreachable,
            "no answer within 2s",
        ),
        (
            |it| {
                it.registrations.clear();
                it.plugins[0].answer = Err(SocketError::NoListener);
            },
            Cause::DriverUnreachable,
            "no process listens",
        ),
        (
            |it| {
                it.registrations.clear();
                responses_mut(it).name_took = Duration::from_millis(1100);
            },
            Cause::DriverUnreachable,
            "takes 1.1 s for GetPluginInfo",
        ),
        (|it| it.registrations.clear(), Cause::NoRegistrar, "no registrar offers it"),
        (|it| responses_mut(it).is_ready = Ok(false), Cause::DriverNotReady, "still starting"),
        (
            |it| {
                it.registrations.clear();
                let reason = "FAILED_PRECONDITION: NOT_READY: pool".into();
                responses_mut(it).is_ready = Err(SocketError::Failed(reason));
            },
            Cause::DriverNotReady,
            "NOT_READY: pool",
        ),
        (
            |it| {
                it.registrations.clear();
                let reason = LostReason::RegistryDeleted;
                it.lost = vec![LostRegistrar { driver: NAME.into(), pid: 9, reason }];
            },
            Cause::RegistrationSocketLost,
            "The plugins_registry that disk.acme.io uses was deleted",
        ),
        (
            |it| it.registrations[0].answer = Err(SocketError::NoListener),
            Cause::RegistrationSocketDead,
            "was left behind",
        ),
        (
            |it| it.registrations[0].answer = Err(SocketError::Timeout(Duration::from_secs(1))),
            Cause::RegistrationSocketDead,
            "does not work: no answer within 1s",
        ),
        (
            |it| responses_mut(it).name = Ok("disk.acme.com".into()),
            Cause::OtherName,
            "registered as disk.acme.io calls itself disk.acme.com",
        ),
        (
            |it| plugin_info_mut(it).name = "acme".into(),
            Cause::OtherName,
            "is registered under another name, acme",
        ),
        (
            |it| {
                plugin_info_mut(it).name = "disk.acme.com".into();
                it.plugins.clear();
            },
            Cause::OtherName,
            "This node has no driver disk.acme.io, but it has disk.acme.com",
        ),
        (
            |it| it.plugins[0].answer = Err(SocketError::Missing),
            Cause::WrongEndpoint,
            "which does not exist on the node",
        ),
        (
            |it| plugin_info_mut(it).endpoint.insert_str(0, "unix://"),
            Cause::WrongEndpoint,
            "which is not an absolute path",
        ),
        (
            |it| it.registrations[0].refuses_kubelets = Some("reset".into()),
            Cause::AuthorityRefused,
            "rejects the :authority",
        ),
        (
            |it| responses_mut(it).node = Ok(NodeGetInfoResponse::default()),
            Cause::KubeletRefuses,
            "cannot register disk.acme.io: invalid node ID \"\": expected 1 to 256 bytes.",
        ),
        (
            |it| responses_mut(it).node = Err(SocketError::Failed("INTERNAL: no metadata".into())),
            Cause::KubeletRefuses,
            "NodeGetInfo: INTERNAL: no metadata",
        ),
        (
            |it| responses_mut(it).node = Err(SocketError::Timeout(Duration::from_secs(2))),
            Cause::KubeletRefuses,
            "disk.acme.io responds slowly to NodeGetInfo: no answer within 2s.",
        ),
        (
            |it| plugin_info_mut(it).name.clear(),
            Cause::KubeletRefuses,
            "invalid driver name \"\": expected 1 to 63 characters",
        ),
        (
            |it| plugin_info_mut(it).supported_versions = vec!["0.3.0".into()],
            Cause::KubeletRefuses,
            "offers the CSI versions [\"0.3.0\"]",
        ),
        (
            |it| {
                it.registrations[0].path = format!("/{}/{NAME}-reg.sock", "x".repeat(100)).into();
            },
            Cause::KubeletRefuses,
            "has 123 bytes, but the limit is 107",
        ),
        (
            |it| it.registrations.extend(it.registrations.clone()),
            Cause::KubeletRefuses,
            "registers twice",
        ),
    ];
    for (change, cause, text) in cases {
        let mut facts = healthy_node();
        change(&mut facts);
        let findings = diagnose(&facts, Some(NAME));
        let first = findings.first().unwrap_or_else(|| panic!("{text}: nothing found"));
        assert_eq!((first.cause, findings.len()), (*cause, 1), "{findings:#?}");
        assert!(first.problem.contains(text), "{first:#?}");
    }
}

#[test]
fn harmless_differences_from_a_healthy_node_give_no_findings() {
    let changes: &[fn(&mut NodeObservations)] = &[
        |_| {},
        // Kubelets do not call Identity.
        |it| responses_mut(it).name = Err(SocketError::Unimplemented),
        |it| responses_mut(it).is_ready = Err(SocketError::Unimplemented),
        |it| responses_mut(it).accepts_old_kubelets = false,
        |it| it.kubelet.is_watching = None,
        |it| it.kubelet.is_shared = false,
        |it| it.unchecked.push("something".into()),
        // Another kind of plugin, a Controller service, and what an old installation has left.
        |it| {
            let mut other = it.registrations[0].clone();
            other.answer = Ok(PluginInfo { r#type: "DRAPlugin".into(), ..Default::default() });
            it.registrations.push(other);
        },
        |it| {
            let mut other = it.plugins[0].clone();
            other.path = "/var/lib/kubelet/plugins/other/csi.sock".into();
            other.answer.as_mut().unwrap().name = Ok("other.acme.io".into());
            other.answer.as_mut().unwrap().node = Err(SocketError::Unimplemented);
            it.plugins.push(other);
        },
        |it| {
            let mut other = it.registrations[0].clone();
            other.is_in_place = false;
            other.answer = Err(SocketError::NoListener);
            other.path = "/old/plugins_registry/other.acme.io-reg.sock".into();
            it.registrations.push(other);
        },
    ];
    for (number, change) in changes.iter().enumerate() {
        let mut facts = healthy_node();
        change(&mut facts);
        assert_eq!(diagnose(&facts, None), [], "{number}");
    }
}

/// Returns the observations of a healthy node whose CSINode lists the driver.
fn healthy_node_in_cluster() -> NodeObservations {
    let cluster = ClusterState {
        node: "node-1".into(),
        version: Some(Version::LATEST),
        accepted: Some([NAME.to_owned()].into()),
        users: vec![DriverReference { object: "StorageClass fast".into(), driver: NAME.into() }],
        ..Default::default()
    };
    NodeObservations { cluster: Some(cluster), ..healthy_node() }
}

#[test]
fn defects_that_only_the_api_server_shows_give_findings() {
    type Change = fn(&mut NodeObservations, &mut ClusterState);
    let pod = |waits_for: Option<&str>| MissingPod {
        daemon_set: "kube-system/other".into(),
        template: "plugins/other.acme.io".into(),
        waits_for: waits_for.map(str::to_owned),
    };
    assert_eq!(diagnose(&healthy_node_in_cluster(), None), []);
    let cases: &[(Change, &str)] = &[
        (|_, it| it.accepted = Some([].into()), "The kubelet has not accepted disk.acme.io"),
        (|_, it| it.is_csinode_old = true, "belongs to a Node that was deleted"),
        (
            |_, it| it.users[0].driver = "disk.acme.com".into(),
            "No node has the driver disk.acme.com, which StorageClass fast needs.",
        ),
        (
            |facts, it| {
                facts.plugins[0].answer.as_mut().unwrap().accepts_old_kubelets = false;
                it.version = "1.25".parse().ok();
            },
            "rejects the :authority that this old kubelet sends",
        ),
    ];
    for (change, text) in cases {
        let mut facts = healthy_node_in_cluster();
        let mut cluster = facts.cluster.take().unwrap();
        change(&mut facts, &mut cluster);
        facts.cluster = Some(cluster);
        let findings = diagnose(&facts, None);
        assert!(findings[0].problem.contains(text), "{findings:#?}");
        assert_eq!(findings.len(), 1, "{findings:#?}");
    }
    let mut facts = healthy_node_in_cluster();
    for (waits_for, expected) in [(None, 0), (Some("ImagePullBackOff"), 1)] {
        facts.cluster.as_mut().unwrap().missing_pods = vec![pod(waits_for)];
        assert_eq!(diagnose(&facts, None).len(), expected);
        let evidence = &diagnose(&facts, Some("other.acme.io"))[0].evidence;
        assert!(evidence[0].contains("DaemonSet kube-system/other"), "{evidence:?}");
    }
}

#[test]
fn missing_mount_propagation_is_reported_only_with_an_absent_driver() {
    let causes = |facts: &NodeObservations| {
        Vec::from_iter(diagnose(facts, Some(NAME)).iter().map(|finding| finding.cause))
    };
    let mut facts = healthy_node();
    facts.kubelet.is_shared = false;
    // A driver that runs has its mounts, so they do not explain its other problems.
    responses_mut(&mut facts).is_ready = Ok(false);
    assert_eq!(causes(&facts), [Cause::DriverNotReady]);

    facts.registrations.clear();
    facts.plugins.clear();
    assert_eq!(causes(&facts), [Cause::NotOnThisNode, Cause::NoMountPropagation]);
    let finding = &diagnose(&facts, Some(NAME))[1];
    assert!(finding.problem.starts_with("/var/lib/kubelet is not on a shared mount"));
    assert!(finding.fix.contains("mount --make-rshared /"));

    facts.kubelet.is_shared = true;
    assert_eq!(causes(&facts), [Cause::NotOnThisNode]);
}

#[test]
fn an_absent_driver_is_reported_if_pods_on_the_node_use_its_volumes() {
    let mut facts = healthy_node();
    facts.used.insert("efs.csi.aws.com".into());
    let findings = diagnose(&facts, None);
    assert_eq!(findings[0].problem, "efs.csi.aws.com does not run on this node.");
    assert_eq!(diagnose(&facts, Some(NAME)), []);
}

#[test]
fn a_reserved_label_is_reported_only_if_the_node_lacks_it_and_registration_failed() {
    let label = ("topology.kubernetes.io/protocol.iscsi".to_owned(), "csi.huawei.com".to_owned());
    let fix =
        "Run `kubectl label node node-1 topology.kubernetes.io/protocol.iscsi=csi.huawei.com`";
    let labelled = || Some([format!("{}={}", label.0, label.1)].into());
    let (with_driver, empty) = (|| Some([NAME.to_owned()].into()), || Some(BTreeSet::new()));
    for (accepted, labels, expected) in [
        (None, None, false),
        (with_driver(), empty(), false),
        (empty(), labelled(), false),
        (empty(), empty(), true),
    ] {
        let mut facts = healthy_node();
        let node = responses_mut(&mut facts).node.as_mut().unwrap();
        node.accessible_topology.get_or_insert_default().segments.extend([label.clone()]);
        let node = "node-1".into();
        facts.cluster = Some(ClusterState { node, accepted, labels, ..ClusterState::default() });
        let findings = diagnose(&facts, Some(NAME));
        let is_blamed = findings.iter().any(|finding| finding.fix.starts_with(fix));
        assert_eq!(is_blamed, expected, "{findings:#?}");
    }
}
