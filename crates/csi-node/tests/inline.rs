//! Volumes that the driver fills for each pod.

use csi_identity::proto::csi::v1::node_server::Node as _;
use csi_node::{At, Inline, InlineService, InlineVolume};
use tonic::Request;

use super::*;

/// Writes the pod's name, and then as many bytes as the attribute `size` says.
struct Names;

#[tonic::async_trait]
impl Inline for Names {
    async fn fill(&self, volume: &InlineVolume, dir: &Path) -> Result<(), Status> {
        assert_eq!((fs::read_dir(dir)?.count(), volume.attributes.len()), (0, 1));
        fs::write(dir.join("name"), &volume.pod["pod.name"]).at("name")?;
        fs::write(dir.join("data"), vec![1; volume.attributes["size"].parse().unwrap()]).at("data")
    }
}

fn node() -> Node {
    Node::new(|dir| Source::directory(dir))
}

async fn publish(node: &Node, pod: &str, size: usize, readonly: bool) -> Result<(), Status> {
    publish_with(InlineService::new(Names).size_limit(1 << 20), node, pod, size, readonly).await
}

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
        target_path: node.text(pod),
        volume_capability: node.capability(),
        volume_context: context.map(|(key, value)| (key.to_owned(), value)).into(),
        readonly,
        ..Default::default()
    };
    service.node_publish_volume(Request::new(request)).await.map(drop)
}

async fn unpublish(node: &Node, pod: &str) {
    let request =
        NodeUnpublishVolumeRequest { volume_id: "volume".into(), target_path: node.text(pod) };
    InlineService::new(Names).node_unpublish_volume(Request::new(request)).await.unwrap();
}

#[tokio::test]
#[ignore = "needs root"]
async fn each_pod_gets_its_files_once_and_leaves_nothing() {
    let node = node();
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
async fn no_pod_gets_half_of_its_files() {
    let node = node();
    assert_fails(publish(&node, "pod", 2 << 20, false).await, Code::ResourceExhausted, "data");
    assert_eq!((node.mounts().len(), node.sh("ls -A")), (0, String::new()));

    let kill =
        "mkdir pod.csi-node; mount -t tmpfs tmpfs pod.csi-node; echo half >pod.csi-node/name";
    node.sh(kill);
    publish(&node, "pod", 0, false).await.unwrap();
    assert_eq!(node.sh("cat pod/name"), "pod");
    node.sh(kill);
    unpublish(&node, "pod").await;
    assert_eq!((node.mounts().len(), node.sh("ls -A")), (0, String::new()));
}

#[tokio::test]
#[ignore = "needs root"]
async fn neither_an_open_file_nor_a_link_leaves_a_mount() {
    struct Keeper(Mutex<Option<File>>);
    #[tonic::async_trait]
    impl Inline for Keeper {
        async fn fill(&self, _: &InlineVolume, dir: &Path) -> Result<(), Status> {
            *self.0.lock() = Some(File::open(dir)?);
            Ok(())
        }
    }

    let (node, service) = (node(), InlineService::new(Keeper(Mutex::default())));
    node.sh("mkdir other; ln -s other pod");
    let (target_path, volume_capability) = (node.text("pod"), node.capability());
    let request = NodePublishVolumeRequest { target_path, volume_capability, ..Default::default() };
    service.node_publish_volume(Request::new(request)).await.unwrap();
    assert_eq!(node.mounts(), [Path::new("pod")]);
    unpublish(&node, "pod").await;
    assert_eq!((node.mounts().len(), &*node.sh("ls -A")), (0, "other"));
}

/// Each call gets a new service, as after a restart. The volumes of the other tests count too.
#[tokio::test]
#[ignore = "needs root"]
async fn the_volumes_of_a_node_have_a_limit() {
    let node = node();
    let publish = async |pod, size| {
        publish_with(InlineService::new(Names).node_limit(20 << 20), &node, pod, size, false).await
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
async fn what_a_tmpfs_cannot_be_is_refused() {
    let mut node = node();
    node.set_options("size=1T");
    assert_fails(publish(&node, "pod", 0, false).await, Code::InvalidArgument, "\"size\"");
    node.mount = None;
    assert_fails(publish(&node, "pod", 0, false).await, Code::InvalidArgument, "raw block");
}
