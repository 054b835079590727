//! Tests `doctor` on a fake node in a temporary directory. The test process acts as the kubelet.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::os::fd::OwnedFd;
use std::os::unix::fs::symlink;
use std::os::unix::net::UnixListener;
use std::path::Path;

use rustix::fs::inotify::{self, CreateFlags, WatchFlags};
use rustix::process::Signal;
use tempfile::TempDir;

use crate::cli_process::{
    CliOutput, CliProcess, binary_path, isolated_command, poll_until_some, run_cli, temp_dir,
    wait_for,
};
use crate::login::PasswordPrompt;

const KUBELET_ROOT: &str = "/var/lib/kubelet";
const DRIVER_NAME: &str = "disk.acme.io";

/// A temporary directory that `csi-identity doctor` treats as the filesystem of a node. Its /proc
/// lists only the processes of the test.
#[derive(Debug)]
struct FakeHost {
    directory: TempDir,
    /// The inotify watch on `plugins_registry`, which makes the test process look like a kubelet.
    _watch: OwnedFd,
}

impl FakeHost {
    /// Creates a node whose kubelet has this root directory and watches its `plugins_registry`.
    fn new(root: &str) -> Self {
        let directory = temp_dir();
        let registry = format!("{}{root}/plugins_registry", directory.path().display());
        fs::create_dir_all(&registry).unwrap();
        let watch = inotify::init(CreateFlags::CLOEXEC).unwrap();
        inotify::add_watch(&watch, registry, WatchFlags::CREATE).unwrap();
        let host = Self { directory, _watch: watch };
        host.add_process(std::process::id(), "kubelet");
        host
    }

    /// Converts an absolute path on the fake node into the real path inside the temporary
    /// directory.
    fn path(&self, path: &str) -> String {
        format!("{}{path}", self.directory.path().display())
    }

    /// Adds a real process to the fake /proc under the given name. The process appears to have the
    /// temporary directory as its root.
    fn add_process(&self, pid: u32, name: &str) {
        let directory = self.path(&format!("/proc/{pid}"));
        fs::create_dir_all(format!("{directory}/net")).unwrap();
        fs::write(format!("{directory}/comm"), format!("{name}\n")).unwrap();
        for file in ["fd", "fdinfo", "mountinfo", "ns", "status"] {
            symlink(format!("/proc/{pid}/{file}"), format!("{directory}/{file}")).unwrap();
        }
        symlink(self.directory.path(), format!("{directory}/root")).unwrap();
    }

    /// Starts a driver that creates its sockets below the kubelet root directory `root`.
    fn start_driver(&self, root: &str) -> CliProcess {
        self.start_driver_with_endpoint(root, &format!("{root}/plugins/{DRIVER_NAME}/csi.sock"))
    }

    /// Starts a driver that creates its sockets below `root`, but tells the kubelet that its socket
    /// is at `endpoint`.
    fn start_driver_with_endpoint(&self, root: &str, endpoint: &str) -> CliProcess {
        let registry = format!("{root}/plugins_registry");
        let directory = format!("{root}/plugins/{DRIVER_NAME}");
        for directory in [&registry, &directory] {
            fs::create_dir_all(self.path(directory)).unwrap();
        }
        let driver = CliProcess::start(&format!(
            "serve -e {} --name {DRIVER_NAME} --vendor-version 1.2.3 --node-id node-1 --register \
             --plugin-registration-path {} --http-endpoint 127.0.0.1:PORT \
             --kubelet-registration-path {endpoint}",
            self.path(&format!("{directory}/csi.sock")),
            self.path(&registry),
        ));
        wait_for(|| Path::new(&self.path(&format!("{registry}/{DRIVER_NAME}-reg.sock"))).exists());
        self.add_process(driver.pid(), "driver");
        driver
    }

    /// Writes the file `net/unix` for each process in the fake /proc. The file lists the Unix
    /// sockets that exist inside the test's temporary directory.
    fn update_socket_lists(&self) {
        let directory = self.path("");
        let read_own_sockets = || -> String {
            let sockets = fs::read("/proc/net/unix").unwrap();
            let sockets = String::from_utf8_lossy(&sockets);
            let own_sockets = sockets.lines().filter(|line| line.contains(&directory));
            own_sockets.map(|line| line.replace(&directory, "") + "\n").collect()
        };
        // The kernel can skip or repeat a line while other processes close or open sockets.
        let own_sockets = poll_until_some(|| {
            let sockets = read_own_sockets();
            (sockets == read_own_sockets()).then_some(sockets)
        });
        for process in fs::read_dir(self.path("/proc")).unwrap() {
            fs::write(process.unwrap().path().join("net/unix"), &own_sockets).unwrap();
        }
    }

    /// Runs `csi-identity doctor` on the fake node, with a timeout that a busy machine meets.
    fn run_doctor(&self, args: &str) -> CliOutput {
        self.run_doctor_with_only(&format!("--timeout 30s {args}"))
    }

