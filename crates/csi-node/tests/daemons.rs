//! Tools that leave a server running, as FUSE helpers do.

use std::env;

use super::*;

#[test]
fn the_output_of_a_daemon_does_not_pile_up() {
    let node = Node::new(|_| Source::directory("/"));
    let daemon =
        "until test -e go; do sleep 0.01; done; head -c 9M /dev/zero; touch done; exec sleep 60";
    let pid = node.sh(&format!("({daemon}) & echo $!"));
    node.sh("touch go");
    wait_for("the daemon can print", || node.path("done").exists());
    wait_for("it is dropped", || fs::metadata(format!("/proc/{pid}/fd/1")).unwrap().len() == 0);
    node.sh(&format!("kill {pid}"));
}

#[test]
#[ignore = "needs root"]
fn process_1_reaps_daemons_but_not_its_own_children() {
    if std::process::id() != 1 {
        let name = thread::current().name().unwrap().to_owned();
        let mut unshare = Command::new("unshare");
        unshare.args(["--pid", "--fork", "--mount-proc"]).arg(env::current_exe().unwrap());
        let printed = csi_node::run(unshare.args(["--ignored", "--exact", &name])).unwrap();
        return assert!(printed.contains("1 passed"), "{printed}");
    }
    let mut own = Command::new("true").spawn().unwrap();
    for script in ["sleep 0.1 & echo $!", "setsid sleep 0.1 >/dev/null 2>&1 & echo $!"] {
        let pid = csi_node::run(Command::new("sh").args(["-c", script])).unwrap();
        wait_for("the daemon is reaped", || !Path::new("/proc").join(&pid).exists());
    }
    assert!(own.wait().unwrap().success());
}
