//! Tests tools that leave a daemon running, as FUSE mount helpers do.

use std::process::Stdio;

use super::*;

#[test]
fn output_of_a_daemon_is_discarded_after_the_command_that_started_the_daemon_has_exited() {
    let node = Node::new(|_| Source::directory("/"));
    let daemon =
        "until test -e go; do sleep 0.01; done; head -c 9M /dev/zero; touch done; exec sleep 120";
    let pid = node.sh(&format!("({daemon}) & echo $!"));
    node.sh("touch go");
    wait_for("the daemon can print", || node.path("done").exists());
    wait_for("it is dropped", || fs::metadata(format!("/proc/{pid}/fd/1")).unwrap().len() == 0);
    node.sh(&format!("kill {pid}"));
}

#[test]
#[ignore = "needs root"]
fn driver_running_as_pid_1_reaps_orphaned_daemons_but_not_the_children_that_it_started_itself() {
    // The test runs itself again as PID 1 of a new PID namespace.
    if std::process::id() != 1 {
        let name = thread::current().name().unwrap().to_owned();
        let mut unshare = command("unshare");
        unshare.args(["--pid", "--fork", "--mount-proc"]).arg(env::current_exe().unwrap());
        let printed = csi_node::run(unshare.args(["--ignored", "--exact", &name])).unwrap();
        return assert!(printed.contains("1 passed"), "{printed}");
    }
    let mut own_child = command("true").spawn().unwrap();
    for script in ["sleep 0.1 & echo $!", "setsid sleep 0.1 >/dev/null 2>&1 & echo $!"] {
        let pid = csi_node::run(command("sh").args(["-c", script])).unwrap();
        wait_for("the daemon is reaped", || !Path::new("/proc").join(&pid).exists());
    }
    assert!(own_child.wait().unwrap().success());
}

#[test]
fn killing_the_driver_kills_its_external_command_but_not_a_daemon_started_by_that_command() {
    const DRIVER_DIR_VARIABLE: &str = "CSI_NODE_TEST_DRIVER_DIR";
    // The test runs itself again with this variable set. That process plays the driver.
    if let Some(dir) = env::var_os(DRIVER_DIR_VARIABLE) {
        let script = "sleep 120 & echo $$ $! >new; mv new pids; exec sleep 120";
        csi_node::run(command("sh").args(["-c", script]).current_dir(dir)).unwrap();
        return;
    }
    let dir = temp_dir();
    let mut driver = Command::new(env::current_exe().unwrap());
    driver
        .args(["--exact", thread::current().name().unwrap()])
        .env(DRIVER_DIR_VARIABLE, dir.path());
    let mut driver = driver.stdout(Stdio::null()).spawn().unwrap();
    wait_for("the tool runs", || dir.path().join("pids").exists());
    driver.kill().and_then(|()| driver.wait()).unwrap();

    let pids = fs::read_to_string(dir.path().join("pids")).unwrap();
    let (tool, daemon) = pids.trim().split_once(' ').unwrap();
    let is_running = |pid| fs::read_link(format!("/proc/{pid}/exe")).is_ok();
    wait_for("the tool ends", || !is_running(tool));
    assert!(is_running(daemon));
    csi_node::run(command("sh").args(["-c", &format!("kill {daemon}")])).unwrap();
}