    /// Runs `csi-identity doctor` on the fake node, and adds no timeout to `args`.
    fn run_doctor_with_only(&self, args: &str) -> CliOutput {
        self.update_socket_lists();
        let directory = self.path("");
        let doctor =
            CliProcess::start_with(&format!("doctor --root {directory} {args}"), |command| {
                command.env("KUBECONFIG", self.path("/kubeconfig")).env("NODE_NAME", "node-1")
            });
        doctor.wait()
    }

    /// Runs `csi-identity doctor`, and asserts that the command exits with 1 and prints `problem`
    /// as its first line.
    #[track_caller]
    fn assert_first_problem(&self, args: &str, problem: &str) {
        let output = self.run_doctor(args);
        assert_eq!((output.code, output.stdout.lines().next()), (1, Some(problem)), "{output:#?}");
        assert_eq!(output.stdout.matches("FUSE mounts").count(), 1, "{output:#?}");
    }
}

#[test]
fn doctor_command_finds_no_problem_on_a_healthy_node() {
    let host = FakeHost::new(KUBELET_ROOT);
    let driver = host.start_driver(KUBELET_ROOT);
    for args in ["", DRIVER_NAME] {
        host.run_doctor(args)
            .assert_exit(0, &["No problem found with disk.acme.io", "Not checked"]);
    }
    let report = host.run_doctor("-o json").json();
    assert_eq!(report["findings"].as_array().unwrap().len(), 0);
    assert_eq!(report["kubelet"]["root_dir"], KUBELET_ROOT);
    // The calls of `doctor` must not look like a kubelet to the driver.
    let state = driver.http_get("/registrationz").body;
    assert!(state.contains("no kubelet has called yet"), "{state}");
}

#[test]
fn doctor_command_reports_a_registration_socket_outside_the_kubelet_root_directory() {
    for (root, other) in [("/var/lib/k0s/kubelet", KUBELET_ROOT), (KUBELET_ROOT, "/data/kubelet")] {
        let host = FakeHost::new(root);
        let _driver = host.start_driver(other);
        let problem = format!(
            "disk.acme.io registers in {other}, but the kubelet's root directory is {root}."
        );
        host.assert_first_problem(DRIVER_NAME, &problem);
        host.assert_first_problem("", &problem);
    }
}

#[test]
fn doctor_command_finds_no_problem_if_var_lib_kubelet_is_a_symlink_to_the_real_kubelet_root() {
    let host = FakeHost::new("/data/kubelet");
    fs::create_dir_all(host.path("/var/lib")).unwrap();
    symlink("/data/kubelet", host.path(KUBELET_ROOT)).unwrap();
    let _driver = host.start_driver("/data/kubelet");
    host.run_doctor("").assert_exit(0, &["No problem found"]);
}

#[test]
fn an_empty_plugin_directory_does_not_prove_that_a_driver_has_run() {
    let host = FakeHost::new(KUBELET_ROOT);
    let directory = host.path(&format!("{KUBELET_ROOT}/plugins/{DRIVER_NAME}"));
    fs::create_dir_all(&directory).unwrap();
    let output = host.run_doctor(DRIVER_NAME);
    assert!(output.code == 1 && !output.stdout.contains("ran here"), "{output:#?}");
    fs::write(format!("{directory}/state"), "").unwrap();
    host.run_doctor(DRIVER_NAME).assert_exit(1, &["ran here before"]);
}

#[test]
fn doctor_command_reports_a_driver_that_does_not_respond() {
    let host = FakeHost::new(KUBELET_ROOT);
    fs::create_dir_all(host.path(&format!("{KUBELET_ROOT}/plugins/{DRIVER_NAME}"))).unwrap();
    let socket = format!("{KUBELET_ROOT}/plugins/{DRIVER_NAME}/csi.sock");
    let _driver = UnixListener::bind(host.path(&socket)).unwrap();
    for (flag, timeout) in [("", "2s"), ("--timeout 10ms", "10ms")] {
        let problem =
            format!("disk.acme.io does not respond on {socket}: no answer within {timeout}.\n");
        let output = host.run_doctor_with_only(&format!("{DRIVER_NAME} {flag}"));
        assert!(output.code == 1 && output.stdout.starts_with(&problem), "{output:#?}");
    }
}

#[test]
fn doctor_command_reports_the_stale_registration_socket_of_a_killed_driver() {
    let host = FakeHost::new(KUBELET_ROOT);
    let driver = host.start_driver(KUBELET_ROOT);
    driver.signal(Signal::KILL);
    driver.wait();
    let problem =
        "The registration socket of disk.acme.io was left behind: no process listens on it.";
    host.assert_first_problem("", problem);
}

#[test]
fn doctor_command_reports_a_deleted_registration_socket() {
    let host = FakeHost::new(KUBELET_ROOT);
    let socket = host.path(&format!("{KUBELET_ROOT}/plugins_registry/{DRIVER_NAME}-reg.sock"));
    let _registrar = UnixListener::bind(&socket).unwrap();
    fs::remove_file(socket).unwrap();
    host.assert_first_problem(
        "",
        "The registration socket of disk.acme.io was deleted, and its registrar does not notice.",
    );
}

