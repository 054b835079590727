//! Each command with a plugin that works, one that does not, and wrong arguments.

use std::fs;

use serde_json::{Value, json};

use crate::cli_process::{Program, binary, free_port, run, wait_for};
use crate::test_node::{Node, wait_for_state};

#[test]
fn usage_errors_exit_with_2_and_write_only_to_stderr() {
    for (args, named) in [
        ("", "Usage"),
        ("sevre", "sevre"),
        ("serve", "--endpoint"),
        ("serve -e /run/csi.sock --vendor-version 1", "name"),
        ("serve -e tcp://host:1 --name a.io --vendor-version 1", "tcp://host:1"),
        ("serve -e /run/csi.sock --name disk_a --vendor-version 1", "disk_a"),
        ("serve -e /run/csi.sock --name a.io --vendor-version 1 --grace soon", "soon"),
        ("agent -e /run/csi.sock", "--http-endpoint"),
        ("agent --http-endpoint :0", "--endpoint"),
        ("wait-registered", "--http-endpoint"),
        ("info", "--endpoint"),
        ("info -e /run/csi.sock -o yaml", "yaml"),
        ("capabilities", "--endpoint"),
        ("probe", "--endpoint"),
        ("probe -e /run/csi.sock --timeout 3", "--timeout"),
        ("explain", "--endpoint"),
        ("doctor disk_a", "disk_a"),
        ("kubelet", "--root-dir"),
        ("kubelet --root-dir /dev/null --fault nope", "nope"),
        ("verify", "--endpoint"),
        ("verify -e /run/csi.sock --profile nope", "nope"),
        ("bench", "--endpoint"),
        ("demo --nope", "--nope"),
        ("config", "check"),
        ("config check", "FILE"),
        ("completions nope", "nope"),
        ("man nope", "nope"),
    ] {
        let output = run(args);
        output.expect(2, &[named]);
        assert_eq!(output.stdout, "", "{args}");
    }
}

#[test]
fn help_names_every_command_and_flag() {
    let commands = [
        "serve",
        "agent",
        "wait-registered",
        "info",
        "capabilities",
        "probe",
        "explain",
        "status",
        "doctor",
        "kubelet",
        "verify",
        "bench",
        "demo",
        "config",
        "completions",
        "man",
    ];
    for args in ["help", "--help", "-h"] {
        run(args).expect(0, &commands);
    }
    for command in commands {
        run(&format!("{command} --help")).expect(0, &["Usage: csi-identity", command]);
    }
    run("help serve").expect(0, &["--vendor-version", "--socket-mode", "CSI_ENDPOINT"]);
    for args in ["--version", "-V"] {
        run(args).expect(0, &["csi-identity", env!("CARGO_PKG_VERSION")]);
    }
}

#[test]
fn completions_and_manual() {
    for shell in ["bash", "zsh", "fish"] {
        run(&format!("completions {shell}")).expect(0, &["wait-registered", "vendor-version"]);
    }
    run("man").expect(0, &[".TH csi-identity 1"]);
}

#[test]
fn info() {
    let node = Node::new();
    let socket = node.socket();
    run(&format!("info -e {socket}")).expect(2, &[&socket]);
    let _plugin = node.plugin_with("--manifest url=https://acme.io");
    run(&format!("info -e {socket}"))
        .expect(0, &["name: disk.acme.io", "vendor_version: 1.2.3", "url: https://acme.io"]);
    let manifest = json!({ "url": "https://acme.io" });
    assert_eq!(
        run(&format!("info -e unix://{socket} -o json")).json(),
        json!({ "name": "disk.acme.io", "vendor_version": "1.2.3", "manifest": manifest })
    );
    let from_environment =
        Program::start_with("info", |command| command.env("CSI_ENDPOINT", &socket));
    from_environment.wait().expect(0, &["disk.acme.io"]);
}

