//! The program called by the name of a sidecar, with its flags.

use std::fs;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::thread;

use crate::cli_process::{Program, run, wait_for};
use crate::test_node::{Node, wait_for_state};

const REGISTRAR: &str = "csi-node-driver-registrar";
const LIVENESSPROBE: &str = "livenessprobe";

fn start(name: &str, args: &str) -> Program {
    Program::start_with(args, |command| command.arg0(format!("/{name}")))
}

/// Driver, flags of the registrar and flags of livenessprobe in public Helm charts. `PLUGIN` is the
/// folder of the plugin below `/var/lib/kubelet/plugins`, and `PORT` the port of the chart.
const CHARTS: [(&str, &str, &str); 6] = [
    (
        "csi-nfsplugin",
        "--v=2 --csi-address=/csi/csi.sock --kubelet-registration-path=PLUGIN/csi.sock",
        "--csi-address=/csi/csi.sock --probe-timeout=3s --http-endpoint=localhost:PORT --v=2",
    ),
    (
        "ebs.csi.aws.com",
        "--csi-address=/csi/csi.sock --kubelet-registration-path=PLUGIN/csi.sock --v=2",
        "--csi-address=/csi/csi.sock",
    ),
    (
        "csi-secrets-store",
        "--v=5 --csi-address=/csi/csi.sock --kubelet-registration-path=PLUGIN/csi.sock",
        "--csi-address=/csi/csi.sock --probe-timeout=3s --http-endpoint=0.0.0.0:PORT -v=2",
    ),
    (
        "disk.csi.azure.com",
        "--csi-address=/csi/csi.sock --kubelet-registration-path=PLUGIN/csi.sock --v=2",
        "--csi-address=/csi/csi.sock --probe-timeout=3s --health-port=PORT --v=2",
    ),
    (
        "driver.longhorn.io",
        "--v=2 --csi-address=/csi/csi.sock --kubelet-registration-path=PLUGIN/csi.sock",
        "--v=4 --csi-address=/csi/csi.sock",
    ),
    (
        "topolvm.io",
        "--csi-address=PLUGIN/csi.sock --kubelet-registration-path=PLUGIN/csi.sock \
         --http-endpoint=:PORT",
        "--csi-address=PLUGIN/csi.sock --http-endpoint=:PORT",
    ),
];

#[test]
fn public_charts() {
    thread::scope(|scope| {
        for (driver, registrar, livenessprobe) in CHARTS {
            scope.spawn(move || assert_chart(driver, registrar, livenessprobe));
        }
    });
}

fn assert_chart(driver: &str, registrar: &str, livenessprobe: &str) {
    let node = Node::new();
    let folder = node.path(&format!("plugins/{driver}"));
    fs::create_dir(&folder).unwrap();
    let here = |flags: &str| flags.replace("/csi/", "PLUGIN/").replace("PLUGIN", &folder);
    let registry = node.path("plugins_registry");
    let kubelet = node.kubelet("");
    let _registrar =
        start(REGISTRAR, &format!("{} --plugin-registration-path={registry}", here(registrar)));
    // Without a port in the chart it is 9808, which other programs may use here.
    let port = if livenessprobe.contains("PORT") { "" } else { "--health-port=PORT" };
    let livenessprobe = start(LIVENESSPROBE, &format!("{} {port}", here(livenessprobe)));
    assert_eq!(livenessprobe.get("/healthz").0, 500);

    let socket = format!("{folder}/csi.sock");
    let serve = format!("serve -e {socket} --name {driver} --vendor-version 1 --node-id node-1");
    let _plugin = Program::start(&serve);
    assert_eq!(kubelet.event("registered", 1)["driver"], driver);
    assert_eq!(kubelet.event("GetInfo", 1)["endpoint"], socket);
    assert_eq!(livenessprobe.get("/healthz"), (200, "ok".to_owned()));
}

#[test]
fn the_registrars_healthz_is_about_its_socket() {
    let node = Node::new();
    let flags = node.registration_flags();
    let flags = format!("--csi-address={} {flags} --http-endpoint=127.0.0.1:PORT", node.socket());
    let registrar = start(REGISTRAR, &flags);
    assert_eq!(registrar.get("/healthz").0, 404);
    let _plugin = node.plugin();
    wait_for(|| registrar.get("/healthz").0 == 200);
    // These calls are not those of a kubelet.
    wait_for_state(&registrar, "waiting_for_kubelet");
    let _kubelet = node.kubelet("");
    wait_for_state(&registrar, "registered");
    assert_eq!(registrar.stop().code, 0);
    assert!(!Path::new(&node.registration_socket()).exists());
}