#[test]
fn doctor_command_reports_an_absent_driver_and_suggests_a_similar_driver_name() {
    let host = FakeHost::new(KUBELET_ROOT);
    host.assert_first_problem("", "No CSI driver runs on this node.");
    let _driver = host.start_driver(KUBELET_ROOT);
    host.assert_first_problem("efs.csi.aws.com", "efs.csi.aws.com does not run on this node.");
    host.assert_first_problem(
        "disk.amce.io",
        "This node has no driver disk.amce.io, but it has disk.acme.io.",
    );
}

#[test]
fn doctor_command_reports_a_kubelet_registration_path_that_exists_only_in_the_container() {
    let host = FakeHost::new(KUBELET_ROOT);
    let _driver = host.start_driver_with_endpoint(KUBELET_ROOT, "/csi/csi.sock");
    let output = host.run_doctor("");
    let expected = format!(
        "Set --kubelet-registration-path to {KUBELET_ROOT}/plugins/{DRIVER_NAME}/csi.sock."
    );
    output.assert_exit(1, &["\"/csi/csi.sock\", which does not exist", &expected]);
}

#[test]
fn doctor_command_reports_a_kubelet_that_does_not_watch_a_recreated_plugins_registry() {
    let host = FakeHost::new(KUBELET_ROOT);
    let registry = format!("{KUBELET_ROOT}/plugins_registry");
    fs::remove_dir(host.path(&registry)).unwrap();
    let _driver = host.start_driver(KUBELET_ROOT);
    let problem = format!("The kubelet does not watch {registry}, so it finds no new drivers.");
    host.assert_first_problem(DRIVER_NAME, &problem);
}

#[test]
#[ignore = "needs root"]
fn doctor_command_reports_that_all_inotify_instances_are_in_use() {
    let host = FakeHost::new(KUBELET_ROOT);
    let _driver = host.start_driver(KUBELET_ROOT);
    host.update_socket_lists();
    // The limit applies only to a new user namespace, so no other process is affected.
    let limit_inotify = "echo 0 > /proc/sys/user/max_inotify_instances; exec \"$@\"";
    let output = isolated_command("unshare")
        .args(["--user", "--map-root-user", "sh", "-c", limit_inotify, "sh"])
        .arg(binary_path())
        .args(["doctor", "--timeout=30s", "--root", &host.path("")])
        .env("KUBECONFIG", host.path("/kubeconfig"))
        .output()
        .unwrap();
    let report = String::from_utf8(output.stdout).unwrap();
    assert!(report.starts_with("All inotify instances are in use"), "{report}");
}

/// Starts a fake API server that has only a Node and a CSINode that lists `driver`. Also writes the
/// kubeconfig for that server.
fn start_api_server(host: &FakeHost, driver: &'static str) {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let server = format!("http://{}", listener.local_addr().unwrap());
    let kubeconfig = serde_json::json!({
        "clusters": [{"name": "c", "cluster": {"server": server}}],
        "contexts": [{"name": "c", "context": {"cluster": "c", "user": ""}}],
        "current-context": "c",
    });
    fs::write(host.path("/kubeconfig"), kubeconfig.to_string()).unwrap();
    let list_objects = move |path: &str| {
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
            let body = list_objects(path.rsplit('/').next().unwrap());
            let len = body.len();
            let head = "HTTP/1.1 200 OK\r\ncontent-type: application/json\r\nconnection: close";
            write!(stream, "{head}\r\ncontent-length: {len}\r\n\r\n{body}").unwrap();
        }
    });
}

#[test]
fn doctor_command_reports_a_driver_that_the_csinode_does_not_list() {
    let host = FakeHost::new(KUBELET_ROOT);
    let _driver = host.start_driver(KUBELET_ROOT);
    start_api_server(&host, DRIVER_NAME);
    let output = host.run_doctor("");
    output.assert_exit(0, &["No problem found with disk.acme.io"]);
    assert!(!output.stdout.contains("Not checked"), "{output:#?}");
    start_api_server(&host, "other.acme.io");
    host.assert_first_problem(
        "",
        "The kubelet has not accepted disk.acme.io, although the driver responds correctly.",
    );
}

#[test]
fn doctor_command_waits_for_a_slow_login_in_a_terminal_and_restores_the_echo_after_ctrl_c() {
    let host = FakeHost::new(KUBELET_ROOT);
    host.update_socket_lists();
    let (prompt, doctor) = PasswordPrompt::start(&format!("doctor --root {}", host.path("")), 5);
    doctor.signal(Signal::INT);
    assert_eq!(doctor.wait().code, -Signal::INT.as_raw());
    assert!(prompt.has_echo());
}

#[test]
fn doctor_command_exits_with_2_if_no_kubelet_runs() {
    let directory = temp_dir();
    fs::create_dir(directory.path().join("proc")).unwrap();
    let doctor = format!("doctor --root {}", directory.path().display());
    run_cli(&doctor).assert_exit(2, &["no kubelet found"]);
}

#[test]
fn a_timeout_of_zero_is_rejected() {
    let root = temp_dir();
    let output = run_cli(&format!("doctor --timeout 0s --root {}", root.path().display()));
    output.assert_exit(2, &["expected a --timeout above 0"]);
}
