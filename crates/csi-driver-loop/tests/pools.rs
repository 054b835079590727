//! Tests nodes with several pools: missing and copied disks, the operator's commands, and the
//! metrics.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::Stdio;

use super::*;

/// A running driver that serves metrics, and whose pools are in the test's temporary directory.
struct MultiPoolNode {
    node: TestNode,
    metrics_port: ReservedPort,
}

impl MultiPoolNode {
    /// Runs a shell script in the temporary directory, and then starts a driver with the given
    /// pools. Each pool has the form `NAME=DIR`, with a path relative to the temporary directory.
    async fn start(script: &str, pools: &[&str]) -> Self {
        Self::start_on(TestNode::start().await, script, pools).await
    }

    /// Starts a driver like [`start`](Self::start), with a new filesystem at the directory `a`.
    async fn with_disk(fs_type: &str, script: &str, pools: &[&str]) -> Self {
        let node = TestNode::start().await;
        let dir = node.temp_dir.path();
        mount_new_disk(fs_type, "400M", &dir.join("disk"), &dir.join("a")).await;
        Self::start_on(node, script, pools).await
    }

    async fn start_on(node: TestNode, script: &str, pools: &[&str]) -> Self {
        let mut pools_node = Self { node, metrics_port: ReservedPort::new() };
        pools_node.sh(script);
        pools_node.restart(pools).await;
        pools_node
    }

    /// Kills the driver, and starts a new driver with the given pools, each as `NAME=DIR`.
    async fn restart(&mut self, pools: &[&str]) {
        self.node.kill();
        let dir_prefix = format!("={}/", path_str(self.node.temp_dir.path()));
        let pools = pools.iter().map(|pool| format!("--pool={}", pool.replace('=', &dir_prefix)));
        let options = Vec::from_iter(
            pools.chain([format!("--http-endpoint={}", self.metrics_port.address())]),
        );
        self.node.restart_with(&Vec::from_iter(options.iter().map(String::as_str)));
        self.node.wait_until_ready().await;
    }

    /// Runs a shell script in the test's temporary directory, and returns its output.
    fn sh(&self, script: &str) -> String {
        run("sh", &["-ec", &format!("cd {}; {script}", path_str(self.node.temp_dir.path()))])
    }

    /// Runs a subcommand of csi-driver-loop with `--yes` for this driver, and returns its output.
    fn run_subcommand(&self, arguments: &str) -> String {
        let endpoint = format!("--endpoint={}", self.node.endpoint());
        let arguments = Vec::from_iter(arguments.split_whitespace().chain(["--yes", &endpoint]));
        run(env!("CARGO_BIN_EXE_csi-driver-loop"), &arguments)
    }

    /// Runs `confirm-disk`, waits until the driver uses the pool, and returns the command's output.
    fn confirm_disk(&self, pool: &str) -> String {
        let output = self.run_subcommand(&format!("confirm-disk {pool}"));
        self.wait_for_metric(&format!("csi_loop_pool_up{{pool=\"{pool}\"}} 1"));
        output
    }

    fn wait_for_metric(&self, line: &str) {
        wait_for(line, || self.metrics().contains(line));
    }

    /// Creates a raw block volume of 1 MiB in a pool.
    async fn create(&mut self, name: &str, pool: &str) -> Result<Volume, Status> {
        self.node.create(in_pool(pool, create_request(name, MIB, block_capability()))).await
    }

