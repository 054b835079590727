//! Tests inline volumes, which the driver fills for each pod.

use csi_identity::proto::csi::v1::node_server::Node as _;
use csi_node::{At, Inline, InlineService, InlineVolume};
use tonic::Request;

use super::*;

/// A driver that writes the pod's name to the file `name`, and as many bytes as the attribute
/// `size` says to the file `data`.
struct PodNameDriver;

#[tonic::async_trait]
impl Inline for PodNameDriver {
    async fn fill(&self, volume: &InlineVolume, dir: &Path) -> Result<(), Status> {
        assert_eq!((fs::read_dir(dir)?.count(), volume.attributes.len()), (0, 1));
        fs::write(dir.join("name"), &volume.pod["pod.name"]).at("name")?;
        fs::write(dir.join("data"), vec![1; volume.attributes["size"].parse().unwrap()]).at("data")
    }
}

/// Creates a simulated node for tests of inline volumes. These tests use only the node's temporary
/// directory and the volume capability that it builds for requests.
fn inline_node() -> Node {
    Node::new(|dir| Source::directory(dir))
}

/// Publishes an inline volume with `size` bytes of data for `pod`. The volume has a limit of 1 MiB.
async fn publish(node: &Node, pod: &str, size: usize, readonly: bool) -> Result<(), Status> {
    publish_with(InlineService::new(PodNameDriver).size_limit(1 << 20), node, pod, size, readonly)
        .await
}

/// Publishes an inline volume with `size` bytes of data for `pod`, through the given service.
async fn publish_with(
    service: InlineService,
    node: &Node,
    pod: &str,
    size: usize,
    readonly: bool,
) -> Result<(), Status> {
    let context = [("csi.storage.k8s.io/pod.name", pod.to_owned()), ("size", size.to_string())];
    let request = NodePublishVolumeRequest {
        volume_id: "volume".into(),
        target_path: node.path_string(pod),
        volume_capability: node.capability(),
        volume_context: context.map(|(key, value)| (key.to_owned(), value)).into(),
        readonly,
        ..Default::default()
    };
    service.node_publish_volume(Request::new(request)).await.map(drop)
}

async fn unpublish(node: &Node, pod: &str) {
    let request = NodeUnpublishVolumeRequest {
        volume_id: "volume".into(),
        target_path: node.path_string(pod),
    };
    InlineService::new(PodNameDriver).node_unpublish_volume(Request::new(request)).await.unwrap();
}

#[tokio::test]
#[ignore = "needs root"]
async fn repeating_node_publish_does_not_rewrite_the_files_of_an_inline_volume() {
    let node = inline_node();
    publish(&node, "writer", 0, false).await.unwrap();
    publish(&node, "reader", 0, true).await.unwrap();
    node.sh("echo more >>writer/name; ! touch reader/name");
    publish(&node, "writer", 0, false).await.unwrap();
    assert_eq!(node.sh("cat writer/name reader/name"), "writermore\nreader");
    assert_fails(publish(&node, "reader", 0, false).await, Code::AlreadyExists, "read-only");
    assert_eq!(node.mounts(), ["writer", "reader"].map(Path::new));
    for pod in ["writer", "reader", "reader"] {
        unpublish(&node, pod).await;
    }
    assert_eq!((node.mounts().len(), node.sh("ls -A")), (0, String::new()));
}

#[tokio::test]
#[ignore = "needs root"]
async fn pod_never_gets_an_inline_volume_whose_files_were_only_partly_written() {
    let node = inline_node();
    assert_fails(publish(&node, "pod", 2 << 20, false).await, Code::ResourceExhausted, "data");
    assert_eq!((node.mounts().len(), node.sh("ls -A")), (0, String::new()));

    let leave_partly_filled_volume =
        "mkdir pod.csi-node; mount -t tmpfs tmpfs pod.csi-node; echo half >pod.csi-node/name";
    node.sh(leave_partly_filled_volume);
    publish(&node, "pod", 0, false).await.unwrap();
    assert_eq!(node.sh("cat pod/name"), "pod");
    node.sh(leave_partly_filled_volume);
    unpublish(&node, "pod").await;
    assert_eq!((node.mounts().len(), node.sh("ls -A")), (0, String::new()));
}

#[tokio::test]
#[ignore = "needs root"]
async fn node_unpublish_unmounts_an_inline_volume_even_if_the_driver_still_has_its_directory_open()
{
    struct DriverWithOpenFile(Mutex<Option<File>>);
    #[tonic::async_trait]
    impl Inline for DriverWithOpenFile {
        async fn fill(&self, _: &InlineVolume, dir: &Path) -> Result<(), Status> {
            *self.0.lock() = Some(File::open(dir)?);
            Ok(())
        }
    }

    let node = inline_node();
    let service = InlineService::new(DriverWithOpenFile(Mutex::default()));
    node.sh("mkdir other; ln -s other pod");
    let target_path = node.path_string("pod");
    let volume_capability = node.capability();
    let request = NodePublishVolumeRequest { target_path, volume_capability, ..Default::default() };
    service.node_publish_volume(Request::new(request)).await.unwrap();
    assert_eq!(node.mounts(), [Path::new("pod")]);
    unpublish(&node, "pod").await;
    assert_eq!((node.mounts().len(), &*node.sh("ls -A")), (0, "other"));
}

/// Checks that `node_limit` caps the memory of all inline volumes together. Each publish call uses
/// a new `InlineService`, as after a restart of the driver. The inline volumes of other running
/// tests also count towards the limit.
#[tokio::test]
#[ignore = "needs root"]
async fn new_inline_volume_is_rejected_if_all_inline_volumes_together_would_exceed_their_memory_limit()
 {
    let node = inline_node();
    let publish = async |pod, size| {
        publish_with(
            InlineService::new(PodNameDriver).node_limit(20 << 20),
            &node,
            pod,
            size,
            false,
        )
        .await
    };
    publish("first", 8 << 20).await.unwrap();
    node.sh("mkdir again; mount --bind first again");
    publish("second", 8 << 20).await.unwrap();
    let expected = "expected at most 20971520 bytes in the driver's inline volumes";
    assert_fails(publish("third", 8 << 20).await, Code::ResourceExhausted, expected);
    assert_eq!(node.sh("ls -A"), "again\nfirst\nsecond");

    publish("small", 100).await.unwrap();
    node.sh("head -c 8M /dev/zero >small/more");
    publish("second", 8 << 20).await.expect("a running pod keeps its volume");
    assert_fails(publish("third", 100).await, Code::ResourceExhausted, expected);
    for pod in ["small", "second"] {
        unpublish(&node, pod).await;
    }
    publish("third", 8 << 20).await.unwrap();
}

#[tokio::test]
async fn node_publish_rejects_an_inline_volume_with_an_unsupported_mount_option_or_volume_mode() {
    let mut node = inline_node();
    node.set_options("size=1T");
    assert_fails(publish(&node, "pod", 0, false).await, Code::InvalidArgument, "\"size\"");
    node.mount = None;
    assert_fails(publish(&node, "pod", 0, false).await, Code::InvalidArgument, "raw block");
}
