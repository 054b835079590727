//! Manifests compared with the capabilities of a driver.

use csi_identity::Endpoint;
use csi_proto::csi::v1::controller_service_capability::rpc::Type as Rpc;
use csi_proto::csi::v1::node_service_capability::rpc::Type as NodeRpc;
use csi_proto::csi::v1::{
    ControllerGetCapabilitiesResponse, ControllerServiceCapability, NodeGetCapabilitiesResponse,
    NodeServiceCapability, controller_service_capability as controller,
    node_service_capability as node,
};
use csi_testkit::{FakePlugin, Fault, Observation, ObserveOptions, observe};

use super::Edit::{Remove, Replace, Without};
use super::{NO_RESIZER, NO_SNAPSHOTTER, WITH_CAPACITY, expect};

const ALL: [Rpc; 4] = [
    Rpc::CreateDeleteVolume,
    Rpc::PublishUnpublishVolume,
    Rpc::ExpandVolume,
    Rpc::CreateDeleteSnapshot,
];

/// Observes a driver with a topology that stages volumes, and gives it these capabilities.
async fn driver(rpcs: &[Rpc], faults: &[Fault]) -> Observation {
    let directory = tempfile::tempdir().unwrap();
    let endpoint = Endpoint::from_path(directory.path().join("csi.sock")).unwrap();
    let _plugin = FakePlugin::start(&endpoint, faults).unwrap();
    let mut seen =
        observe(&endpoint, &ObserveOptions { gentle: true, ..Default::default() }).await.unwrap();
    let capabilities = rpcs.iter().map(|rpc| ControllerServiceCapability {
        r#type: Some(controller::Type::Rpc(controller::Rpc { r#type: (*rpc).into() })),
    });
    let stages = node::Type::Rpc(node::Rpc { r#type: NodeRpc::StageUnstageVolume.into() });
    let socket = &mut seen.plugin;
    socket.controller.calls[0].result =
        Ok(ControllerGetCapabilitiesResponse { capabilities: capabilities.collect() });
    socket.node.calls[0].result = Ok(NodeGetCapabilitiesResponse {
        capabilities: vec![NodeServiceCapability { r#type: Some(stages) }],
    });
    socket.info.calls[0].result.as_mut().unwrap().name = "disk.acme.io".into();
    seen
}

#[tokio::test]
async fn declared_capabilities_need_their_objects() {
    let unused_secret = [
        Replace("provisioner-secret", "controller-expand-secret"),
        Remove("[secrets]"),
        Remove("allowVolumeExpansion"),
    ];
    let only_pods = [
        Replace("mountPath: /var/lib/kubelet,", "mountPath: /var/lib/kubelet/pods,"),
        Replace("path: /var/lib/kubelet}", "path: /var/lib/kubelet/pods}"),
    ];
    expect(
        Some(&driver(&ALL, &[]).await),
        &[
            (&[], ""),
            (&[Remove("[nodes]"), Replace("v6.4.1", "v5.0.1")], "301 Deployment/controller/nodes"),
            (&[Remove("[csinodes]")], "301 Deployment/controller/csinodes"),
            (&[Remove("[volumeattachments]")], "301 Deployment/controller/volumeattachments"),
            (&[Remove("[volumeattributesclasses]"), Replace("v2.0.0", "v2.1.0")], ""),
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
            (&[NO_RESIZER, Remove("allowVolumeExpansion")], "353 CSIDriver/disk.acme.io/resizer"),
            (&[NO_RESIZER], "342 StorageClass/fast"),
            (
                &[NO_SNAPSHOTTER, Without("VolumeSnapshotClass")],
                "353 CSIDriver/disk.acme.io/snapshotter",
            ),
            (&[Replace("v6.4.1", "v4.0.1")], "354 Deployment/controller/provisioner"),
        ],
    );
    let with = async |rpc| driver(&[&ALL[..], &[rpc]].concat(), &[]).await;
    expect(Some(&with(Rpc::GetCapacity).await), &[(&[], "353 CSIDriver/disk.acme.io/capacity")]);
    expect(
        Some(&with(Rpc::ModifyVolume).await),
        &[(
            &[Remove("[volumeattributesclasses]")],
            "301 Deployment/controller/volumeattributesclasses",
        )],
    );
}

#[tokio::test]
async fn objects_need_their_capabilities() {
    expect(Some(&driver(&ALL[..3], &[]).await), &[(&[], "352 Deployment/controller/snapshotter")]);
    expect(
        Some(&driver(&[ALL[0], ALL[1], ALL[3]], &[]).await),
        &[
            (&[Remove("allowVolumeExpansion")], "352 Deployment/controller/resizer"),
            (&[NO_RESIZER], "342 StorageClass/fast"),
        ],
    );
    expect(
        Some(&driver(&ALL, &[Fault::NoTopology]).await),
        &[
            (&[], "354 Deployment/controller/provisioner"),
            (&[Replace("(ADDRESS),", "(ADDRESS), --feature-gates=Topology=false,")], ""),
        ],
    );
}
