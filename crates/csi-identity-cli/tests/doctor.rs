//! `doctor` on a node in a temporary folder, where this test is the kubelet.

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

use crate::cli_process::{Output, Program, binary, run, wait_for};

const ROOT: &str = "/var/lib/kubelet";
const NAME: &str = "disk.acme.io";

/// A file system, and in its /proc only processes that belong to the test.
#[derive(Debug)]
struct Machine {
    folder: TempDir,
    _watch: OwnedFd,
}

impl Machine {
    /// A kubelet with this root directory watches for drivers.
    fn new(root: &str) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let registry = format!("{}{root}/plugins_registry", folder.path().display());
        fs::create_dir_all(&registry).unwrap();
        let watch = inotify::init(CreateFlags::CLOEXEC).unwrap();
        inotify::add_watch(&watch, registry, WatchFlags::CREATE).unwrap();
        let machine = Self { folder, _watch: watch };
        machine.show(std::process::id(), "kubelet");
        machine
    }

    fn path(&self, path: &str) -> String {
        format!("{}{path}", self.folder.path().display())
    }

    /// Lets `doctor` see a process. For that process, the folder is the root of the file system.
    fn show(&self, pid: u32, name: &str) {
        let folder = self.path(&format!("/proc/{pid}"));
        fs::create_dir_all(format!("{folder}/net")).unwrap();
        fs::write(format!("{folder}/comm"), format!("{name}\n")).unwrap();
        for file in ["fd", "fdinfo", "mountinfo", "ns", "status"] {
            symlink(format!("/proc/{pid}/{file}"), format!("{folder}/{file}")).unwrap();
        }
        symlink(self.folder.path(), format!("{folder}/root")).unwrap();
    }

    /// Starts a driver that registers itself below a root directory.
    fn driver(&self, root: &str) -> Program {
        self.driver_at(root, &format!("{root}/plugins/{NAME}/csi.sock"))
    }

    /// Starts a driver that sends the kubelet to another path.
    fn driver_at(&self, root: &str, endpoint: &str) -> Program {
        let (registry, folder) =
            (format!("{root}/plugins_registry"), format!("{root}/plugins/{NAME}"));
        for folder in [&registry, &folder] {
            fs::create_dir_all(self.path(folder)).unwrap();
        }
        let driver = Program::start(&format!(
            "serve -e {} --name {NAME} --vendor-version 1.2.3 --node-id node-1 --register \
             --plugin-registration-path {} --http-endpoint 127.0.0.1:PORT \
             --kubelet-registration-path {endpoint}",
            self.path(&format!("{folder}/csi.sock")),
            self.path(&registry),
        ));
        wait_for(|| Path::new(&self.path(&format!("{registry}/{NAME}-reg.sock"))).exists());
        self.show(driver.pid(), "driver");
        driver
    }

    /// Lists the sockets that processes of this machine listen on.
    fn list_sockets(&self) {
        let sockets = fs::read_to_string("/proc/net/unix").unwrap();
        let folder = self.path("");
        let ours = sockets.lines().filter(|line| line.contains(&folder));
        let ours: String = ours.map(|line| line.replace(&folder, "") + "\n").collect();
        for process in fs::read_dir(self.path("/proc")).unwrap() {
            fs::write(process.unwrap().path().join("net/unix"), &ours).unwrap();
        }
    }

    fn doctor(&self, args: &str) -> Output {
        self.list_sockets();
        let (folder, began) = (self.path(""), Instant::now());
        let output = Program::start_with(&format!("doctor --root {folder} {args}"), |command| {
            // No other cluster is asked.
            command.env("KUBECONFIG", self.path("/kubeconfig")).env("NODE_NAME", "node-1")
        });
        let output = output.wait();
        assert!(began.elapsed() < Duration::from_secs(5), "{output:#?}");
        output
    }

    /// Compares the first line.
    #[track_caller]
    fn expect(&self, args: &str, cause: &str) {
        let output = self.doctor(args);
        assert_eq!((output.code, output.stdout.lines().next()), (1, Some(cause)), "{output:#?}");
    }
}

#[test]
fn nothing_is_wrong() {
    let machine = Machine::new(ROOT);
    let driver = machine.driver(ROOT);
    for args in ["", NAME] {
        machine.doctor(args).expect(0, &["No problem found with disk.acme.io", "Not checked"]);
    }
    let report = machine.doctor("-o json").json();
    assert_eq!(report["findings"].as_array().unwrap().len(), 0);
    assert_eq!(report["kubelet"]["root_dir"], ROOT);
    // The driver still waits for a real one.
    let state = driver.get("/registrationz").1;
    assert!(state.contains("no kubelet has called yet"), "{state}");
}

