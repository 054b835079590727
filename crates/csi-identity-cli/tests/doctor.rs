//! Tests `doctor` on a fake node in a temporary directory. The test process acts as the kubelet.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::os::fd::OwnedFd;
use std::os::unix::fs::symlink;
use std::os::unix::net::UnixListener;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use rustix::fs::inotify::{self, CreateFlags, WatchFlags};
use rustix::process::Signal;
use tempfile::TempDir;

use crate::cli_process::{CliOutput, CliProcess, binary_path, run_cli, wait_for};

const KUBELET_ROOT: &str = "/var/lib/kubelet";
const DRIVER_NAME: &str = "disk.acme.io";

/// A temporary directory that `doctor` treats as the filesystem of a node. Its /proc lists only the
/// processes of the test.
#[derive(Debug)]
struct FakeHost {
    folder: TempDir,
    /// The inotify watch on `plugins_registry`, which makes the test process look like a kubelet.
    _watch: OwnedFd,
}

impl FakeHost {
    /// Creates a node whose kubelet has this root directory and watches its `plugins_registry`.
    fn new(root: &str) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let registry = format!("{}{root}/plugins_registry", folder.path().display());
        fs::create_dir_all(&registry).unwrap();
        let watch = inotify::init(CreateFlags::CLOEXEC).unwrap();
        inotify::add_watch(&watch, registry, WatchFlags::CREATE).unwrap();
        let machine = Self { folder, _watch: watch };
        machine.add_process(std::process::id(), "kubelet");
        machine
    }

    /// Converts an absolute path on the fake node into the real path inside the temporary
    /// directory.
    fn path(&self, path: &str) -> String {
        format!("{}{path}", self.folder.path().display())
    }

    /// Adds a real process to the fake /proc under the given name. The process appears to have the
    /// temporary directory as its root.
    fn add_process(&self, pid: u32, name: &str) {
        let folder = self.path(&format!("/proc/{pid}"));
        fs::create_dir_all(format!("{folder}/net")).unwrap();
        fs::write(format!("{folder}/comm"), format!("{name}\n")).unwrap();
        for file in ["fd", "fdinfo", "mountinfo", "ns", "status"] {
            symlink(format!("/proc/{pid}/{file}"), format!("{folder}/{file}")).unwrap();
        }
        symlink(self.folder.path(), format!("{folder}/root")).unwrap();
    }

    /// Starts a driver that creates its sockets below the kubelet root directory `root`.
    fn start_driver(&self, root: &str) -> CliProcess {
        self.start_driver_with_endpoint(root, &format!("{root}/plugins/{DRIVER_NAME}/csi.sock"))
    }

    /// Starts a driver that creates its sockets below `root`, but tells the kubelet that its socket
    /// is at `endpoint`.
    fn start_driver_with_endpoint(&self, root: &str, endpoint: &str) -> CliProcess {
        let (registry, folder) =
            (format!("{root}/plugins_registry"), format!("{root}/plugins/{DRIVER_NAME}"));
        for folder in [&registry, &folder] {
            fs::create_dir_all(self.path(folder)).unwrap();
        }
        let driver = CliProcess::start(&format!(
            "serve -e {} --name {DRIVER_NAME} --vendor-version 1.2.3 --node-id node-1 --register \
             --plugin-registration-path {} --http-endpoint 127.0.0.1:PORT \
             --kubelet-registration-path {endpoint}",
            self.path(&format!("{folder}/csi.sock")),
            self.path(&registry),
        ));
        wait_for(|| Path::new(&self.path(&format!("{registry}/{DRIVER_NAME}-reg.sock"))).exists());
        self.add_process(driver.pid(), "driver");
        driver
    }

    /// Writes the Unix sockets inside the temporary directory to `/proc/PID/net/unix` of each fake
    /// process.
    fn update_socket_lists(&self) {
        let sockets = fs::read_to_string("/proc/net/unix").unwrap();
        let folder = self.path("");
        let ours = sockets.lines().filter(|line| line.contains(&folder));
        let ours: String = ours.map(|line| line.replace(&folder, "") + "\n").collect();
        for process in fs::read_dir(self.path("/proc")).unwrap() {
            fs::write(process.unwrap().path().join("net/unix"), &ours).unwrap();
        }
    }

    /// Runs `doctor` on the fake node, and asserts that the command takes less than 5 seconds.
    fn run_doctor(&self, args: &str) -> CliOutput {
        self.update_socket_lists();
        let (folder, began) = (self.path(""), Instant::now());
        let output = CliProcess::start_with(&format!("doctor --root {folder} {args}"), |command| {
            // No other cluster is asked.
            command.env("KUBECONFIG", self.path("/kubeconfig")).env("NODE_NAME", "node-1")
        });
        let output = output.wait();
        assert!(began.elapsed() < Duration::from_secs(5), "{output:#?}");
        output
    }

    /// Runs `doctor`, and asserts that it exits with 1 and prints `problem` as its first line.
    #[track_caller]
    fn assert_first_problem(&self, args: &str, cause: &str) {
        let output = self.run_doctor(args);
        assert_eq!((output.code, output.stdout.lines().next()), (1, Some(cause)), "{output:#?}");
    }
}

