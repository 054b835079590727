//! What needs the devices and modules of a usual kernel. `interop/kernels` runs these, one at a time.

mod ext4;
mod nfs;
mod scsi;
mod serial;

use super::*;

/// A node for a test that changes the whole machine.
fn virtual_machine_node(source: fn(&Path) -> Source) -> Node {
    assert_virtual_machine();
    Node::new(source)
}

/// A node whose volume is this device, which has to have this serial number or WWID.
fn node_with_disk(device: &str, serial: &str) -> Node {
    let node = virtual_machine_node(|dir| {
        Disk::at(dir.join("disk")).serial(fs::read_to_string(dir.join("serial")).unwrap()).into()
    });
    symlink(device, node.path("disk")).unwrap();
    fs::write(node.path("serial"), serial).unwrap();
    wait_for("the kernel finds the disk", || node.path("disk").exists());
    node
}

fn sh(script: &str) -> Result<String, Status> {
    assert_virtual_machine();
    csi_node::run(Command::new("sh").args(["-ec", script]))
}

fn assert_virtual_machine() {
    let options = fs::read_to_string("/proc/cmdline").unwrap();
    assert!(
        options.split_whitespace().any(|option| option == "csi.virtual-machine"),
        "this test overwrites disks and stops the network; run it with interop/kernels"
    );
}

/// Tries a call up to three times, as the kubelet does after a failure.
async fn retry(call: impl AsyncFn() -> Result<(), Status>) {
    if call().await.is_err() && call().await.is_err() {
        call().await.unwrap();
    }
}

fn write_synced(file: &Path) {
    fs::write(file, test_data()).unwrap();
    File::open(file).unwrap().sync_all().unwrap();
}
