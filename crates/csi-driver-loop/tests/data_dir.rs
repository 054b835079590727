//! Tests how the driver starts on a data directory that has old or damaged files, or that another
//! driver is using.

use std::io::{Read, Write};
use std::net::TcpStream;

use super::*;

/// Starts a driver on a data directory with the volumes and snapshots of `format-1.tar.gz`, which
/// `stored/README.md` describes.
async fn start_with_format_1() -> TestNode {
    let temp_dir = temp_dir();
    let data_dir = temp_dir.path().join("data");
    fs::create_dir(&data_dir).unwrap();
    let archive = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/format-1.tar.gz");
    run("tar", &["--extract", "--gzip", "--file", archive, "--directory", path_str(&data_dir)]);
    TestNode::start_in(temp_dir, data_dir).await
}

async fn list_volume_ids(node: &mut TestNode) -> Vec<String> {
    let list = node.controller.list_volumes(ListVolumesRequest::default()).await.unwrap();
    list.into_inner().entries.into_iter().map(|entry| entry.volume.unwrap().volume_id).collect()
}

#[tokio::test]
async fn the_driver_lists_the_volumes_and_snapshots_of_format_1() {
    let mut node = start_with_format_1().await;
    let all = ["ext4", "raw", "restored", "thin", "xfs"].map(|name| format!("node-1/{name}"));
    assert_eq!(list_volume_ids(&mut node).await, all);
    let snapshots = node.controller.list_snapshots(ListSnapshotsRequest::default()).await.unwrap();
    let snapshots = snapshots.into_inner().entries.into_iter().map(|entry| entry.snapshot.unwrap());
    let snapshots: Vec<_> = snapshots
        .map(|snapshot| (snapshot.snapshot_id, snapshot.source_volume_id, snapshot.size_bytes))
        .collect();
    let expected = [("ext4", 16 * MIB), ("raw", 1_503_232)];
    let expected = expected
        .map(|(name, size)| (format!("node-1/snapshot-{name}"), format!("node-1/{name}"), size));
    assert_eq!(snapshots, expected);
}

#[tokio::test]
#[ignore = "needs root"]
async fn volumes_of_format_1_can_be_staged_and_still_have_their_data() {
    let mut node = start_with_format_1().await;
    for (name, size, text) in [
        ("ext4", 16 * MIB, "ext4\n"),
        ("thin", 20_000_001, "thin\n"),
        ("xfs", 300 * MIB, "xfs\n"),
        ("restored", 24 * MIB, "ext4\n"),
    ] {
        let source = (name == "restored").then(|| "node-1/snapshot-ext4".to_owned());
        let snapshot = source.map(|snapshot_id| Snapshot { snapshot_id, ..Default::default() });
        let volume_content_source = snapshot.as_ref().and_then(from_snapshot);
        // Kubernetes may repeat the call that has created the volume.
        let request = CreateVolumeRequest {
            volume_content_source,
            ..create_request(name, size, mount_capability(""))
        };
        let volume = node.create(request).await.unwrap();
        node.stage(&volume, mount_capability("")).await.unwrap();
        let file = format!("{}/folder/file", node.staging_path(&volume));
        assert_eq!(fs::read_to_string(file).unwrap(), text);
        node.unstage(&volume).await.unwrap();
    }
    let volume = node.create(create_request("raw", 1_500_001, block_capability())).await.unwrap();
    node.stage(&volume, block_capability()).await.unwrap();
    let device = node.devices().remove(0);
    assert!(fs::read(&device).unwrap().starts_with(b"raw\n"));
    // The device ends with a whole sector, and is as large as reported.
    assert_eq!(
        run("blockdev", &["--getsize64", &device]).trim(),
        volume.capacity_bytes.to_string()
    );
    assert!(volume.capacity_bytes >= 1_500_001);
    node.unstage(&volume).await.unwrap();
}

