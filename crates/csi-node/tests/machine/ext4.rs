//! Tests the online resize of ext4. It needs CAP_SYS_RESOURCE, which root lacks in some containers.

use super::*;

#[tokio::test]
#[ignore = "needs interop/kernels"]
async fn node_expand_grows_ext4_even_if_the_first_of_its_two_mounts_is_read_only() {
    assert_virtual_machine();
    let node = Node::with_filled_disk("ext4").await;
    node.stage().await.unwrap();
    node.publish("reader", true).await.unwrap();
    node.publish("writer", false).await.unwrap();
    // A new container can list its mounts in any order.
    node.sh("umount staging; truncate --size=500M image; losetup --set-capacity $(readlink disk)");
    node.expand("reader", 500 << 20).await.unwrap();
    assert!(node.total_bytes("reader").await.unwrap() > 400 << 20);
}
