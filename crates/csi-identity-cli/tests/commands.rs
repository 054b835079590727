//! Tests each command with a healthy driver, a failing driver, and invalid arguments.

use std::fs;
use std::io::Write;
use std::os::unix::fs::symlink;
use std::path::Path;

use serde_json::{Value, json};

use crate::cli_process::{
    CliOutput, CliProcess, all_commands, free_port, poll_until_some, run_cli, serve_in_shell,
    temp_dir, wait_for,
};
use crate::test_node::{TestNode, wait_for_registration_state};

#[test]
fn usage_errors_exit_with_2_and_write_only_to_stderr() {
    for (args, expected_text) in [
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
        ("verify", "--command"),
        ("verify", "--manifests"),
        ("serve --name a.io --version 1", "--vendor-version"),
        ("-v kubelet -V 1.30 --once", "takes no value"),
        ("verify -e /run/csi.sock --profile nope", "nope"),
        ("bench", "--endpoint"),
        ("demo --nope", "--nope"),
        ("config", "check"),
        ("config check", "FILE"),
        ("completions nope", "nope"),
        ("man nope", "nope"),
    ] {
        let output = run_cli(args);
        output.assert_exit(2, &[expected_text]);
        assert_eq!(output.stdout, "", "{args}");
    }
}

#[test]
fn the_help_output_lists_the_subcommands_and_their_flags() {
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
        run_cli(args).assert_exit(0, &commands);
    }
    for command in commands {
        run_cli(&format!("{command} --help")).assert_exit(0, &["Usage: csi-identity", command]);
    }
    run_cli("help serve").assert_exit(0, &["--vendor-version", "--socket-mode", "CSI_ENDPOINT"]);
    for args in ["--version", "-V", "serve --version", "config check -V", "-V serve"] {
        run_cli(args).assert_exit(0, &["csi-identity", env!("CARGO_PKG_VERSION")]);
    }
}

#[test]
fn the_short_help_of_each_command_fits_on_one_screen_and_points_to_the_long_help() {
    for command in all_commands().into_iter().chain([String::new()]) {
        let help = run_cli(&format!("{command} -h"));
        help.assert_exit(0, &["Use --help to see all flags"]);
        assert_fits_on_one_screen(&help.stdout);
    }
    run_cli("agent -h").assert_exit(0, &["deploy/controller.yaml"]);
    run_cli("agent --help").assert_exit(0, &["deploy/controller.yaml", "--kube-api-qps"]);
}

#[track_caller]
fn assert_fits_on_one_screen(text: &str) {
    assert!(text.lines().count() <= 45 && text.lines().all(|line| line.len() <= 100), "{text}");
}

#[test]
fn an_agent_with_controllers_names_the_missing_flag_and_reads_no_unnamed_kubeconfig() {
    let node = TestNode::new();
    let agent = format!("agent --csi-address {} --controllers provisioner", node.socket());
    run_cli(&agent).assert_exit(2, &["--leader-election for network storage", "--state-dir"]);
    let kubeconfig = node.path("kubeconfig");
    fs::write(&kubeconfig, "an invalid file, which would cause another error").unwrap();
    let agent = format!("{agent},attacher,resizer,snapshotter --leader-election");
    let output =
        CliProcess::start_with(&agent, |command| command.env("KUBECONFIG", &kubeconfig)).wait();
    output.assert_exit(2, &["outside a pod, set --kubeconfig"]);
    assert_eq!(output.stderr.matches("not found").count(), 1, "{output:#?}");
}

#[test]
fn a_driver_registers_with_a_relative_registration_directory() {
    let node = TestNode::new();
    let _driver = node.start_driver();
    let agent = format!(
        "agent -e {} --register --plugin-registration-path plugins_registry",
        node.socket()
    );
    let _agent = CliProcess::start_with(&agent, |command| command.current_dir(node.path("")));
    node.start_kubelet("").wait_for_event("registered", 1);
}