#[tokio::test]
async fn startup_removes_the_temporary_files_of_interrupted_csi_calls_and_keeps_all_other_files() {
    let mut node = TestNode::start().await;
    for name in ["whole", "no-json", "no-img", "empty-json", "finished"] {
        node.create(create_request(name, MIB, block_capability())).await.unwrap();
    }
    node.kill();
    let file = |name: &str| node.data_dir.join("volumes").join(name);
    fs::remove_file(file("no-json.json")).unwrap();
    fs::remove_file(file("no-img.img")).unwrap();
    fs::write(file("empty-json.json"), "").unwrap();
    // Interrupted calls leave these temporary files.
    fs::rename(file("finished.json"), file(".finished.json.new")).unwrap();
    fs::write(file(".unfinished.img.new"), "part").unwrap();
    fs::write(file(".unfinished.json.new"), "{}").unwrap();
    fs::write(file("deleted.json"), "{\"fs\": null}").unwrap();
    fs::write(file(".deleted.img.deleted"), "old").unwrap();
    let unrelated_files = ["whole.img.bak", ".hidden", "notes.txt", "other.new"];
    for name in unrelated_files {
        fs::write(file(name), "mine").unwrap();
    }
    node.restart();
    node.wait_until_ready().await;

    let mut expected = vec![
        "empty-json.img",
        "empty-json.json",
        "finished.img",
        "finished.json",
        "no-img.json",
        "no-json.img",
        "whole.img",
        "whole.json",
    ];
    expected.extend(unrelated_files);
    expected.sort_unstable();
    let mut files = node.files();
    files.sort();
    assert_eq!(files, expected);
    assert_eq!(list_volume_ids(&mut node).await, ["node-1/finished", "node-1/whole"]);
    let log = node.log();
    for name in ["no-json.json", "no-img.img", "empty-json.json", "notes.txt"] {
        assert!(log.contains(name), "{name}: {log}");
    }

    // Creating the volume again would overwrite the data in its image file.
    let error = node.create(create_request("no-json", MIB, block_capability())).await.unwrap_err();
    assert!(error.message().contains("no-json.json is missing"), "{error}");
    for name in ["no-json", "no-img", "empty-json"] {
        let volume = Volume { volume_id: format!("node-1/{name}"), ..Default::default() };
        node.delete(&volume).await.unwrap();
    }
    assert_eq!(node.files().len(), expected.len() - 4);
    // This minimal metadata file is enough to repair a volume by hand.
    fs::write(node.data_dir.join("volumes/whole.json"), "{\"fs\": null}\n").unwrap();
    assert_eq!(list_volume_ids(&mut node).await, ["node-1/finished", "node-1/whole"]);
}

#[tokio::test]
async fn a_second_driver_with_the_same_data_directory_is_live_but_not_ready_until_the_first_driver_exits()
 {
    let mut first = TestNode::start().await;
    let reserved_port = ReservedPort::new();
    let port = reserved_port.address();
    let temp_dir = temp_dir();
    let second = TestNode::spawn(temp_dir, first.data_dir.clone(), &["--http-endpoint", &port]);
    let client = Client::new(second.endpoint(), TIMEOUT);
    let start = Instant::now();
    while !matches!(client.probe().await, Ok(Some(false))) {
        assert!(start.elapsed() < TIMEOUT, "Probe does not answer ready=false");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    let mut stream = TcpStream::connect(&port).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    stream.write_all(b"GET /livez HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n").unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    assert!(response.starts_with("HTTP/1.1 200 "), "{response}");
    let log = second.log();
    assert!(log.contains(path_str(&first.data_dir)), "{log}");

    first.kill();
    second.wait_until_ready().await;
}

#[tokio::test]
async fn a_second_driver_serves_http_while_it_waits_and_takes_over_the_csi_socket_when_the_first_driver_exits()
 {
    let mut first = TestNode::start().await;
    let reserved_port = ReservedPort::new();
    let port = reserved_port.address();
    let second = spawn_driver(&first.endpoint(), &first.data_dir, &["--http-endpoint", &port]);
    wait_for("it answers health checks", || TcpStream::connect(&port).is_ok());
    first.kill();
    first.driver = second;
    first.wait_until_ready().await;
    TcpStream::connect(&port).unwrap();
}

/// Checks that startup stays fast. One `losetup` process for each volume would take more than ten
/// seconds.
#[tokio::test]
async fn driver_startup_with_1000_existing_volumes_never_runs_losetup() {
    let mut node = TestNode::start().await;
    node.kill();
    for number in 0..1000 {
        let file = |extension| node.data_dir.join(format!("volumes/pvc-{number}.{extension}"));
        File::create(file("img")).unwrap().set_len(1 << 20).unwrap();
        fs::write(file("json"), r#"{"fs": "ext4", "thin": true}"#).unwrap();
    }
    node.wrap_tool("losetup", &format!("echo >>{}", node.path("calls")));
    node.restart();
    node.wait_until_ready().await;
    assert_eq!(list_volume_ids(&mut node).await.len(), 1000);
    assert!(!Path::new(&node.path("calls")).exists());
}

#[tokio::test]
async fn startup_makes_images_private_unless_another_process_has_written_them() {
    let mut node = TestNode::start().await;
    for name in ["own", "restored"] {
        node.create(create_request(name, MIB, block_capability())).await.unwrap();
    }
    node.kill();
    let [own, restored] =
        ["own", "restored"].map(|name| node.path(&format!("data/volumes/{name}.img")));
    run("chmod", &["644", &own, &restored]);
    run("touch", &["--date=1 hour", &restored]);
    node.restart();
    node.wait_until_ready().await;
    assert_eq!(run("stat", &["--format=%a", &own, &restored]), "600\n644\n");
}