#[test]
fn capabilities() {
    let node = Node::new();
    let socket = node.socket();
    run(&format!("capabilities -e {socket}")).expect(2, &[&socket]);
    let _plugin = node.plugin_with("--capability CONTROLLER_SERVICE --expansion online");
    run(&format!("capabilities -e {socket}")).expect(0, &["CONTROLLER_SERVICE", "ONLINE"]);
    assert_eq!(
        run(&format!("capabilities -e {socket} -o json")).json()["capabilities"],
        json!([
            { "service": { "type": "CONTROLLER_SERVICE" } },
            { "volume_expansion": { "type": "ONLINE" } },
        ])
    );
}

#[test]
fn probe() {
    let node = Node::new();
    let probe = format!("probe -e {}", node.socket());
    run(&probe).expect(2, &[&node.socket()]);
    {
        let _plugin = node.plugin();
        run(&probe).expect(0, &["ready"]);
        assert_eq!(run(&format!("{probe} -o json")).json()["ready"], true);
    }
    {
        let _plugin = node.starting_plugin();
        run(&probe).expect(1, &["not ready"]);
        assert_eq!(run(&format!("{probe} -o json")).json()["ready"], false);
    }
    let _plugin = node.broken_plugin();
    run(&probe).expect(1, &["FAILED_PRECONDITION", "NOT_READY", "pool"]);
    assert_eq!(run(&format!("{probe} -o json")).json()["code"], "FAILED_PRECONDITION");
}

#[test]
fn probe_waits_for_a_plugin() {
    let node = Node::new();
    let wait = format!("probe --wait -e {}", node.socket());
    run(&format!("{wait} --timeout 200ms")).expect(2, &[&node.socket()]);
    let waiting = Program::start(&format!("{wait} --timeout 30s"));
    let file = node.path("ready");
    let check = format!("{{name: file, path: {file}, interval: 100ms, timeout: 100ms}}");
    let _plugin = node.plugin_with_config(&format!("checks: [{check}]"));
    run(&format!("{wait} --timeout 1s")).expect(1, &["not ready"]);
    fs::write(file, "").unwrap();
    waiting.wait().expect(0, &["ready"]);
}

#[test]
fn the_exit_code_does_not_depend_on_a_reader() {
    let node = Node::new();
    let _plugin = node.plugin();
    let (_, closed) = std::io::pipe().unwrap();
    let probe = format!("probe -e {}", node.socket());
    assert_eq!(Program::start_with(&probe, |command| command.stdout(closed)).wait().code, 0);
}

#[test]
fn the_log_can_be_json() {
    let node = Node::new();
    let output = node.plugin_with("--log-format json").stop();
    assert!(output.stderr.contains(&node.socket()), "{output:#?}");
    for line in output.stderr.lines() {
        let event: Value = serde_json::from_str(line).unwrap();
        assert!(event["message"].is_string(), "{event}");
    }
}

#[test]
fn explain() {
    let node = Node::new();
    let explain = format!("explain -e {}", node.socket());
    run(&explain).expect(2, &[&node.socket()]);
    {
        let _plugin = node.plugin();
        let callers = ["kubelet", "node-driver-registrar", "livenessprobe", "external-provisioner"];
        run(&explain).expect(0, &callers);
        run(&format!("{explain} -o json")).json();
    }
    let _plugin = node.broken_plugin();
    run(&explain).expect(1, &["FAILED_PRECONDITION"]);
}

