//! Growing a mounted ext4, which root may not do everywhere.

use super::*;

#[tokio::test]
#[ignore = "needs interop/kernels"]
async fn an_ext4_grows_although_its_first_mount_is_read_only() {
    assert_virtual_machine();
    let node = Node::filled("ext4").await;
    node.stage().await.unwrap();
    node.publish("reader", true).await.unwrap();
    node.publish("writer", false).await.unwrap();
    // A new container can list its mounts in any order.
    node.sh("umount staging; truncate --size=500M image; losetup --set-capacity $(readlink disk)");
    node.expand("reader", 500 << 20).await.unwrap();
    assert!(node.size("reader").await.unwrap() > 400 << 20);
}