#[test]
fn doctor_finds_no_problem_on_a_healthy_node() {
    let machine = FakeHost::new(KUBELET_ROOT);
    let driver = machine.start_driver(KUBELET_ROOT);
    for args in ["", DRIVER_NAME] {
        machine
            .run_doctor(args)
            .assert_exit(0, &["No problem found with disk.acme.io", "Not checked"]);
    }
    let report = machine.run_doctor("-o json").json();
    assert_eq!(report["findings"].as_array().unwrap().len(), 0);
    assert_eq!(report["kubelet"]["root_dir"], KUBELET_ROOT);
    // The driver still waits for a real one.
    let state = driver.http_get("/registrationz").1;
    assert!(state.contains("no kubelet has called yet"), "{state}");
}

#[test]
fn doctor_reports_a_driver_that_registers_in_the_wrong_kubelet_root() {
    for (root, other) in [("/var/lib/k0s/kubelet", KUBELET_ROOT), (KUBELET_ROOT, "/data/kubelet")] {
        let machine = FakeHost::new(root);
        let _driver = machine.start_driver(other);
        let cause = format!(
            "disk.acme.io registers in {other}, but the kubelet's root directory is {root}."
        );
        machine.assert_first_problem(DRIVER_NAME, &cause);
        machine.assert_first_problem("", &cause);
    }
}

#[test]
fn doctor_accepts_a_symlink_from_the_default_root_to_the_kubelet_root() {
    let machine = FakeHost::new("/data/kubelet");
    fs::create_dir_all(machine.path("/var/lib")).unwrap();
    symlink("/data/kubelet", machine.path(KUBELET_ROOT)).unwrap();
    let _driver = machine.start_driver("/data/kubelet");
    machine.run_doctor("").assert_exit(0, &["No problem found"]);
}

#[test]
fn doctor_reports_a_driver_that_does_not_respond() {
    let machine = FakeHost::new(KUBELET_ROOT);
    fs::create_dir_all(machine.path(&format!("{KUBELET_ROOT}/plugins/{DRIVER_NAME}"))).unwrap();
    let socket = format!("{KUBELET_ROOT}/plugins/{DRIVER_NAME}/csi.sock");
    let _driver = UnixListener::bind(machine.path(&socket)).unwrap();
    let cause = format!("disk.acme.io does not respond on {socket}: no answer within 2s.");
    machine.assert_first_problem(DRIVER_NAME, &cause);
}

#[test]
fn doctor_reports_the_stale_registration_socket_of_a_killed_driver() {
    let machine = FakeHost::new(KUBELET_ROOT);
    let driver = machine.start_driver(KUBELET_ROOT);
    driver.signal(Signal::KILL);
    driver.wait();
    let cause =
        "The registration socket of disk.acme.io was left behind: no process listens on it.";
    machine.assert_first_problem("", cause);
}

#[test]
fn doctor_reports_a_deleted_registration_socket() {
    let machine = FakeHost::new(KUBELET_ROOT);
    let socket = machine.path(&format!("{KUBELET_ROOT}/plugins_registry/{DRIVER_NAME}-reg.sock"));
    let _registrar = UnixListener::bind(&socket).unwrap();
    fs::remove_file(socket).unwrap();
    machine.assert_first_problem(
        "",
        "The registration socket of disk.acme.io was deleted, and its registrar does not notice.",
    );
}

#[test]
fn doctor_reports_an_absent_driver_and_suggests_a_similar_name() {
    let machine = FakeHost::new(KUBELET_ROOT);
    machine.assert_first_problem("", "No CSI driver runs on this node.");
    let _driver = machine.start_driver(KUBELET_ROOT);
    machine.assert_first_problem("efs.csi.aws.com", "efs.csi.aws.com does not run on this node.");
    machine.assert_first_problem(
        "disk.amce.io",
        "This node has no driver disk.amce.io, but it has disk.acme.io.",
    );
}