#[test]
fn verify() {
    let node = Node::new();
    let verify = format!("verify -e {}", node.socket());
    run(&verify).expect(2, &[&node.socket()]);
    {
        let _plugin = node.plugin();
        let junit = node.path("report.xml");
        let formats = format!("--format json --format junit={junit}");
        let report = run(&format!("{verify} --profile spec {formats}"));
        assert!(report.code == 0 && report.json().is_object(), "{report:#?}");
        assert!(fs::read_to_string(junit).unwrap().contains("<testsuite"));
        run(&format!("{verify} --profile nomad")).expect(0, &[]);
        // The same socket can have both services.
        for same in [format!("--controller-endpoint {}", node.socket()), "--one-socket".into()] {
            let both = run(&format!("{verify} {same}"));
            assert!(both.code == 0 && !both.stdout.contains("--controller-endpoint"), "{both:#?}");
        }
    }
    let _plugin = node.broken_plugin();
    let output = run(&verify);
    output.expect(1, &["Probe"]);
    // A rule can be left out by its ID.
    let start = output.stdout.find("CSI-ID-").unwrap();
    let rule = &output.stdout[start..start + "CSI-ID-000".len()];
    assert!(!run(&format!("{verify} --skip {rule}")).stdout.contains(rule));
    // Scripts may still name the rules of earlier releases.
    run(&format!("{verify} --skip CSI-ID-160,317,CSI-ID-330:CSIDriver/a/name"))
        .expect(1, &["Probe"]);
}

#[test]
fn verify_starts_and_stops_a_plugin() {
    let verify = |name: &str| {
        let plugin = format!("{} serve --name {name} --vendor-version 1", binary().display());
        Program::start_with("verify --command", |command| command.arg(plugin)).wait()
    };
    verify("disk.acme.io").expect(0, &[]);
    // This one exits at once.
    assert_ne!(verify("disk_acme").code, 0);
    let missing = ["verify", "--command", "/no/such/driver"];
    let missing = Program::start_with("", |command| command.args(missing)).wait();
    missing.expect(2, &["cannot run the command", "/no/such/driver"]);
}

#[test]
fn a_declared_service_that_is_missing_is_found() {
    let plugin = "serve --name disk.acme.io --vendor-version 1 --capability CONTROLLER_SERVICE";
    let plugin = format!("{} {plugin}", binary().display());
    let verify = |options: &str| {
        let verify = format!("verify {options} --only CSI-ID-010,CSI-ID-040 --command");
        Program::start_with(&verify, |command| command.arg(&plugin)).wait()
    };
    verify("").expect(0, &["--one-socket"]);
    verify("--one-socket").expect(1, &["CONTROLLER_SERVICE is declared"]);
}

#[test]
fn verify_lists_its_rules() {
    let list = run("verify --list");
    assert!(list.code == 0 && list.stdout.matches("CSI-ID-").count() > 50, "{list:#?}");
    assert_eq!(run("verify --list --only CSI-ID-301").stdout.matches("CSI-ID-").count(), 1);
    run("explain CSI-ID-301").expect(0, &["BREAKS", "RBAC permissions", "fix"]);
    assert_eq!(run("explain 243 -o json").json()["id"], "CSI-ID-243");
    run("explain CSI-ID-999").expect(2, &["no such rule"]);
}

#[test]
fn verify_tries_the_arguments_of_our_images_on_the_real_parser() {
    let directory = tempfile::tempdir().unwrap();
    let [pod, other] = ["pod.yaml", "other.yaml"].map(|name| directory.path().join(name));
    fs::write(&other, "kind: Namespace").unwrap();
    for (image, arguments, code, words) in [
        ("csi-provisioner", "----http-endpoint=:1", 1, "http-endpoint"),
        ("csi-provisioner", "--timeout=soon", 1, "soon"),
        ("csi-provisioner", "--timeout, $(HIDDEN), -leader-election=True", 0, "passed"),
        ("csi-identity", "agent, --register, --regster-when=ready", 1, "pod.yaml:1"),
        (
            "csi-identity",
            "agent, -e, /a.sock, --controllers=provisioner, --strict-topology",
            1,
            "needs --leader-election",
        ),
        ("csi-identity", "agent, --register, --timeout=$(HIDDEN)", 0, "passed"),
    ] {
        let container = format!("{{image: '{image}:0.1.2', envFrom: [{{}}], args: [{arguments}]}}");
        fs::write(&pod, format!("{{kind: Pod, spec: {{containers: [{container}]}}}}")).unwrap();
        let files = format!("{} {}", other.display(), pod.display());
        run(&format!("verify --manifests {files} --only CSI-ID-320 -o github"))
            .expect(code, &[words]);
    }
}

