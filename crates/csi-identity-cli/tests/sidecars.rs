//! Tests the binary when it is started under a sidecar's name, with that sidecar's flags.

use std::fs;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::thread;

use csi_testkit::{FakePlugin, Fault};

use crate::cli_process::{CliProcess, HttpResponse, run_cli, wait_for};
use crate::test_node::{TestNode, wait_for_registration_state};

const REGISTRAR: &str = "csi-node-driver-registrar";
const LIVENESSPROBE: &str = "livenessprobe";

/// Starts the binary under the name of an upstream sidecar.
fn start_sidecar(name: &str, args: &str) -> CliProcess {
    CliProcess::start_with(args, |command| command.arg0(format!("/{name}")))
}

/// Settings from public Helm charts: the driver name, the registrar's flags, and the flags of
/// livenessprobe.
///
/// `PLUGIN` stands for the driver's directory below `/var/lib/kubelet/plugins`, and `PORT` stands
/// for the port in the chart.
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
fn registrar_and_livenessprobe_work_with_the_flags_of_public_helm_charts() {
    thread::scope(|scope| {
        for (driver, registrar, livenessprobe) in CHARTS {
            scope.spawn(move || assert_chart_flags_work(driver, registrar, livenessprobe));
        }
    });
}

/// Starts the registrar and livenessprobe with the flags of a chart, and asserts that the driver
/// gets registered and is reported as healthy.
fn assert_chart_flags_work(driver: &str, registrar: &str, livenessprobe: &str) {
    let node = TestNode::new();
    let directory = node.path(&format!("plugins/{driver}"));
    fs::create_dir(&directory).unwrap();
    let with_test_paths =
        |flags: &str| flags.replace("/csi/", "PLUGIN/").replace("PLUGIN", &directory);
    let registry = node.path("plugins_registry");
    let kubelet = node.start_kubelet("");
    let _registrar = start_sidecar(
        REGISTRAR,
        &format!("{} --plugin-registration-path={registry}", with_test_paths(registrar)),
    );
    // If the chart sets no port, the default is 9808, which may be in use on this machine.
    let port = if livenessprobe.contains("PORT") { "" } else { "--health-port=PORT" };
    let livenessprobe =
        start_sidecar(LIVENESSPROBE, &format!("{} {port}", with_test_paths(livenessprobe)));
    assert_eq!(livenessprobe.http_get("/healthz").status, 500);

    let socket = format!("{directory}/csi.sock");
    let serve = format!("serve -e {socket} --name {driver} --vendor-version 1 --node-id node-1");
    let _driver = CliProcess::start(&serve);
    assert_eq!(kubelet.wait_for_event("registered", 1)["driver"], driver);
    assert_eq!(kubelet.wait_for_event("GetInfo", 1)["endpoint"], socket);
    assert_eq!(livenessprobe.http_get("/healthz"), HttpResponse { status: 200, body: "ok".into() });
}

#[test]
fn healthz_endpoint_of_the_registrar_sidecar_returns_200_when_the_registration_socket_exists() {
    let node = TestNode::new();
    let flags = node.registration_flags();
    let flags = format!("--csi-address={} {flags} --http-endpoint=127.0.0.1:PORT", node.socket());
    let registrar = start_sidecar(REGISTRAR, &flags);
    assert_eq!(registrar.http_get("/healthz").status, 404);
    let _driver = node.start_driver();
    wait_for(|| registrar.http_get("/healthz").status == 200);
    // The registrar's own health checks must not count as calls from a kubelet.
    wait_for_registration_state(&registrar, "waiting_for_kubelet");
    let _kubelet = node.start_kubelet("");
    wait_for_registration_state(&registrar, "registered");
    assert_eq!(registrar.stop().code, 0);
    assert!(!Path::new(&node.registration_socket()).exists());
}

#[test]
fn sidecars_exit_immediately_if_asked_for_help_or_version_or_if_a_flag_is_invalid() {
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
        let output = start_sidecar(name, args).wait();
        assert_eq!(output.code == 0, succeeds, "{name} {args}: {output:#?}");
        let text_found = output.stdout.contains(text) || output.stderr.contains(text);
        assert!(text_found, "{name} {args}: {output:#?}");
    }
}