#[test]
fn doctor_reports_a_registration_path_that_exists_only_in_the_container() {
    let machine = FakeHost::new(KUBELET_ROOT);
    let _driver = machine.start_driver_with_endpoint(KUBELET_ROOT, "/csi/csi.sock");
    let output = machine.run_doctor("");
    let expected = format!(
        "Set --kubelet-registration-path to {KUBELET_ROOT}/plugins/{DRIVER_NAME}/csi.sock."
    );
    output.assert_exit(1, &["\"/csi/csi.sock\", which does not exist", &expected]);
}

#[test]
fn doctor_reports_a_kubelet_that_does_not_watch_a_recreated_plugins_registry() {
    let machine = FakeHost::new(KUBELET_ROOT);
    let registry = format!("{KUBELET_ROOT}/plugins_registry");
    fs::remove_dir(machine.path(&registry)).unwrap();
    let _driver = machine.start_driver(KUBELET_ROOT);
    let cause = format!("The kubelet does not watch {registry}, so it finds no new drivers.");
    machine.assert_first_problem(DRIVER_NAME, &cause);
}

#[test]
#[ignore = "needs root"]
fn doctor_reports_that_all_inotify_instances_are_in_use() {
    let machine = FakeHost::new(KUBELET_ROOT);
    let _driver = machine.start_driver(KUBELET_ROOT);
    machine.update_socket_lists();
    // The limit is for a user namespace, which has no other process.
    let limited = "echo 0 > /proc/sys/user/max_inotify_instances; exec \"$@\"";
    let output = Command::new("unshare")
        .args(["--user", "--map-root-user", "sh", "-c", limited, "sh"])
        .arg(binary_path())
        .args(["doctor", "--root", &machine.path("")])
        .output()
        .unwrap();
    let report = String::from_utf8(output.stdout).unwrap();
    assert!(report.starts_with("All inotify instances are in use"), "{report}");
}

/// Starts a fake API server that has only a Node and a CSINode that lists `driver`. Also writes the
/// kubeconfig for that server.
fn start_api_server(machine: &FakeHost, driver: &'static str) {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let server = format!("http://{}", listener.local_addr().unwrap());
    let kubeconfig = serde_json::json!({
        "clusters": [{"name": "c", "cluster": {"server": server}}],
        "contexts": [{"name": "c", "context": {"cluster": "c", "user": ""}}],
        "current-context": "c",
    });
    fs::write(machine.path("/kubeconfig"), kubeconfig.to_string()).unwrap();
    let answer = move |path: &str| {
        let items = match path {
            "nodes" => serde_json::json!([{"metadata": {"name": "node-1", "uid": "1"}}]),
            "csinodes" => serde_json::json!([{
                "metadata": {"name": "node-1"},
                "spec": {"drivers": [{"name": driver, "nodeID": "node-1"}]},
            }]),
            _ => serde_json::json!([]),
        };
        serde_json::json!({"metadata": {}, "items": items}).to_string()
    };
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            let mut stream = stream.unwrap();
            let mut lines = BufReader::new(stream.try_clone().unwrap()).lines();
            let request = lines.next().unwrap().unwrap();
            lines.find(|line| line.as_ref().unwrap().is_empty());
            let path = request.split([' ', '?']).nth(1).unwrap();
            let body = answer(path.rsplit('/').next().unwrap());
            let len = body.len();
            let head = "HTTP/1.1 200 OK\r\ncontent-type: application/json\r\nconnection: close";
            write!(stream, "{head}\r\ncontent-length: {len}\r\n\r\n{body}").unwrap();
        }
    });
}

#[test]
fn doctor_reports_a_driver_that_the_csinode_does_not_list() {
    let machine = FakeHost::new(KUBELET_ROOT);
    let _driver = machine.start_driver(KUBELET_ROOT);
    start_api_server(&machine, DRIVER_NAME);
    let output = machine.run_doctor("");
    output.assert_exit(0, &["No problem found with disk.acme.io"]);
    assert!(!output.stdout.contains("Not checked"), "{output:#?}");
    start_api_server(&machine, "other.acme.io");
    machine.assert_first_problem(
        "",
        "The kubelet has not accepted disk.acme.io, although the driver responds correctly.",
    );
}

#[test]
fn doctor_exits_with_2_if_no_kubelet_runs() {
    let folder = tempfile::tempdir().unwrap();
    fs::create_dir(folder.path().join("proc")).unwrap();
    let doctor = format!("doctor --root {}", folder.path().display());
    run_cli(&doctor).assert_exit(2, &["no kubelet found"]);
}