#[test]
fn bench() {
    let node = Node::new();
    let bench = format!("bench --duration 50ms --warmup 0s -e {}", node.socket());
    run(&bench).expect(2, &[&node.socket()]);
    {
        let _plugin = node.plugin();
        run(&bench).expect(0, &["GetPluginInfo", "GetPluginCapabilities", "Probe", "p99"]);
        let total =
            &run(&format!("{bench} --concurrency 8 --connections 2 -o json")).json()["total"];
        assert!(total["calls"].as_u64() > Some(0), "{total}");
        assert_eq!(total["failed_calls"], 0);
    }
    let _plugin = node.broken_plugin();
    run(&format!("{bench} --rpc probe")).expect(1, &["FAILED_PRECONDITION"]);
}

#[test]
fn demo_leaves_no_folder_behind() {
    let folder = tempfile::tempdir().unwrap();
    // A container may have no such directory.
    let temporary = folder.path().join("tmp");
    let demo = Program::start_with("demo", |command| command.env("TMPDIR", &temporary));
    demo.wait().expect(0, &["disk.acme.io", "registered", "refused"]);
    let mut left = fs::read_dir(temporary).unwrap();
    assert!(left.all(|entry| entry.unwrap().file_type().unwrap().is_file()));
}

#[test]
fn kubelet_waits_for_one_plugin() {
    let node = Node::new();
    let _plugin = node.plugin();
    let _agent = node.agent("");
    let once = format!("kubelet --root-dir {} --once --expect", node.path(""));
    run(&format!("{once} disk.acme.io")).expect(0, &["registered disk.acme.io"]);
    run(&format!("{once} other.acme.io --timeout 200ms")).expect(1, &[]);
    run(&format!("{once} disk.acme.io --fault refuse=full")).expect(1, &["refused disk.acme.io"]);
    run("kubelet --root-dir /dev/null/kubelet").expect(2, &["/dev/null/kubelet"]);
}

#[test]
fn kubelet_writes_objects_and_a_trace() {
    let node = Node::new();
    let _plugin = node.plugin_with("--node-id node-1 --topology acme.io/zone=z1");
    let _agent = node.agent("");
    let (objects, trace) = (node.path("objects.yaml"), node.path("trace.md"));
    let kubelet = node.kubelet(&format!("--objects {objects} --trace {trace}"));
    kubelet.event("registered", 1);
    wait_for(|| fs::read_to_string(&objects).unwrap().contains("nodeID: node-1"));
    let objects = fs::read_to_string(objects).unwrap();
    for line in ["kind: Node", "acme.io/zone: z1", "kind: CSINode", "name: disk.acme.io"] {
        assert!(objects.contains(line), "{objects}");
    }
    assert_eq!(kubelet.0.stop().code, 0);
    assert!(fs::read_to_string(trace).unwrap().contains("NodeGetInfo"));
}

#[test]
fn wait_registered() {
    let node = Node::new();
    let file = node.path("state.json");
    let over_http = format!("wait-registered --http-endpoint 127.0.0.1:{}", free_port());
    run(&format!("{over_http} --timeout 200ms")).expect(2, &[]);
    let from_file = format!("wait-registered --state-file {file}");
    run(&format!("{from_file} --timeout 200ms")).expect(2, &[&file]);

    let waiting = Program::start(&from_file);
    let agent = node.agent(&format!("--state-file {file}"));
    wait_for_state(&agent, "waiting_for_plugin");
    let over_http = format!("wait-registered --http-endpoint 127.0.0.1:{}", agent.port());
    for command in [&over_http, &from_file] {
        let output = run(&format!("{command} --timeout 500ms"));
        assert_eq!(output.code, 1);
        assert!(format!("{output:?}").contains("waiting_for_plugin"), "{output:#?}");
    }
    let _plugin = node.plugin();
    let _kubelet = node.kubelet_for(&agent, "");
    run(&over_http).expect(0, &["registered"]);
    waiting.wait().expect(0, &["registered"]);
    wait_for(|| run(&from_file).code == 0);
}