#[test]
fn sidecars_accept_upstream_flags_that_have_no_effect() {
    let node = TestNode::new();
    let flags = "--enable-pprof --automaxprocs=true --logtostderr --connection-timeout=5s -v 5";
    let address = format!("--csi-address={}", node.socket());
    let registrar = start_sidecar(
        REGISTRAR,
        &format!("{address} {flags} --http-endpoint=127.0.0.1:PORT {}", node.registration_flags()),
    );
    wait_for_registration_state(&registrar, "waiting_for_plugin");
    let livenessprobe = start_sidecar(
        LIVENESSPROBE,
        &format!("{address} --feature-gates=A=true --log_dir=/tmp --health-port=PORT"),
    );
    assert_eq!(livenessprobe.http_get("/healthz").status, 500);
}

#[test]
fn the_attacher_sidecar_logs_each_ignored_flag_once() {
    let node = TestNode::new();
    // The API server is never contacted, because the controllers wait for a driver first.
    let flags =
        "--master=http://cluster.invalid --logtostderr --worker-threads=many --feature-gates=A=1";
    let attacher =
        start_sidecar("csi-attacher", &format!("--csi-address={} {flags}", node.socket()));
    wait_for(|| attacher.stderr().contains("controllers wait for the driver"));
    for text in ["--logtostderr", "--worker-threads", "gate A=1", "without --leader-election"] {
        assert_eq!(attacher.stderr().matches(text).count(), 1, "{}", attacher.stderr());
    }
}

#[test]
fn the_registrar_sidecar_registers_a_driver_that_is_not_ready() {
    for start_driver in [TestNode::start_unready_driver, TestNode::start_failing_driver] {
        let node = TestNode::new();
        let _driver = start_driver(&node);
        let _registrar = start_registrar(&node);
        node.start_kubelet("").wait_for_event("registered", 1);
    }
}

#[test]
fn the_kubelet_refuses_a_driver_with_a_reserved_topology_label_unless_the_node_already_has_the_label()
 {
    let label = "topology.kubernetes.io/protocol.iscsi=csi.huawei.com";
    let node = TestNode::new();
    let _driver = node.start_driver_with(&format!("--node-id node-1 --topology {label}"));
    let agent = node.start_agent("");
    wait_for(|| agent.stderr().contains(&format!("a kubelet may not add the label {label}")));
    agent.stop();
    let registrar = start_registrar(&node);
    // The kubelet prints its refusal before it notifies the registrar, so it has to keep running.
    let kubelet = node.start_kubelet("");
    kubelet.wait_for_event("refused", 1);
    let output = registrar.wait();
    assert!(output.code == 1 && output.stderr.contains("protocol.iscsi"), "{output:?}");
    drop(kubelet);
    let _registrar = start_registrar(&node);
    node.start_kubelet(&format!("--node-label {label}")).wait_for_event("registered", 1);
    let explanation = run_cli(&format!("explain --role node -e {}", node.socket()));
    assert!(explanation.stdout.contains(label), "{explanation:?}");
    run_cli(&format!("verify --role node -e {}", node.socket())).assert_exit(0, &["CSI-ID-093"]);
}

/// Starts our node-driver-registrar for the driver of a node.
fn start_registrar(node: &TestNode) -> CliProcess {
    let flags = format!("--csi-address={} {}", node.socket(), node.registration_flags());
    start_sidecar(REGISTRAR, &format!("{flags} --http-endpoint=127.0.0.1:PORT"))
}