#[test]
fn serve_command_needs_no_version_for_a_single_response_with_the_name_flag() {
    let node = TestNode::new();
    let socket = node.socket();
    let file = node.path("response.json");
    fs::write(&file, r#"{"ready": true}"#).unwrap();
    let _driver = CliProcess::start(&format!("serve -e {socket} --config {file} --name a.io"));
    run_until_connected(&format!("info -e {socket}")).assert_exit(0, &["a.io", "0.0.0"]);
}

#[test]
fn a_change_of_readiness_is_logged_in_plain_words() {
    let log = TestNode::new().start_driver().stop().stderr;
    assert!(log.contains(r#"readiness="stopping" reason="shutting down""#), "{log}");
}

#[test]
fn completions_command_prints_a_shell_script_and_man_command_prints_a_manual_page() {
    for shell in ["bash", "zsh", "fish"] {
        run_cli(&format!("completions {shell}"))
            .assert_exit(0, &["wait-registered", "vendor-version"]);
    }
    run_cli("man").assert_exit(0, &[".TH csi-identity 1"]);
}

#[test]
fn info_command_prints_the_name_version_and_manifest_of_the_driver() {
    let node = TestNode::new();
    let socket = node.socket();
    run_cli(&format!("info -e {socket}")).assert_exit(2, &[&socket]);
    let _driver = node.start_driver_with("--manifest url=https://acme.io");
    run_cli(&format!("info -e {socket}"))
        .assert_exit(0, &["name: disk.acme.io", "vendor_version: 1.2.3", "url: https://acme.io"]);
    let manifest = json!({ "url": "https://acme.io" });
    assert_eq!(
        run_cli(&format!("info -e unix://{socket} -o json")).json(),
        json!({ "name": "disk.acme.io", "vendor_version": "1.2.3", "manifest": manifest })
    );
    let from_environment =
        CliProcess::start_with("info", |command| command.env("CSI_ENDPOINT", &socket));
    from_environment.wait().assert_exit(0, &["disk.acme.io"]);
}

#[test]
fn capabilities_command_prints_the_capabilities_that_the_driver_declares() {
    let node = TestNode::new();
    let socket = node.socket();
    run_cli(&format!("capabilities -e {socket}")).assert_exit(2, &[&socket]);
    let _driver = node.start_driver_with("--capability CONTROLLER_SERVICE --expansion online");
    run_cli(&format!("capabilities -e {socket}")).assert_exit(0, &["CONTROLLER_SERVICE", "ONLINE"]);
    assert_eq!(
        run_cli(&format!("capabilities -e {socket} -o json")).json()["capabilities"],
        json!([
            { "service": { "type": "CONTROLLER_SERVICE" } },
            { "volume_expansion": { "type": "ONLINE" } },
        ])
    );
}

#[test]
fn probe_command_reports_the_readiness_of_the_driver_in_its_output_and_exit_code() {
    let node = TestNode::new();
    let probe = format!("probe -e {}", node.socket());
    run_cli(&probe).assert_exit(2, &[&node.socket()]);
    {
        let _driver = node.start_driver();
        run_cli(&probe).assert_exit(0, &["ready"]);
        assert_eq!(run_cli(&format!("{probe} -o json")).json()["ready"], true);
    }
    {
        let _driver = node.start_unready_driver();
        run_cli(&probe).assert_exit(1, &["not ready"]);
        assert_eq!(run_cli(&format!("{probe} -o json")).json()["ready"], false);
    }
    let _driver = node.start_failing_driver();
    run_cli(&probe).assert_exit(1, &["FAILED_PRECONDITION", "NOT_READY", "pool"]);
    assert_eq!(run_cli(&format!("{probe} -o json")).json()["code"], "FAILED_PRECONDITION");
}

/// Runs a command with a short timeout until it gets a response, which a busy machine can delay.
fn run_until_connected(args: &str) -> CliOutput {
    poll_until_some(|| Some(run_cli(args)).filter(|output| output.code != 2))
}

#[test]
fn probe_command_with_wait_flag_retries_until_the_driver_is_ready() {
    let node = TestNode::new();
    let wait = format!("probe --wait -e {}", node.socket());
    run_cli(&format!("{wait} --timeout 200ms")).assert_exit(2, &[&node.socket()]);
    let waiting = CliProcess::start(&format!("{wait} --timeout 10m -v"));
    wait_for(|| waiting.stderr().contains("no socket"));
    let file = node.path("ready");
    let check = format!("{{name: file, path: {file}, interval: 100ms}}");
    let _driver = node.start_driver_with_config(&format!("checks: [{check}]"));
    run_until_connected(&format!("{wait} --timeout 1s")).assert_exit(1, &["not ready"]);
    fs::write(file, "").unwrap();
    waiting.wait().assert_exit(0, &["ready"]);
}

#[test]
fn probe_command_with_wait_flag_retries_after_an_error_of_the_driver() {
    let node = TestNode::new();
    let file = node.path("ready");
    let check = format!("{{name: file, path: {file}, interval: 100ms}}");
    let _driver =
        node.start_driver_with_config(&format!("checks: [{check}]\nwhile_starting: error"));
    let wait = format!("probe --wait -e {}", node.socket());
    run_until_connected(&format!("{wait} --timeout 1s")).assert_exit(1, &["NOT_READY"]);
    let waiting = CliProcess::start(&format!("{wait} --timeout 10m -v"));
    wait_for(|| waiting.stderr().contains("NOT_READY"));
    fs::write(file, "").unwrap();
    waiting.wait().assert_exit(0, &["ready"]);
}

#[test]
fn a_closed_stdout_pipe_does_not_change_the_exit_code() {
    let node = TestNode::new();
    let _driver = node.start_driver();
    let (_, mut closed_pipe) = std::io::pipe().unwrap();
    // A child process of another test holds the reading end until its exec.
    wait_for(|| closed_pipe.write(b"\n").is_err());
    let probe = format!("probe -e {}", node.socket());
    assert_eq!(
        CliProcess::start_with(&probe, |command| command.stdout(closed_pipe)).wait().code,
        0
    );
}

#[test]
fn the_json_log_format_writes_one_json_object_per_line() {
    let node = TestNode::new();
    let output = node.start_driver_with("--log-format json").stop();
    assert!(output.stderr.contains(&node.socket()), "{output:#?}");
    for line in output.stderr.lines() {
        let event: Value = serde_json::from_str(line).unwrap();
        assert!(event["message"].is_string(), "{event}");
    }
}

#[test]
fn explain_command_exits_with_0_for_a_healthy_driver_and_with_1_if_probe_returns_an_error() {
    let node = TestNode::new();
    let explain = format!("explain --one-socket -e {}", node.socket());
    run_cli(&explain).assert_exit(2, &[&node.socket()]);
    {
        let _driver = node.start_driver();
        let callers = ["kubelet", "node-driver-registrar", "livenessprobe", "external-provisioner"];
        run_cli(&explain).assert_exit(0, &callers);
        run_cli(&format!("{explain} -o json")).json();
    }
    let _driver = node.start_failing_driver();
    run_cli(&explain).assert_exit(1, &["FAILED_PRECONDITION"]);
}

#[test]
fn verify_command_exits_with_0_for_a_healthy_driver_and_with_1_if_probe_returns_an_error() {
    let node = TestNode::new();
    let verify = format!("verify -e {}", node.socket());
    run_cli(&verify).assert_exit(2, &[&node.socket()]);
    {
        let _driver = node.start_driver();
        let junit = node.path("report.xml");
        let formats = format!("--format json --format junit={junit}");
        let report = run_cli(&format!("{verify} --role node --profile spec {formats}"));
        assert!(report.code == 0 && report.json().is_object(), "{report:#?}");
        assert!(fs::read_to_string(junit).unwrap().contains("<testsuite"));
        run_cli(&format!("{verify} --role node --profile nomad")).assert_exit(0, &[]);
        // One socket may serve both the Controller service and the Node service.
        for flag in [format!("--controller-endpoint {}", node.socket()), "--one-socket".into()] {
            let both = run_cli(&format!("{verify} {flag}"));
            assert!(both.code == 0 && !both.stdout.contains("--controller-endpoint"), "{both:#?}");
        }
    }
    let _driver = node.start_failing_driver();
    let output = run_cli(&verify);
    output.assert_exit(1, &["Probe"]);
    // A rule can be skipped by its ID.
    let start = output.stdout.find("CSI-ID-").unwrap();
    let rule = &output.stdout[start..start + "CSI-ID-000".len()];
    assert!(!run_cli(&format!("{verify} --skip {rule}")).stdout.contains(rule));
}

#[test]
fn verify_command_starts_the_driver_from_a_shell_command_and_reports_a_failed_start() {
    let verify = |name: &str| {
        let driver = serve_in_shell(&format!("--name {name}"));
        CliProcess::start_with("verify --command", |command| command.arg(driver)).wait()
    };
    verify("disk.acme.io").assert_exit(0, &[]);
    // This driver exits immediately, because its name is invalid.
    assert_ne!(verify("disk_acme").code, 0);
    let missing = ["verify", "--command", "/no/such/driver"];
    let missing = CliProcess::start_with("", |command| command.args(missing)).wait();
    missing.assert_exit(2, &["cannot run the command", "/no/such/driver"]);
}

#[test]
fn verify_command_reports_a_declared_but_missing_service_if_told_that_the_driver_has_a_single_socket()
 {
    let driver = serve_in_shell("--name disk.acme.io --capability CONTROLLER_SERVICE");
    let verify = |options: &str| {
        let verify = format!("verify {options} --only CSI-ID-010,CSI-ID-040 --command");
        CliProcess::start_with(&verify, |command| command.arg(&driver)).wait()
    };
    let output = verify("");
    assert!(output.code == 2 && output.stdout.contains("needs --one-socket"), "{output:#?}");
    verify("--one-socket").assert_exit(1, &["CONTROLLER_SERVICE is declared"]);
}

#[test]
fn verify_command_lists_its_conformance_rules_and_explain_command_describes_one_rule() {
    let list = run_cli("verify --list");
    assert!(list.code == 0 && list.stdout.matches("CSI-ID-").count() > 50, "{list:#?}");
    assert_eq!(run_cli("verify --list --only CSI-ID-301").stdout.matches("CSI-ID-").count(), 1);
    run_cli("explain CSI-ID-301").assert_exit(0, &["BREAKS", "RBAC permissions", "fix"]);
    assert_eq!(run_cli("explain 243 -o json").json()["id"], "CSI-ID-243");
    run_cli("explain CSI-ID-999").assert_exit(2, &["no such rule"]);
}

#[test]
fn verify_command_reports_invalid_arguments_of_csi_identity_containers_in_manifests() {
    let directory = temp_dir();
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
        run_cli(&format!("verify --manifests {files} --only CSI-ID-320 -o github"))
            .assert_exit(code, &[words]);
    }
}

#[test]
fn bench_command_measures_each_rpc_and_exits_with_1_if_calls_fail() {
    let node = TestNode::new();
    let bench = format!("bench --duration 50ms --warmup 0s -e {}", node.socket());
    run_cli(&bench).assert_exit(2, &[&node.socket()]);
    {
        let _driver = node.start_driver();
        run_cli(&bench).assert_exit(0, &["GetPluginInfo", "GetPluginCapabilities", "Probe", "p99"]);
        let total =
            &run_cli(&format!("{bench} --concurrency 8 --connections 2 -o json")).json()["total"];
        assert!(total["calls"].as_u64() > Some(0), "{total}");
        assert_eq!(total["failed_calls"], 0);
    }
    let _driver = node.start_failing_driver();
    run_cli(&format!("{bench} --rpc probe")).assert_exit(1, &["FAILED_PRECONDITION"]);
}

#[test]
fn demo_command_shows_the_three_calls_in_order_on_one_screen() {
    let demo = run_cli("demo");
    assert_eq!((demo.code, &*demo.stderr), (0, ""));
    assert_fits_on_one_screen(&demo.stdout);
    assert_eq!(demo.stdout.matches("NOT_READY").count(), 1, "{}", demo.stdout);
    let mut rest = demo.stdout.as_str();
    for text in [
        "GetPluginInfo",
        "disk.acme.io",
        "GetPluginCapabilities",
        "CONTROLLER_SERVICE",
        "ready: false",
        "backend: cannot connect",
        "ready: true",
        "  registered",
        "ready: false",
        "Only a restart helps",
        "FAILED_PRECONDITION: NOT_READY",
        "csi-identity verify",
    ] {
        rest = rest.split_once(text).unwrap_or_else(|| panic!("no {text:?} in {rest}")).1;
    }
}

#[test]
fn demo_command_with_verbose_flag_adds_the_kubelets_calls_and_the_drivers_log() {
    let demo = run_cli("demo --verbose");
    demo.assert_exit(0, &["GetPluginInfo", "NodeGetInfo"]);
    assert!(demo.stderr.contains("driver registered"), "{demo:#?}");
}

#[test]
fn demo_command_works_with_a_long_tmpdir_and_removes_its_temporary_directory() {
    let directory = temp_dir();
    // The directory does not exist yet, because a container image may lack it too.
    let temporary = directory.path().join("long name".repeat(15));
    let demo = CliProcess::start_with("demo", |command| command.env("TMPDIR", &temporary)).wait();
    demo.assert_exit(0, &["disk.acme.io", "registered", "refused"]);
    let mut words = demo.stdout.split_whitespace();
    let node = Path::new(words.find_map(|word| word.strip_suffix("/plugins_registry")).unwrap());
    assert!(node.is_absolute() && !node.exists(), "{node:?}");
    assert_eq!(fs::read_dir(temporary).unwrap().count(), 0);
}

#[test]
fn verify_command_starts_a_driver_with_any_usable_tmpdir_and_keeps_the_log_there() {
    let directory = temp_dir();
    let long = directory.path().join("x".repeat(150));
    let link = directory.path().join("link");
    symlink(&long, &link).unwrap();
    let serve = serve_in_shell("--name disk.acme.io --endpoint $CSI_ENDPOINT");
    let driver = format!(r#"ls "$TMPDIR"/csi-driver-*.log && {serve}"#);
    for temporary in [long, link, directory.path().join("a b%20#?"), "relative".into()] {
        let verify = CliProcess::start_with("verify --command", |command| {
            command.arg(&driver).env("TMPDIR", &temporary).current_dir(&directory)
        });
        verify.wait().assert_exit(0, &["disk.acme.io"]);
        assert_eq!(fs::read_dir(directory.path().join(temporary)).unwrap().count(), 0);
    }
}

#[test]
fn an_unusable_tmpdir_is_named_by_the_commands_that_need_temporary_files() {
    let node = TestNode::new();
    let file = node.path("file");
    fs::write(&file, "").unwrap();
    let run =
        |args: &str| CliProcess::start_with(args, |command| command.env("TMPDIR", &file)).wait();
    let with_log = format!("verify --command true --log {}", node.path("log"));
    for args in ["demo", "verify --command true", &with_log] {
        run(args).assert_exit(2, &[&format!("expected a writable TMPDIR, got {file}")]);
    }
    let _driver = node.start_driver();
    run(&format!("verify -e {}", node.socket())).assert_exit(0, &[]);
}

#[test]
fn simulated_kubelet_in_one_shot_mode_reports_by_exit_code_whether_the_expected_driver_registered()
{
    let node = TestNode::new();
    let _driver = node.start_driver();
    let _agent = node.start_agent("");
    let once = format!("kubelet --root-dir {} --once --expect", node.path(""));
    run_cli(&format!("{once} disk.acme.io")).assert_exit(0, &["registered disk.acme.io"]);
    run_cli(&format!("{once} other.acme.io --timeout 200ms")).assert_exit(1, &[]);
    run_cli(&format!("{once} disk.acme.io --fault refuse=full"))
        .assert_exit(1, &["refused disk.acme.io"]);
    run_cli("kubelet --root-dir /dev/null/kubelet").assert_exit(2, &["/dev/null/kubelet"]);
}

#[test]
fn simulated_kubelet_writes_its_kubernetes_objects_and_its_call_trace_to_files() {
    let node = TestNode::new();
    let _driver = node.start_driver_with("--node-id node-1 --topology acme.io/zone=z1");
    let _agent = node.start_agent("");
    let objects = node.path("objects.yaml");
    let trace = node.path("trace.md");
    let kubelet = node.start_kubelet(&format!("--objects {objects} --trace {trace}"));
    kubelet.wait_for_event("registered", 1);
    wait_for(|| fs::read_to_string(&objects).unwrap().contains("nodeID: node-1"));
    let objects = fs::read_to_string(objects).unwrap();
    for line in ["kind: Node", "acme.io/zone: z1", "kind: CSINode", "name: disk.acme.io"] {
        assert!(objects.contains(line), "{objects}");
    }
    assert_eq!(kubelet.0.stop().code, 0);
    assert!(fs::read_to_string(trace).unwrap().contains("NodeGetInfo"));
}

#[test]
fn a_node_id_with_markup_stays_text_in_the_trace_of_the_simulated_kubelet() {
    let node = TestNode::new();
    let config = node.path("driver.yaml");
    fs::write(&config, r#"node: {node_id: "a\r```\r<img src=x>%%{init}"}"#).unwrap();
    let _driver = node.start_driver_with(&format!("--config {config}"));
    let _agent = node.start_agent("");
    let trace = node.path("trace.md");
    let kubelet = node.start_kubelet(&format!("--trace {trace}"));
    kubelet.wait_for_event("NodeGetInfo", 1);
    kubelet.0.stop();
    let trace = fs::read_to_string(trace).unwrap();
    assert!(trace.contains(r"a\r#96;#96;#96;\r#60;img src=x>#37;#37;{init}"), "{trace}");
    assert!(!trace.contains(['\r', '<']) && trace.matches("```").count() == 2, "{trace}");
}

#[test]
fn wait_registered_command_succeeds_only_after_the_kubelet_registers_the_driver() {
    let node = TestNode::new();
    let file = node.path("state.json");
    let over_http = format!("wait-registered --http-endpoint 127.0.0.1:{}", free_port());
    run_cli(&format!("{over_http} --timeout 200ms")).assert_exit(2, &[]);
    let from_file = format!("wait-registered --state-file {file}");
    run_cli(&format!("{from_file} --timeout 200ms")).assert_exit(2, &[&file]);

    let waiting = CliProcess::start(&from_file);
    let agent = node.start_agent(&format!("--state-file {file}"));
    wait_for_registration_state(&agent, "waiting_for_plugin");
    let over_http = format!("wait-registered --http-endpoint 127.0.0.1:{}", agent.port());
    for command in [&over_http, &from_file] {
        let output = run_until_connected(&format!("{command} --timeout 500ms"));
        assert_eq!(output.code, 1);
        assert!(format!("{output:?}").contains("waiting_for_plugin"), "{output:#?}");
    }
    let _driver = node.start_driver();
    let _kubelet = node.start_kubelet_for(&agent, "");
    run_cli(&over_http).assert_exit(0, &["registered"]);
    waiting.wait().assert_exit(0, &["registered"]);
    wait_for(|| run_cli(&from_file).code == 0);
}