#[test]
fn what_exits_at_once() {
    let path = "--kubelet-registration-path=/var/lib/kubelet/plugins/a/csi.sock";
    for (name, args, succeeds, text) in [
        (REGISTRAR, "--help", true, "/run/csi/socket"),
        (REGISTRAR, "--version", true, env!("CARGO_PKG_VERSION")),
        (REGISTRAR, &format!("{path} --mode=kubelet-registration-probe"), true, ""),
        (REGISTRAR, &format!("{path} --csi-adress=/csi/csi.sock"), false, "csi-adress"),
        (REGISTRAR, "--csi-address=/csi/csi.sock", false, "kubelet-registration-path"),
        (LIVENESSPROBE, "--help", true, "9808"),
        (LIVENESSPROBE, "--probe-timeout=3", false, "probe-timeout"),
        (LIVENESSPROBE, "--nope", false, "nope"),
    ] {
        let output = start(name, args).wait();
        assert_eq!(output.code == 0, succeeds, "{name} {args}: {output:#?}");
        let text_found = output.stdout.contains(text) || output.stderr.contains(text);
        assert!(text_found, "{name} {args}: {output:#?}");
    }
}

#[test]
fn flags_without_effect_are_accepted() {
    let node = Node::new();
    let flags = "--enable-pprof --automaxprocs=true --logtostderr --connection-timeout=5s -v 5";
    let registrar = start(
        REGISTRAR,
        &format!("{flags} --http-endpoint=127.0.0.1:PORT {}", node.registration_flags()),
    );
    wait_for_state(&registrar, "waiting_for_plugin");
    let livenessprobe =
        start(LIVENESSPROBE, "--feature-gates=A=true --log_dir=/tmp --health-port=PORT");
    assert_eq!(livenessprobe.get("/healthz").0, 500);
}

#[test]
fn the_log_of_a_controller_names_what_is_not_obeyed() {
    let node = Node::new();
    // No request is sent before there is a driver.
    let flags =
        "--master=http://cluster.invalid --logtostderr --worker-threads=many --feature-gates=A=1";
    let attacher = start("csi-attacher", &format!("--csi-address={} {flags}", node.socket()));
    wait_for(|| attacher.stderr().contains("controllers wait for the driver"));
    for text in ["--logtostderr", "--worker-threads", "gate A=1", "without --leader-election"] {
        assert_eq!(attacher.stderr().matches(text).count(), 1, "{}", attacher.stderr());
    }
}

#[test]
fn the_registrar_does_not_wait_for_probe() {
    for plugin in [Node::starting_plugin, Node::broken_plugin] {
        let node = Node::new();
        let _plugin = plugin(&node);
        let flags = format!("--csi-address={} {}", node.socket(), node.registration_flags());
        let _registrar = start(REGISTRAR, &flags);
        node.kubelet("").event("registered", 1);
    }
}

#[test]
fn the_kubelet_decides_about_a_reserved_label() {
    let label = "topology.kubernetes.io/protocol.iscsi=csi.huawei.com";
    let node = Node::new();
    let _plugin = node.plugin_with(&format!("--node-id node-1 --topology {label}"));
    let flags = format!("--csi-address={} {}", node.socket(), node.registration_flags());
    let registrar = start(REGISTRAR, &flags);
    node.kubelet("").event("refused", 1);
    assert!(registrar.stderr().contains(&format!("a kubelet may not add the label {label}")));
    node.kubelet(&format!("--node-label {label}")).event("registered", 1);
    let explanation = run(&format!("explain -e {}", node.socket()));
    assert!(explanation.stdout.contains(label), "{explanation:?}");
    run(&format!("verify -e {}", node.socket())).expect(0, &["CSI-ID-093"]);
}

#[test]
fn the_agent_takes_switches_as_charts_write_them() {
    let flags = "--v=5 --leader-election=true --extra-create-metadata=true --register=false";
    run(&format!("agent -e /csi.sock {flags}")).expect(2, &["nothing to do"]);
}

#[test]
fn a_switch_that_is_false_counts_as_left_out() {
    let (accepted, missing) = ("nothing to do", "needs --leader-election");
    for (flags, expected) in [
        ("--leader-election=false --strict-topology", missing),
        ("--leader-election=false --enable-capacity=true", missing),
        ("--leader-election=false --leader-election-namespace=storage", missing),
        ("--leader-election=false --strict-topology=false", accepted),
        ("--strict-topology=false", accepted),
        ("--leader-election=F --strict-topology=1", missing),
        ("--leader-election=True --immediate-topology --handle-volume-inuse-error", accepted),
        ("--immediate-topology false --handle-volume-inuse-error=0", accepted),
        ("--leader-election=yes", "expected true or false"),
        ("--single-replica --strict-topology", accepted),
        ("--single-replica --leader-election", "cannot be used with"),
        ("--leader-election --strict-topology --enable-capacity=false", accepted),
        ("--leader-election=false --extra-create-metadata", accepted),
        ("--leader-election=false --state-dir=/state", accepted),
        ("--leader-election=true --state-dir=/state --register=false", "cannot be used with"),
        ("--leader-election --leader-election=false", "cannot be used multiple times"),
    ] {
        run(&format!("agent -e /csi.sock {flags}")).expect(2, &[expected]);
    }
}