#[test]
fn the_registrar_sidecar_exits_if_the_kubelet_refuses_a_driver_without_node_info() {
    let node = TestNode::new();
    let _driver = node.start_driver_with("");
    let registrar = start_registrar(&node);
    let _kubelet = node.start_kubelet_for(&registrar, "");
    let output = registrar.wait();
    assert!(output.code == 1 && output.stderr.contains("kubelet refused"), "{output:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_registrar_sidecar_exits_if_the_driver_returns_no_name() {
    for (fault, expected) in [(Fault::NoIdentity, "UNIMPLEMENTED"), (Fault::EmptyName, "name")] {
        let node = TestNode::new();
        let _driver = FakePlugin::start(&node.socket().parse().unwrap(), &[fault]).unwrap();
        let output = start_registrar(&node).wait();
        assert!(output.code == 1 && output.stderr.contains(expected), "{output:?}");
    }
}

#[test]
fn the_registrar_sidecar_exits_if_it_cannot_create_its_socket_unless_another_registrar_has_it() {
    let node = TestNode::new();
    let _driver = node.start_driver();
    let old_registrar = start_registrar(&node);
    wait_for_registration_state(&old_registrar, "waiting_for_kubelet");
    let new_registrar = start_registrar(&node);
    wait_for_registration_state(&new_registrar, "blocked");
    assert_eq!(new_registrar.http_get("/healthz").status, 200);
    old_registrar.stop();
    wait_for_registration_state(&new_registrar, "waiting_for_kubelet");
    new_registrar.stop();

    fs::write(node.registration_socket(), "").unwrap();
    let output = start_registrar(&node).wait();
    assert!(output.code == 1 && output.stderr.contains("is not a socket"), "{output:?}");
}

#[test]
fn the_registrar_sidecar_exits_if_the_kubelet_restarts_while_the_driver_is_down() {
    let node = TestNode::new();
    let driver = node.start_driver();
    let registrar = start_registrar(&node);
    let kubelet = node.start_kubelet_for(&registrar, "");
    wait_for_registration_state(&registrar, "registered");
    drop(kubelet);
    driver.stop();
    let _kubelet = node.start_kubelet("");
    let output = registrar.wait();
    assert!(output.code == 1 && output.stderr.contains("kubelet refused"), "{output:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn livenessprobe_logs_each_change_of_the_drivers_health_once() {
    let node = TestNode::new();
    let driver = FakePlugin::start(&node.socket().parse().unwrap(), &[]).unwrap();
    let flags = format!("--csi-address={} --probe-timeout=60s --health-port=PORT", node.socket());
    let sidecar = start_sidecar(LIVENESSPROBE, &flags);
    assert_eq!(sidecar.http_get("/healthz").status, 200);
    for (faults, status, level, text) in [
        (&[Fault::NotReady][..], 500, "WARN", "not ready"),
        (&[Fault::ProbeFails], 500, "WARN", "INTERNAL"),
        (&[Fault::NotReady], 500, "WARN", "not ready"),
        (&[], 200, "INFO", "healthy again"),
    ] {
        let old_len = sidecar.stderr().len();
        driver.set_faults(faults);
        for _ in 0..2 {
            assert_eq!(sidecar.http_get("/healthz").status, status);
        }
        let log = sidecar.stderr().split_off(old_len);
        assert!(log.lines().count() == 1 && log.contains(level) && log.contains(text), "{log}");
    }
}

#[test]
fn livenessprobe_waits_for_a_paused_driver_until_the_probe_timeout() {
    let node = TestNode::new();
    let driver = node.start_driver();
    driver.pause();
    let flags = format!("--csi-address={} --probe-timeout=2s --health-port=PORT", node.socket());
    let response = start_sidecar(LIVENESSPROBE, &flags).http_get("/healthz");
    assert_eq!(response, HttpResponse { status: 500, body: "no answer within 2s".into() });
}

#[test]
fn agent_command_accepts_boolean_flags_with_an_explicit_true_or_false_value() {
    let flags = "--v=5 --leader-election=true --extra-create-metadata=true --register=false";
    run_cli(&format!("agent -e /csi.sock {flags}")).assert_exit(2, &["nothing to do"]);
}

#[test]
fn agent_command_treats_a_boolean_flag_set_to_false_as_absent_when_checking_flag_conflicts() {
    let accepted = "nothing to do";
    let missing = "needs --leader-election";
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
        run_cli(&format!("agent -e /csi.sock {flags}")).assert_exit(2, &[expected]);
    }
}