    /// Returns the driver's HTTP response for `/metrics`.
    fn metrics(&self) -> String {
        let mut stream = TcpStream::connect(self.metrics_port.address()).unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        stream.write_all(b"GET /metrics HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n").unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).unwrap();
        response
    }

    /// Returns how many more bytes the volumes of a pool would use if pods filled them completely,
    /// according to the metrics. The Prometheus alerts compare this value with the free space.
    fn unallocated_promised_bytes(&self, pool: &str) -> i64 {
        let metrics = self.metrics();
        let bytes = |name| {
            let start = format!("csi_loop_pool_{name}_bytes{{pool=\"{pool}\"}} ");
            metrics
                .lines()
                .find_map(|line| line.strip_prefix(&start))
                .unwrap()
                .parse::<i64>()
                .unwrap()
        };
        bytes("promised") - bytes("allocated")
    }

    /// Waits until the metrics, Probe and NodeGetStorageHealth all report the given state for the
    /// pool named `fast`. Returns the reported fault message, which is empty for the state `ready`.
    async fn wait_for_fast_state(&mut self, state: &str) -> String {
        let line = format!("csi_loop_pool_state{{pool=\"fast\",state=\"{state}\"}} 1");
        let client = Client::new(self.node.endpoint(), TIMEOUT);
        let start = Instant::now();
        loop {
            let is_shown = self.metrics().contains(&line);
            let (ready, faults) = client.probe_with_faults().await.unwrap();
            let health = self
                .node
                .node_client
                .node_get_storage_health(NodeGetStorageHealthRequest::default());
            let health = health.await.unwrap().into_inner().backend_health;
            let entries = Vec::from_iter(health.into_iter().map(|entry| entry.message));
            assert_eq!(ready, Some(true));
            if is_shown && faults.is_none() == (state == "ready") && entries == faults.as_slice() {
                return faults.unwrap_or_default();
            }
            assert!(start.elapsed() < TIMEOUT * 2, "not {state}: {faults:?}");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    async fn capacity(&mut self, pool: &str) -> i64 {
        let parameters = [("pool".into(), pool.into())].into();
        let request = GetCapacityRequest { parameters, ..Default::default() };
        self.node.controller.get_capacity(request).await.unwrap().into_inner().available_capacity
    }

    /// Asserts that the pool named `fast` accepts no new volumes, while the default pool still
    /// works.
    async fn assert_only_fast_has_stopped(&mut self) {
        assert_eq!(self.capacity("fast").await, 0);
        assert_eq!(status_code(self.create("refused", "fast").await), Code::ResourceExhausted);
        assert!(self.capacity("default").await > 0);
        let volume = self.create("other", "default").await.unwrap();
        for _ in 0..2 {
            self.node.delete(&volume).await.unwrap();
        }
    }

    /// Asserts that deleting a volume fails with UNAVAILABLE and a message that contains `reason`,
    /// and that ListVolumes fails too.
    async fn assert_not_deleted(&mut self, volume: &Volume, reason: &str) {
        let error = self.node.delete(volume).await.unwrap_err();
        assert!(error.code() == Code::Unavailable && error.message().contains(reason), "{error}");
        let list = self.node.controller.list_volumes(ListVolumesRequest::default()).await;
        assert_eq!(status_code(list), Code::Unavailable);
    }
}

/// Adds the StorageClass parameter `pool` to a CreateVolume request.
fn in_pool(pool: &str, mut request: CreateVolumeRequest) -> CreateVolumeRequest {
    request.parameters.insert("pool".into(), pool.into());
    request
}

const TWO_POOLS: [&str; 2] = ["fast=a", "slow=b"];
const CREATE_POOL_DIRS: &str = "mkdir -p a/volumes b/volumes";

#[tokio::test]
async fn volumes_clones_and_restores_are_created_in_the_pool_of_their_storage_class() {
    let mut pools = MultiPoolNode::start("mkdir -p a/volumes b", &TWO_POOLS).await;
    let fast = pools.create("one", "fast").await.unwrap();
    assert_eq!(fast.volume_id, format!("node-1/{}/one", pools.sh("cat a/disk-id").trim()));
    // The retry names another pool, as if the StorageClass was replaced before the first response.
    assert_eq!(pools.create("one", "").await.unwrap(), fast);
    pools.sh("printf text | dd of=a/volumes/one.img conv=notrunc");
    finish_restore(&pools.node.data_dir.with_file_name("a").join("volumes/one.img"));
    let snapshot = pools.node.snapshot(&fast, "monday").await.unwrap();
    for (name, source) in
        [("clone", from_volume(&fast.volume_id)), ("restored", from_snapshot(&snapshot))]
    {
        let copy = CreateVolumeRequest {
            volume_content_source: source,
            ..create_request(name, MIB, block_capability())
        };
        assert_eq!(pools.node.create(copy).await.unwrap().volume_id, format!("node-1/{name}"));
        assert_eq!(pools.sh(&format!("head -c4 data/volumes/{name}.img")), "text");
    }
    assert_eq!(pools.sh("ls a/snapshots"), "monday.img\nmonday.json\n");

    for (pool, reason) in
        [("slow", "not on this node"), ("slwo", "expected one of default, fast, slow")]
    {
        let error = pools.create("two", pool).await.unwrap_err();
        assert!(
            error.code() == Code::ResourceExhausted && error.message().contains(reason),
            "{error}"
        );
        assert_eq!(pools.capacity(pool).await, 0);
    }
    assert_eq!(pools.sh("ls -A b"), "");
    assert!(!pools.metrics().contains("slow"));
}

#[tokio::test]
async fn delete_volume_fails_while_the_pool_is_not_configured_and_succeeds_once_it_is_added_under_a_new_name()
 {
    let mut pools = MultiPoolNode::start(CREATE_POOL_DIRS, &TWO_POOLS).await;
    let named = pools.create("named", "fast").await.unwrap();
    let plain = pools.create("plain", "").await.unwrap();

    pools.restart(&["fast=b"]).await;
    pools.assert_not_deleted(&named, "the disk that pool fast had in").await;
    let disk = pools.sh("cat a/disk-id");
    assert!(pools.metrics().contains(&format!("csi_loop_pool_up{{pool=\"{}\"}} 0", disk.trim())));

    pools.node.data_dir = pools.node.temp_dir.path().join("new");
    pools.restart(&[]).await;
    pools.assert_not_deleted(&plain, "the disk that pool default had in").await;

    // The driver also recognizes the disks without their `disk-id` files.
    pools.sh("rm a/disk-id data/disk-id");
    pools.restart(&["renamed=a", "former=data"]).await;
    for volume in [&named, &plain, &named, &plain] {
        pools.node.delete(volume).await.unwrap();
    }
    assert_eq!(pools.sh("find . -name '*.img'"), "");
}

#[tokio::test]
async fn repeating_delete_volume_does_not_delete_a_newer_volume_with_the_same_name_in_another_pool()
{
    let mut pools = MultiPoolNode::start(CREATE_POOL_DIRS, &TWO_POOLS).await;
    let old = pools.create("one", "fast").await.unwrap();
    pools.node.delete(&old).await.unwrap();
    pools.create("one", "slow").await.unwrap();
    pools.node.delete(&old).await.unwrap();
    pools.node.delete(&Volume { volume_id: "node-1/one".into(), ..old }).await.unwrap();
    assert_eq!(pools.sh("find . -name '*.img'"), "./b/volumes/one.img\n");
}

#[tokio::test]
async fn delete_volume_removes_the_files_of_a_volume_even_if_they_were_moved_to_another_pool() {
    let mut pools = MultiPoolNode::start(CREATE_POOL_DIRS, &TWO_POOLS).await;
    let volume = pools.create("one", "fast").await.unwrap();
    pools.sh("mv a/volumes/* b/volumes");
    pools.node.delete(&volume).await.unwrap();
    assert_eq!(pools.sh("find . -name '*.img'"), "");
}

#[tokio::test]
async fn after_the_pool_directory_is_removed_delete_volume_fails_until_the_forget_disk_command_is_run()
 {
    let mut pools = MultiPoolNode::start(CREATE_POOL_DIRS, &TWO_POOLS).await;
    let volume = pools.create("one", "").await.unwrap();
    pools.node.kill();
    let disk = pools.sh("cat data/disk-id; rm -r data");
    pools.restart(&TWO_POOLS).await;
    pools.assert_not_deleted(&volume, &format!("forget-disk {}", disk.trim())).await;
    pools.run_subcommand(&format!("forget-disk {disk}"));
    pools.node.delete(&volume).await.unwrap();
}

#[tokio::test]
async fn calls_for_a_manually_removed_image_fail_until_delete_volume_or_the_confirm_disk_command_is_run()
 {
    let mut pools = MultiPoolNode::start("true", &[]).await;
    let volumes = [pools.create("one", "").await.unwrap(), pools.create("two", "").await.unwrap()];
    pools.sh("rm data/volumes/*");
    for _ in 0..2 {
        let error = pools.node.snapshot(&volumes[0], "monday").await.unwrap_err();
        assert!(error.message().contains("one.img is missing; restore"), "{error}");
        let error = pools.create("two", "").await.unwrap_err();
        assert!(error.message().contains("two.img is missing"), "{error}");
        pools.restart(&[]).await;
    }
    pools.node.delete(&volumes[0]).await.unwrap();
    assert!(pools.confirm_disk("default").contains(".\n  volumes/two is missing\nV"));
    for volume in &volumes {
        assert_eq!(status_code(pools.node.snapshot(volume, "monday").await), Code::NotFound);
    }
}

#[tokio::test]
async fn create_snapshot_fails_if_the_source_image_file_is_truncated_or_another_process_is_writing_it()
 {
    // A metadata file may lack the size.
    for change in ["true", r#"echo '{"fs": null}' >data/volumes/one.json"#] {
        let mut pools = MultiPoolNode::start("true", &[]).await;
        let volume = pools.create("one", "").await.unwrap();
        pools.sh(change);
        // If this process wrote the image, a child that another test forks could keep it open.
        let image = pools.node.image(&volume);
        let mut restore = command("sh");
        restore.args(["-c", "exec >$0; printf start; read line"]).arg(&image);
        let mut restore = restore.stdin(Stdio::piped()).spawn().unwrap();
        wait_for("the restore has begun", || fs::read(&image).unwrap() == b"start");
        let error = pools.node.snapshot(&volume, "monday").await.unwrap_err();
        assert!(error.message().contains("another process is writing"), "{error}");
        restore.kill().and_then(|()| restore.wait()).unwrap();
        pools.restart(&[]).await;
        pools.confirm_disk("default");
        let error = pools.node.snapshot(&volume, "monday").await.unwrap_err();
        assert!(error.message().contains("is incomplete"), "{error}");
        assert_eq!(pools.sh("cat data/volumes/one.img"), "start");
        pools.sh(error.message().split('`').nth(1).unwrap());
        finish_restore(&pools.node.image(&volume));
        pools.node.snapshot(&volume, "monday").await.unwrap();
    }
}

#[tokio::test]
async fn a_driver_without_volumes_creates_only_its_records_next_to_its_csi_socket() {
    let empty = temp_dir();
    let node = TestNode::start_in(temp_dir(), empty.path().to_owned()).await;
    node.assert_conforms().await;
    assert_eq!(run("ls", &["-A", &node.path("")]), "csi.log\ncsi.sock\ndisks\n");
}

#[tokio::test]
async fn delete_volume_returns_unavailable_instead_of_success_after_the_pool_directory_is_renamed()
{
    let mut pools = MultiPoolNode::start(CREATE_POOL_DIRS, &TWO_POOLS).await;
    let volume = pools.create("one", "").await.unwrap();
    pools.sh("mv data moved");
    pools.assert_not_deleted(&volume, "were moved").await;
    pools.restart(&TWO_POOLS).await;
    pools.assert_not_deleted(&volume, "were moved").await;
    pools.sh("ln -sT moved data");
    pools.node.delete(&volume).await.unwrap();
    assert_eq!(pools.sh("find . -name '*.img'"), "");
}

#[tokio::test]
async fn volumes_can_be_created_and_deleted_in_a_pool_that_contains_an_unreadable_image_file() {
    let mut pools =
        MultiPoolNode::start("mkdir -p a/volumes; ln -s bad.img a/volumes/bad.img", &["fast=a"])
            .await;
    let volume = pools.create("one", "fast").await.unwrap();
    pools.node.delete(&volume).await.unwrap();
}

#[tokio::test]
#[ignore = "needs root"]
async fn disk_space_reserved_for_an_unusable_pool_is_not_offered_to_another_pool_on_the_same_disk()
{
    let script = "mkdir -p a/x/volumes a/y/volumes";
    let mut pools = MultiPoolNode::with_disk("xfs", script, &["fast=a/x", "slow=a/y"]).await;
    let volume = pools
        .node
        .create(in_pool("fast", create_request("one", 64 * MIB, block_capability())))
        .await
        .unwrap();
    pools.sh("dd if=/dev/urandom of=a/x/volumes/one.img bs=1M count=64 conv=notrunc,fsync");
    finish_restore(Path::new(&pools.node.path("a/x/volumes/one.img")));
    pools.node.snapshot(&volume, "monday").await.unwrap();
    let before = pools.capacity("slow").await;
    pools.sh("rm a/x/generation");
    pools.wait_for_fast_state("stale").await;
    assert!((pools.capacity("slow").await - before).abs() < 8 * MIB);
}

#[tokio::test]
#[ignore = "needs root"]
async fn node_unstage_does_not_detach_a_loop_device_that_is_attached_to_a_backup_of_the_image_file()
{
    let mut pools = MultiPoolNode::start(CREATE_POOL_DIRS, &TWO_POOLS).await;
    let name = format!("pvc-{:036}", fastrand::u64(..));
    let volume = pools.create(&name, "fast").await.unwrap();
    pools.node.stage(&volume, block_capability()).await.unwrap();
    pools.sh("cp a/volumes/*.img .");
    attach_loop_device(&pools.node.temp_dir.path().join(format!("{name}.img"))).await;
    pools.restart(&TWO_POOLS).await;
    pools.wait_for_fast_state("ready").await;
    pools.node.unstage(&volume).await.unwrap();
    assert_eq!(pools.node.devices().len(), 1);
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_disk_is_reported_as_unmounted_even_if_its_mount_point_contains_an_old_copy_of_its_files()
{
    let mut pools = MultiPoolNode::start("mkdir a; mount -t tmpfs tmpfs a", &["fast=a"]).await;
    pools.create("old", "fast").await.unwrap();
    pools.sh("cp -a a copy");
    let new = pools.create("new", "fast").await.unwrap();
    pools.node.kill();
    pools.sh("umount --lazy a; cp -a copy/. a");
    pools.restart(&["fast=a"]).await;
    pools.assert_not_deleted(&new, "is not mounted").await;
}

#[tokio::test]
#[ignore = "needs root"]
async fn the_promised_bytes_metric_includes_blocks_that_a_volume_shares_with_a_snapshot() {
    let mut pools = MultiPoolNode::with_disk("xfs", "true", &["fast=a"]).await;
    let mut thin = in_pool("fast", create_request("thin", 8 * MIB, block_capability()));
    thin.parameters.insert("thin".into(), "true".into());
    let volume = pools.node.create(thin).await.unwrap();
    pools.sh("dd if=/dev/urandom of=a/volumes/thin.img bs=1M count=8 conv=notrunc,fsync");
    finish_restore(Path::new(&pools.node.path("a/volumes/thin.img")));
    pools.node.snapshot(&volume, "monday").await.unwrap();
    pools.restart(&["fast=a"]).await;
    assert_eq!(pools.unallocated_promised_bytes("fast"), 8 * MIB);
}

#[tokio::test]
async fn a_second_disk_with_a_duplicate_disk_id_is_not_used_until_the_confirm_disk_command_is_run()
{
    let mut pools = MultiPoolNode::start("mkdir -p a/volumes", &TWO_POOLS).await;
    pools.sh("cp -a a copy; mv copy b");
    // This call makes the driver check its disks now.
    assert_eq!(pools.capacity("slow").await, 0);
    pools.wait_for_metric(r#"csi_loop_pool_state{pool="slow",state="failed"} 1"#);
    for _ in 0..2 {
        let error = pools.create("two", "slow").await.unwrap_err();
        assert!(error.message().contains("confirm-disk slow"), "{error}");
        assert!(pools.capacity("fast").await > 0);
        pools.restart(&TWO_POOLS).await;
    }
    pools.confirm_disk("slow");
    pools.create("two", "slow").await.unwrap();
    pools.create("one", "fast").await.unwrap();
    assert_ne!(pools.sh("cat a/disk-id"), pools.sh("cat b/disk-id"));
}

#[tokio::test]
async fn delete_volume_fails_when_the_image_is_on_a_disk_that_the_driver_rejects_for_a_duplicate_disk_id()
 {
    let mut pools = MultiPoolNode::start("mkdir -p a/volumes b", &["fast=a"]).await;
    let volume = pools.create("one", "fast").await.unwrap();
    pools.sh("cp -a a/. b; rm a/volumes/*");
    pools.restart(&TWO_POOLS).await;
    pools.assert_not_deleted(&volume, "has the same disk-id").await;
    pools.restart(&["fast=b"]).await;
    pools.node.delete(&volume).await.unwrap();
    assert_eq!(pools.sh("find . -name '*.img'"), "");
}

#[tokio::test]
#[ignore = "needs root"]
async fn no_volume_is_created_in_the_mount_point_of_an_unmounted_disk() {
    let mut pools =
        MultiPoolNode::start("mkdir -p a/volumes; mount -t tmpfs tmpfs a", &["fast=a"]).await;
    pools.sh("umount --lazy a");
    pools.create("one", "fast").await.unwrap_err();
    pools.wait_for_fast_state("missing").await;
    pools.restart(&["fast=a"]).await;
    pools.wait_for_fast_state("missing").await;
    assert_eq!(pools.sh("find a"), "a\na/volumes\n");
}

/// Writes the file `place-of-volumes` for the disk that the default pool has now.
fn write_place_file(pools: &MultiPoolNode) {
    let record: serde_json::Value =
        serde_json::from_str(&pools.sh("cat disks/$(cat data/disk-id)")).unwrap();
    let lines = ["dir", "place"].map(|field| record[field].as_str().unwrap());
    fs::write(pools.node.path("place-of-volumes"), lines.join("\n")).unwrap();
}

#[tokio::test]
async fn place_of_volumes_is_removed_if_its_disk_has_a_record_and_is_never_written() {
    let mut pools = MultiPoolNode::start(CREATE_POOL_DIRS, &TWO_POOLS).await;
    pools.create("one", "").await.unwrap();
    pools.node.kill();
    write_place_file(&pools);
    // The pool stays closed, so the driver saves no record.
    pools.sh("mv data away");
    pools.restart(&TWO_POOLS).await;
    pools.sh("test ! -e place-of-volumes; mv away data");
    pools.wait_for_metric(r#"up{pool="default"} 1"#);
    pools.create("two", "").await.unwrap();
    pools.sh("test ! -e place-of-volumes");
}

#[tokio::test]
async fn place_of_volumes_stays_until_its_record_is_saved() {
    let mut pools = MultiPoolNode::start("mkdir -p a/volumes", &["fast=a"]).await;
    pools.node.kill();
    // A file in place of the directory `disks` makes every save fail.
    pools.sh(r"rm -r data/* disks; touch disks; printf '%s\n/' $PWD/data >place-of-volumes");
    pools.restart(&["fast=a"]).await;
    pools.node.kill();
    pools.sh("rm disks; test -e place-of-volumes");
    pools.restart(&["fast=a"]).await;
    pools.sh("test -e disks/_default; test ! -e place-of-volumes");
}

#[tokio::test]
async fn create_volume_works_after_a_crash_even_if_an_outdated_state_file_says_that_an_empty_pool_has_volumes()
 {
    let mut pools = MultiPoolNode::start(CREATE_POOL_DIRS, &TWO_POOLS).await;
    pools.node.kill();
    write_place_file(&pools);
    pools.restart(&TWO_POOLS).await;
    pools.create("one", "").await.unwrap();
}

#[tokio::test]
async fn delete_volume_returns_unavailable_if_the_disk_that_place_of_volumes_names_is_missing() {
    let mut pools = MultiPoolNode::start("mkdir -p a/volumes", &["fast=a"]).await;
    pools.node.kill();
    pools.sh(r"rm -r data/*; printf '%s\n/' $PWD/data >place-of-volumes");
    pools.restart(&["fast=a"]).await;
    let old = Volume { volume_id: "node-1/old".into(), ..Default::default() };
    pools.assert_not_deleted(&old, "forget-disk _default` to continue without").await;
    pools.create("new", "fast").await.unwrap();
    assert_eq!(pools.sh("ls -A data"), "");
    pools.sh("rm disks/_default");
    wait_for("the pool starts empty", || pools.metrics().contains(r#"up{pool="default"} 1"#));
}

#[tokio::test]
#[ignore = "needs root"]
async fn other_pools_keep_working_when_the_disk_of_one_pool_is_full_or_read_only_or_unmounted() {
    // The mount at `disk` keeps the files while the mount at `a` is gone.
    let disk = "mkdir a disk; mount -t tmpfs -o size=64M tmpfs disk; mount --bind disk a";
    let mut pools = MultiPoolNode::start(disk, &["fast=a"]).await;
    let volume = pools.create("one", "fast").await.unwrap();
    for (fault, state, repair) in [
        ("! cat /dev/zero >a/other", "full", "rm a/other"),
        ("mount -o remount,bind,ro a", "read_only", "mount -o remount,bind,rw a"),
        ("umount --lazy a", "missing", r#"[ -z "$(ls -A a)" ]; mount --bind disk a"#),
    ] {
        pools.sh(fault);
        if state == "missing" {
            // The deletion also fails before the next poll has noticed the unmount.
            assert_eq!(status_code(pools.node.delete(&volume).await), Code::Unavailable);
            pools.restart(&["fast=a"]).await;
        }
        assert!(pools.wait_for_fast_state(state).await.starts_with("pool fast: "));
        pools.assert_only_fast_has_stopped().await;
        pools.sh(repair);
        pools.wait_for_fast_state("ready").await;
    }
    pools.node.delete(&volume).await.unwrap();
}

#[tokio::test]
#[ignore = "needs root"]
async fn volumes_can_be_unstaged_after_their_disk_is_unmounted() {
    let mut pools = MultiPoolNode::with_disk("xfs", "true", &["fast=a"]).await;
    let mut volumes = Vec::new();
    let uid = format!("pvc-{:035}", fastrand::u64(..));
    for (name, capability) in
        [(format!("{uid}a"), block_capability()), (format!("{uid}b"), mount_capability(""))]
    {
        let request = in_pool("fast", create_request(&name, 16 * MIB, capability.clone()));
        let volume = pools.node.create(request).await.unwrap();
        pools.node.stage(&volume, capability).await.unwrap();
        volumes.push(volume);
    }
    pools.sh("umount --lazy a");
    pools.restart(&["fast=a"]).await;
    let reason = pools.wait_for_fast_state("missing").await;
    for volume in &volumes {
        let volume_id = volume.volume_id.clone();
        let request = NodeGetVolumeHealthRequest { volume_id, ..Default::default() };
        let health =
            pools.node.node_client.node_get_volume_health(request).await.unwrap().into_inner();
        assert_eq!(health.volume_health.unwrap().health_statuses[0].message, reason);
        pools.node.unstage(volume).await.unwrap();
    }
    let attached = || run("losetup", &["--list", "--output=BACK-FILE"]);
    wait_for("the devices are free", || !attached().contains(&uid));
}

#[tokio::test]
#[ignore = "needs root and bindfs"]
async fn other_pools_and_the_metrics_endpoint_keep_working_when_the_disk_of_one_pool_hangs() {
    let mut pools = MultiPoolNode::start("mkdir a disk", &[]).await;
    let mut bindfs = command("bindfs");
    let mut server =
        bindfs.args(["-f", &pools.node.path("disk"), &pools.node.path("a")]).spawn().unwrap();
    wait_for("it is mounted", || !pools.node.mounts().is_empty());
    pools.restart(&["fast=a"]).await;
    pools.sh(&format!("kill -STOP {}", server.id()));
    let test = tokio::spawn(async move {
        // The default pool also works before the driver has noticed that the other disk hangs.
        pools.create("early", "default").await.unwrap();
        assert!(pools.wait_for_fast_state("hanging").await.ends_with("does not respond"));
        pools.assert_only_fast_has_stopped().await;
        pools
    });
    let result = tokio::time::timeout(TIMEOUT * 4, test).await;
    run("kill", &["-CONT", &server.id().to_string()]);
    let mut pools = result.unwrap().unwrap();
    pools.wait_for_fast_state("ready").await;
    server.kill().unwrap();
    server.wait().unwrap();
    pools.wait_for_fast_state("failed").await;
}

#[tokio::test]
async fn metrics_and_the_list_command_show_each_volume_with_its_pvc() {
    let mut pools = MultiPoolNode::start(CREATE_POOL_DIRS, &TWO_POOLS).await;
    let mut thin = in_pool("slow", create_request("a\"b", 64 * MIB, block_capability()));
    let pvc_parameters =
        [("csi.storage.k8s.io/pvc/namespace", "shop"), ("csi.storage.k8s.io/pvc/name", "data")];
    thin.parameters.extend(
        [("thin", "true")]
            .iter()
            .chain(&pvc_parameters)
            .map(|&(key, value)| (key.into(), value.into())),
    );
    let id = pools.node.create(thin).await.unwrap().volume_id;
    let labels = r#"pool="slow",persistentvolume="a\"b",claim_namespace="shop",persistentvolumeclaim="data""#;
    for line in [
        format!("csi_loop_volume_size_bytes{{{labels}}} {}\n", 64 * MIB),
        format!("csi_loop_volume_allocated_bytes{{{labels}}} 0\n"),
        "csi_loop_pool_volumes{pool=\"fast\"} 0\n".into(),
        format!("csi_plugin_ready {}\n", u8::from(has_loop_devices())),
    ] {
        pools.wait_for_metric(&line);
    }

    assert_eq!(pools.unallocated_promised_bytes("slow"), 64 * MIB);

    let mut list = command(env!("CARGO_BIN_EXE_csi-driver-loop"));
    list.args(["list", "--endpoint", &pools.node.endpoint().to_string()]);
    let output = list.args(["--kubeconfig", &pools.node.path("none")]).output().unwrap();
    let table = String::from_utf8_lossy(&output.stdout);
    let errors = String::from_utf8_lossy(&output.stderr);
    let row = Vec::from_iter(table.lines().nth(1).unwrap().split_whitespace());
    // If the cluster cannot be read, no image is shown as "unknown".
    assert_eq!(row, [&*id, "slow", "volume", "64Mi", "0", "no", "shop/data", "?"]);
    assert!(
        output.status.code() == Some(1) && errors.contains("cannot query the cluster"),
        "{errors}"
    );
}

#[tokio::test]
async fn the_list_command_marks_only_an_image_that_is_shorter_than_its_metadata_says() {
    let mut pools = MultiPoolNode::start(CREATE_POOL_DIRS, &TWO_POOLS).await;
    for name in ["complete", "cut-off", "expanded", "old-format"] {
        pools.create(name, "fast").await.unwrap();
    }
    pools.sh(r#"cd a/volumes; truncate --size=4096 cut-off.img old-format.img
        truncate --size=+1M expanded.img; echo '{"fs": null}' >old-format.json"#);

    let mut list = command(env!("CARGO_BIN_EXE_csi-driver-loop"));
    list.args(["list", "--output=json", "--endpoint", &pools.node.endpoint().to_string()]);
    let output = list.args(["--kubeconfig", &pools.node.path("none")]).output().unwrap();
    let listing: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    let images = listing["images"].as_array().unwrap();
    assert!(images.iter().all(|image| image["damaged"] == false), "{listing}");
    let truncated = Vec::from_iter(images.iter().map(|image| image["truncated"] == true));
    assert_eq!(truncated, [false, true, false, false], "{listing}");
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_thick_volume_reserves_its_size_again_only_if_overwriting_it_needs_new_blocks() {
    const SIZE: i64 = 64 * MIB;
    // This metadata does not say which images may share blocks.
    let unknown_family = r#"echo '{"fs": null, "shares_blocks": true}' >a/volumes/one.json"#;
    for (fs_type, change, expected) in [
        ("ext4", unknown_family, 1),
        ("xfs", unknown_family, 2),
        ("btrfs", "true", 1),
        ("btrfs", "chattr -C a/volumes", 2),
    ] {
        let mut pools = MultiPoolNode::with_disk(fs_type, "true", &["fast=a"]).await;
        let before = pools.capacity("fast").await;
        let request = in_pool("fast", create_request("one", SIZE, block_capability()));
        pools.node.create(request).await.unwrap();
        pools.sh(change);
        pools.restart(&["fast=a"]).await;
        let taken = before - pools.capacity("fast").await;
        assert!((taken - expected * SIZE).abs() < SIZE / 4, "{fs_type}, {change}: {taken}");
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_thin_volume_can_be_as_large_as_a_file_on_ext4_but_not_larger() {
    // tmpfs itself accepts larger files.
    let mut pools = MultiPoolNode::start("mkdir a; mount -t tmpfs tmpfs a", &["fast=a"]).await;
    let maximum = (16 << 40) - 4096;
    for (size, expected) in [(maximum + 4096, Code::OutOfRange), (maximum, Code::Ok)] {
        let mut request = in_pool("fast", create_request("one", size, block_capability()));
        request.parameters.insert("thin".into(), "true".into());
        assert_eq!(status_code(pools.node.create(request).await), expected);
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_read_only_disk_without_an_id_gets_an_id_when_it_becomes_writable() {
    for create_id_file in ["true", "touch a/disk-id"] {
        let script = format!(
            "mkdir a; mount -t tmpfs tmpfs a; mkdir a/volumes a/snapshots; {create_id_file}; \
             mount -o remount,bind,ro a"
        );
        let mut pools = MultiPoolNode::start(&script, &["fast=a"]).await;
        assert!(pools.metrics().contains(r#"{pool="fast",state="read_only"} 1"#));
        pools.sh("mount -o remount,bind,rw a");
        let volume = pools.create("one", "fast").await.unwrap();
        assert_eq!(volume.volume_id, format!("node-1/{}/one", pools.sh("cat a/disk-id").trim()));
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_pool_fails_if_its_disk_refuses_writes_although_it_is_not_read_only() {
    let mut pools = MultiPoolNode::with_disk("ext4", "true", &["fast=a"]).await;
    pools.sh("chattr +i a/disk-id");
    pools.restart(&["fast=a"]).await;
    let error = pools.create("one", "fast").await.unwrap_err();
    assert!(error.message().contains("disk-id: Operation not permitted"), "{error}");
}

#[tokio::test]
async fn a_pool_keeps_its_id_if_the_disk_id_file_is_removed_while_the_driver_runs() {
    let mut pools = MultiPoolNode::start("mkdir -p a/volumes", &TWO_POOLS).await;
    let disk = pools.sh("cat a/disk-id; rm a/disk-id");
    // The metric changes at the end of a check, so the second check begins after the removal.
    for count in 1..=3 {
        let volume = pools.create(&format!("pvc-{count}"), "fast").await.unwrap();
        assert_eq!(volume.volume_id, format!("node-1/{}/pvc-{count}", disk.trim()));
        // A call for an absent pool makes the driver check all disks now.
        pools.capacity("slow").await;
        pools.wait_for_metric(&format!("csi_loop_pool_volumes{{pool=\"fast\"}} {count}"));
    }
}
