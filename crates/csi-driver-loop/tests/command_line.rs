//! Tests the driver's help, its log level, and its conformance with the flags of its Helm chart.

use csi_testkit::verify::Profile;
use csi_testkit::{Node, ObserveOptions, Report, observe};

use crate::*;

const DRIVER: &str = env!("CARGO_BIN_EXE_csi-driver-loop");

#[test]
fn the_short_help_of_each_command_fits_on_one_screen() {
    let help = |args: &[&str]| run("env", &[&["-i", DRIVER], args].concat());
    let short = help(&["-h"]);
    assert!(short.lines().count() <= 45 && short.contains("--help to see all"), "{short}");
    let list = short.lines().skip_while(|line| *line != "Commands:").skip(1);
    let names = list.map_while(|line| line.strip_prefix("  ")?.split(' ').next());
    let names = Vec::from_iter(names.filter(|name| !name.is_empty()));
    assert!(names.contains(&"delete-lost-volumes"), "{names:?}");
    for name in names {
        assert!(help(&[name, "-h"]).lines().count() <= 45, "{name}");
    }
    let long = help(&["--help"]);
    assert!(long.contains("when to register the driver [default: serving]"), "{long}");
}

#[tokio::test]
async fn the_version_and_the_first_log_line_have_the_commit() {
    let version = run(DRIVER, &["--version"]);
    let repository = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");
    // A source archive has no commit.
    if std::path::Path::new(repository).join(".git").exists() {
        let (_, commit) = version.split_once(" (").expect(&version);
        assert!(commit.chars().take(7).all(|digit| digit.is_ascii_hexdigit()), "{version}");
    }
    let temp_dir = temp_dir();
    let data_dir = temp_dir.path().join("data");
    let node = TestNode::spawn(temp_dir, data_dir, &[]);
    node.wait_until_ready().await;
    let log = node.log();
    assert!(log.lines().next().unwrap().ends_with(version.trim()), "{log}");
}

#[tokio::test]
async fn the_flags_verbose_and_quiet_set_the_log_level() {
    for (flags, expected) in
        [(&["-q"][..], [false, false]), (&[], [true, false]), (&["-v"], [true, true])]
    {
        let temp_dir = temp_dir();
        let data_dir = temp_dir.path().join("data");
        let mut node = TestNode::spawn(temp_dir, data_dir, flags);
        node.wait_until_ready().await;
        node.controller.list_volumes(ListVolumesRequest::default()).await.unwrap();
        let log = node.log();
        assert_eq!(["INFO", "call started"].map(|text| log.contains(text)), expected, "{log}");
    }
}

// `disk_check/records.rs` explains why the driver has files next to its socket.
#[tokio::test]
#[ignore = "needs root"]
async fn with_or_without_the_charts_flags_only_the_rule_about_files_next_to_the_socket_fails() {
    let node = Node::start().await.unwrap();
    let registry = node.options("loop").agent.plugin_registration_path;
    let absent_api_server = ReservedPort::new();
    let kubeconfig = registry.with_file_name("kubeconfig");
    let config = serde_json::json!({
        "current-context": "test",
        "contexts": [{"name": "test", "context": {"cluster": "test"}}],
        "clusters": [{"name": "test", "cluster": {
            "server": format!("http://{}", absent_api_server.address()),
        }}],
    });
    fs::write(&kubeconfig, config.to_string()).unwrap();
    let chart_flags = format!(
        "--name=loop.csi.internal --fs-type=ext4 --controllers=provisioner,resizer,snapshotter \
         --publish-identity --gate-on-readiness --kubelet-registration-path=$CSI_ENDPOINT \
         --plugin-registration-path={registry:?} --register --http-endpoint=127.0.0.1:0 \
         --kubeconfig={kubeconfig:?}"
    );
    for flags in ["", &chart_flags] {
        let socket_dir = temp_dir();
        let disk = temp_dir();
        let data_dir = disk.path().join("data");
        let endpoint = Endpoint::from_path(socket_dir.path().join("csi.sock")).unwrap();
        let command = format!(
            "{DRIVER:?} --node-id=node-1 --data-dir={data_dir:?} --allow-unsafe-filesystem {flags}"
        );
        let options =
            ObserveOptions { command: Some(command), timeout: TIMEOUT, ..Default::default() };
        let mut report =
            Report::new(&observe(&endpoint, &options).await.unwrap(), Profile::Kubernetes);
        let index = report.rows.iter().position(|row| row.rule.id == "CSI-ID-174").unwrap();
        let result = format!("{:?}", report.rows.remove(index).result);
        assert!(result.contains("disks"), "{flags}: {result}");
        report.assert_passed();
    }
}