#[test]
fn the_kubelet_has_another_root_directory() {
    for (root, other) in [("/var/lib/k0s/kubelet", ROOT), (ROOT, "/data/kubelet")] {
        let machine = Machine::new(root);
        let _driver = machine.driver(other);
        let cause = format!(
            "disk.acme.io registers in {other}, but the kubelet's root directory is {root}."
        );
        machine.expect(NAME, &cause);
        machine.expect("", &cause);
    }
}

#[test]
fn a_link_is_no_other_root_directory() {
    let machine = Machine::new("/data/kubelet");
    fs::create_dir_all(machine.path("/var/lib")).unwrap();
    symlink("/data/kubelet", machine.path(ROOT)).unwrap();
    let _driver = machine.driver("/data/kubelet");
    machine.doctor("").expect(0, &["No problem found"]);
}

#[test]
fn the_driver_hangs() {
    let machine = Machine::new(ROOT);
    fs::create_dir_all(machine.path(&format!("{ROOT}/plugins/{NAME}"))).unwrap();
    let socket = format!("{ROOT}/plugins/{NAME}/csi.sock");
    let _driver = UnixListener::bind(machine.path(&socket)).unwrap();
    let cause = format!("disk.acme.io does not respond on {socket}: no answer within 2s.");
    machine.expect(NAME, &cause);
}

#[test]
fn the_driver_was_killed() {
    let machine = Machine::new(ROOT);
    let driver = machine.driver(ROOT);
    driver.signal(Signal::KILL);
    driver.wait();
    let cause =
        "The registration socket of disk.acme.io was left behind: no process listens on it.";
    machine.expect("", cause);
}

#[test]
fn the_registration_socket_was_deleted() {
    let machine = Machine::new(ROOT);
    let socket = machine.path(&format!("{ROOT}/plugins_registry/{NAME}-reg.sock"));
    let _registrar = UnixListener::bind(&socket).unwrap();
    fs::remove_file(socket).unwrap();
    machine.expect(
        "",
        "The registration socket of disk.acme.io was deleted, and its registrar does not notice.",
    );
}

#[test]
fn the_driver_is_not_there() {
    let machine = Machine::new(ROOT);
    machine.expect("", "No CSI driver runs on this node.");
    let _driver = machine.driver(ROOT);
    machine.expect("efs.csi.aws.com", "efs.csi.aws.com does not run on this node.");
    machine
        .expect("disk.amce.io", "This node has no driver disk.amce.io, but it has disk.acme.io.");
}

#[test]
fn the_kubelet_is_sent_to_a_path_of_the_container() {
    let machine = Machine::new(ROOT);
    let _driver = machine.driver_at(ROOT, "/csi/csi.sock");
    let output = machine.doctor("");
    let expected = format!("Set --kubelet-registration-path to {ROOT}/plugins/{NAME}/csi.sock.");
    output.expect(1, &["\"/csi/csi.sock\", which does not exist", &expected]);
}

#[test]
fn the_kubelet_has_lost_its_directory() {
    let machine = Machine::new(ROOT);
    let registry = format!("{ROOT}/plugins_registry");
    fs::remove_dir(machine.path(&registry)).unwrap();
    let _driver = machine.driver(ROOT);
    let cause = format!("The kubelet does not watch {registry}, so it finds no new drivers.");
    machine.expect(NAME, &cause);
}

#[test]
#[ignore = "needs root"]
fn inotify_is_used_up() {
    let machine = Machine::new(ROOT);
    let _driver = machine.driver(ROOT);
    machine.list_sockets();
    // The limit is for a user namespace, which has no other process.
    let limited = "echo 0 > /proc/sys/user/max_inotify_instances; exec \"$@\"";
    let output = Command::new("unshare")
        .args(["--user", "--map-root-user", "sh", "-c", limited, "sh"])
        .arg(binary())
        .args(["doctor", "--root", &machine.path("")])
        .output()
        .unwrap();
    let report = String::from_utf8(output.stdout).unwrap();
    assert!(report.starts_with("All inotify instances are in use"), "{report}");
}

/// An API server with a CSINode that has this driver, and nothing else.
fn serve_api(machine: &Machine, driver: &'static str) {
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
fn the_cluster_is_asked() {
    let machine = Machine::new(ROOT);
    let _driver = machine.driver(ROOT);
    serve_api(&machine, NAME);
    let output = machine.doctor("");
    output.expect(0, &["No problem found with disk.acme.io"]);
    assert!(!output.stdout.contains("Not checked"), "{output:#?}");
    serve_api(&machine, "other.acme.io");
    machine.expect(
        "",
        "The kubelet has not accepted disk.acme.io, although the driver responds correctly.",
    );
}

#[test]
fn there_is_no_kubelet() {
    let folder = tempfile::tempdir().unwrap();
    fs::create_dir(folder.path().join("proc")).unwrap();
    let doctor = format!("doctor --root {}", folder.path().display());
    run(&doctor).expect(2, &["no kubelet found"]);
}
