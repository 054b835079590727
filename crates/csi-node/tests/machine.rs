//! Tests that need the devices and modules of a standard kernel. `interop/kernels` runs them in a
//! virtual machine, one at a time.

mod ext4;
mod full_storage;
mod nfs;
mod scsi;
mod serial;

use super::*;

/// Creates a node for a test that changes the whole machine. Panics outside the virtual machine.
fn virtual_machine_node(source: fn(&Path) -> Source) -> Node {
    assert_virtual_machine();
    Node::new(source)
}

/// Creates a node whose volume is the block device at `device`. The driver expects `serial` as its
/// serial number or WWID.
fn node_with_disk(device: &str, serial: &str) -> Node {
    let node = virtual_machine_node(|dir| {
        Disk::at(dir.join("disk")).serial(fs::read_to_string(dir.join("serial")).unwrap()).into()
    });
    symlink(device, node.path("disk")).unwrap();
    fs::write(node.path("serial"), serial).unwrap();
    wait_for("the kernel finds the disk", || node.path("disk").exists());
    node
}

/// Runs a shell script, and returns its output. Panics outside the virtual machine.
fn sh(script: &str) -> Result<String, Status> {
    assert_virtual_machine();
    csi_node::run(Command::new("sh").args(["-ec", script]))
}

/// Panics unless the test runs in the virtual machine of `interop/kernels`.
fn assert_virtual_machine() {
    let options = fs::read_to_string("/proc/cmdline").unwrap();
    assert!(
        options.split_whitespace().any(|option| option == "csi.virtual-machine"),
        "this test overwrites disks and stops the network; run it with interop/kernels"
    );
}

/// Tries a call up to three times, as the kubelet retries after a failure. Panics if all attempts
/// fail.
async fn retry(call: impl AsyncFn() -> Result<(), Status>) {
    if call().await.is_err() && call().await.is_err() {
        call().await.unwrap();
    }
}

/// Writes the test data to `file`, and waits until the data is stored.
fn write_synced(file: &Path) {
    fs::write(file, test_data()).unwrap();
    File::open(file).unwrap().sync_all().unwrap();
}
