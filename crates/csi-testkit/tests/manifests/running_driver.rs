//! Tests the rules that compare manifests with the capabilities of a running driver.

use csi_identity::Endpoint;
use csi_proto::csi::v1::controller_service_capability::rpc::Type as Rpc;
use csi_proto::csi::v1::node_service_capability::rpc::Type as NodeRpc;
use csi_proto::csi::v1::{
    ControllerGetCapabilitiesResponse, ControllerServiceCapability, NodeGetCapabilitiesResponse,
    NodeServiceCapability, controller_service_capability as controller,
    node_service_capability as node,
};
use csi_testkit::{FakePlugin, Fault, Observation, ObserveOptions, observe};

use super::Edit::{RemoveKind, RemoveLines, Replace};
use super::{NO_RESIZER, NO_SNAPSHOTTER, WITH_CAPACITY, expect_findings};
use crate::helpers::temp_dir;

/// The Controller capabilities for which the unchanged test manifests have the sidecars.
const CONTROLLER_CAPABILITIES: [Rpc; 4] = [
    Rpc::CreateDeleteVolume,
    Rpc::PublishUnpublishVolume,
    Rpc::ExpandVolume,
    Rpc::CreateDeleteSnapshot,
];

/// Returns the recorded responses of a fake driver that has a topology, stages volumes, and
/// declares these Controller capabilities.
async fn observe_driver(rpcs: &[Rpc], faults: &[Fault]) -> Observation {
    let directory = temp_dir();
    let endpoint = Endpoint::from_path(directory.path().join("csi.sock")).unwrap();
    let _plugin = FakePlugin::start(&endpoint, faults).unwrap();
    let mut observation =
        observe(&endpoint, &ObserveOptions { gentle: true, ..Default::default() }).await.unwrap();
    let capabilities = rpcs.iter().map(|rpc| ControllerServiceCapability {
        r#type: Some(controller::Type::Rpc(controller::Rpc { r#type: (*rpc).into() })),
    });
    let stages = node::Type::Rpc(node::Rpc { r#type: NodeRpc::StageUnstageVolume.into() });
    let socket = &mut observation.plugin;
    socket.controller.calls[0].result =
        Ok(ControllerGetCapabilitiesResponse { capabilities: capabilities.collect() });
    socket.node.calls[0].result = Ok(NodeGetCapabilitiesResponse {
        capabilities: vec![NodeServiceCapability { r#type: Some(stages) }],
    });
    socket.info.calls[0].result.as_mut().unwrap().name = "disk.acme.io".into();
    observation
}

#[tokio::test]
async fn verify_manifests_reports_manifests_that_lack_what_a_capability_of_the_driver_requires() {
    let unused_secret = [
        Replace("provisioner-secret", "controller-expand-secret"),
        RemoveLines("[secrets]"),
        RemoveLines("allowVolumeExpansion"),
    ];
    let only_pods = [
        Replace("mountPath: /var/lib/kubelet,", "mountPath: /var/lib/kubelet/pods,"),
        Replace("path: /var/lib/kubelet}", "path: /var/lib/kubelet/pods}"),
    ];
    expect_findings(
        Some(&observe_driver(&CONTROLLER_CAPABILITIES, &[]).await),
        &[
            (&[], ""),
            (
                &[RemoveLines("[nodes]"), Replace("v6.4.1", "v5.0.1")],
                "301 Deployment/controller/nodes",
            ),
            (&[RemoveLines("[csinodes]")], "301 Deployment/controller/csinodes"),
            (&[RemoveLines("[volumeattachments]")], "301 Deployment/controller/volumeattachments"),
            (&[RemoveLines("[volumeattributesclasses]"), Replace("v2.0.0", "v2.1.0")], ""),
            (&unused_secret, ""),
            (&unused_secret[..2], "301 Deployment/controller/secrets"),
            (&only_pods, "316 DaemonSet/node"),
            (
                &[
                    &WITH_CAPACITY[..],
                    &[Replace("Policy: File", "Policy: File, storageCapacity: true")],
                ]
                .concat(),
                "333 CSIDriver/disk.acme.io",
            ),
            (&[Replace("disk.acme.io", "disk.acme.com")], "350 CSIDriver/disk.acme.com"),
            (&[Replace("Required: true", "Required: false")], "351 CSIDriver/disk.acme.io"),
            (
                &[NO_RESIZER, RemoveLines("allowVolumeExpansion")],
                "353 CSIDriver/disk.acme.io/resizer",
            ),
            (&[NO_RESIZER], "342 StorageClass/fast"),
            (
                &[NO_SNAPSHOTTER, RemoveKind("VolumeSnapshotClass")],
                "353 CSIDriver/disk.acme.io/snapshotter",
            ),
            (&[Replace("v6.4.1", "v4.0.1")], "354 Deployment/controller/provisioner"),
        ],
    );
    let with =
        async |rpc| observe_driver(&[&CONTROLLER_CAPABILITIES[..], &[rpc]].concat(), &[]).await;
    expect_findings(
        Some(&with(Rpc::GetCapacity).await),
        &[(&[], "353 CSIDriver/disk.acme.io/capacity")],
    );
    expect_findings(
        Some(&with(Rpc::ModifyVolume).await),
        &[(
            &[RemoveLines("[volumeattributesclasses]")],
            "301 Deployment/controller/volumeattributesclasses",
        )],
    );
}

#[tokio::test]
async fn verify_manifests_reports_a_sidecar_or_storage_class_that_needs_a_capability_the_driver_lacks()
 {
    expect_findings(
        Some(&observe_driver(&CONTROLLER_CAPABILITIES[..3], &[]).await),
        &[(&[], "352 Deployment/controller/snapshotter")],
    );
    expect_findings(
        Some(
            &observe_driver(
                &[
                    CONTROLLER_CAPABILITIES[0],
                    CONTROLLER_CAPABILITIES[1],
                    CONTROLLER_CAPABILITIES[3],
                ],
                &[],
            )
            .await,
        ),
        &[
            (&[RemoveLines("allowVolumeExpansion")], "352 Deployment/controller/resizer"),
            (&[NO_RESIZER], "342 StorageClass/fast"),
        ],
    );
    expect_findings(
        Some(&observe_driver(&CONTROLLER_CAPABILITIES, &[Fault::NoTopology]).await),
        &[
            (&[], "354 Deployment/controller/provisioner"),
            (&[Replace("(ADDRESS),", "(ADDRESS), --feature-gates=Topology=false,")], ""),
        ],
    );
}
