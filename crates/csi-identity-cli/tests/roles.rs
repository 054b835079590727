//! Tests which services the commands call on a running driver, and how they report its end.

use serde_json::Value;

use crate::cli_process::{CliProcess, all_commands, run_cli, serve_in_shell, wait_for};
use crate::fragile_driver::FragileDriver;
use crate::test_node::{TestNode, wait_for_registration_state};

#[test]
fn a_node_plugin_and_a_controller_survive_each_command_that_takes_an_endpoint() {
    let takes_endpoint =
        |command: &String| run_cli(&format!("{command} --help")).stdout.contains("-e, --endpoint");
    let commands: Vec<_> = all_commands().into_iter().filter(takes_endpoint).collect();
    assert!(commands.contains(&"verify".to_owned()), "{commands:?}");
    for (driver, role) in
        [(FragileDriver::node_plugin(), "node"), (FragileDriver::controller(), "controller")]
    {
        for command in &commands {
            let line = format!("{command} -e {}", driver.socket);
            match command.as_str() {
                "serve" => {
                    run_cli(&format!("{line} --name a.io --vendor-version 1")).assert_exit(2, &[]);
                }
                "agent" => {
                    let agent =
                        CliProcess::start(&format!("{line} --http-endpoint 127.0.0.1:PORT"));
                    wait_for(|| agent.http_get("/healthz").status == 200);
                }
                "bench" => {
                    run_cli(&format!("{line} --duration 50ms --warmup 0s")).assert_exit(0, &[]);
                }
                "verify" | "explain" => {
                    run_cli(&line).assert_exit(0, &[]);
                    run_cli(&format!("{line} --role {role}")).assert_exit(0, &[]);
                }
                _ => run_cli(&line).assert_exit(0, &[]),
            }
            assert_eq!(driver.fatal_calls(), [""; 0], "{line}");
        }
    }
}

#[test]
fn a_node_plugin_survives_its_registration_by_the_agent() {
    let driver = FragileDriver::node_plugin();
    let node = TestNode::new();
    std::os::unix::fs::symlink(&driver.socket, node.socket()).unwrap();
    wait_for_registration_state(&node.start_agent(""), "waiting_for_kubelet");
    assert!(driver.has_received("Node/NodeGetInfo"));
    assert_eq!(driver.fatal_calls(), [""; 0]);
}

#[test]
fn without_a_role_only_identity_is_called_and_each_report_names_the_flag_for_the_rest() {
    let driver = FragileDriver::ending_at(|call| !call.starts_with("Identity/"));
    let run = |command: &str| run_cli(&format!("{command} -e {}", driver.socket));
    for command in ["verify", "verify --only CSI-ID-015", "explain"] {
        let output = run(command);
        output.assert_exit(0, &[]);
        let last_line = output.stdout.lines().last().unwrap();
        for words in ["Node and Controller", "--role node", "--role controller", "--one-socket"] {
            assert!(last_line.contains(words), "{output:#?}");
        }
        assert_eq!(run(&format!("{command} -o json")).json()["uncalled"], last_line);
    }
    for format in ["junit", "markdown", "github"] {
        run(&format!("verify --only CSI-ID-015 -o {format}")).assert_exit(0, &["--role node"]);
    }
    let report = run("verify -o json").json();
    for (numbers, flag) in [
        (&[46, 47, 54, 55, 80, 88, 89][..], "--role node"),
        (&[31, 40, 41, 52, 57, 72, 98], "--role controller"),
        (&[43, 45], "--command"),
    ] {
        for &number in numbers {
            let rule = rule(&report, number);
            assert_eq!(rule["result"], "not_tested", "{rule}");
            assert!(rule["seen"].as_str().unwrap().contains(flag), "{rule}");
        }
    }
    let explanation = run("explain -o json").json();
    for name in ["node-driver-registrar", "kubelet", "external-provisioner", "Nomad"] {
        assert_eq!(outcome(&explanation, name), "not tested");
    }
    assert_eq!(outcome(&explanation, "livenessprobe"), "works");
    for rules in ["080", "010,080"] {
        let output = run(&format!("verify --only {rules}"));
        assert!(output.code == 2 && output.stdout.contains("needs --role node"), "{output:#?}");
    }
    assert_eq!(driver.fatal_calls(), [""; 0]);
}

#[test]
fn a_role_tests_its_own_service_and_names_the_flag_for_the_other_service() {
    let node = (FragileDriver::node_plugin(), "node", 89, "kubelet");
    let controller = (FragileDriver::controller(), "controller", 52, "external-provisioner");
    for ((driver, role, own_rule, own_caller), (_, other_role, other_rule, other_caller)) in
        [(&node, &controller), (&controller, &node)]
    {
        let run = |command: &str| run_cli(&format!("{command} -e {} --role {role}", driver.socket));
        let report = run("verify -o json").json();
        assert_eq!(rule(&report, *own_rule)["result"], "passed");
        assert_eq!(rule(&report, *other_rule)["result"], "not_tested");
        let explanation = run("explain -o json").json();
        assert_eq!(outcome(&explanation, own_caller), "works");
        assert_eq!(outcome(&explanation, "Nomad"), "works");
        assert_eq!(outcome(&explanation, other_caller), "not tested");
        for command in ["verify", "explain"] {
            let text = run(command).stdout;
            let last_line = text.lines().last().unwrap();
            assert!(last_line.contains(&format!("--role {other_role}")), "{text}");
        }
    }
}

#[test]
fn with_two_sockets_neither_gets_the_calls_of_the_other() {
    let node = FragileDriver::node_plugin();
    let controller = FragileDriver::controller();
    let sockets = format!("-e {} --controller-endpoint {}", node.socket, controller.socket);
    let report = run_cli(&format!("verify {sockets} --empty-requests -o json")).json();
    assert_eq!([node.fatal_calls(), controller.fatal_calls()].concat(), [""; 0]);
    for number in [27, 40, 46, 52, 57, 89] {
        assert_eq!(rule(&report, number)["result"], "passed", "{number}");
    }
    assert!(controller.has_received("Controller/CreateVolume"));
    assert_eq!(report["uncalled"], Value::Null);
}

#[test]
fn an_undeclared_service_is_called_only_on_a_driver_that_verify_has_started() {
    let driver = FragileDriver::ending_at(|call| {
        call.starts_with("GroupController/") || call.starts_with("SnapshotMetadata/")
    });
    for command in ["verify", "explain"] {
        run_cli(&format!("{command} -e {} --one-socket", driver.socket)).assert_exit(0, &[]);
    }
    let serve = serve_in_shell("--name disk.acme.io --node-id node-1");
    let verify = |flags: &str| {
        let verify = format!("verify -o json {flags} --command");
        CliProcess::start_with(&verify, |command| command.arg(&serve)).wait().json()
    };
    let report = verify("");
    assert_eq!(rule(&report, 43)["seen"], "the socket has no GroupController service");
    assert_eq!(rule(&report, 89)["result"], "passed");
    assert_eq!(report["uncalled"], Value::Null);
    // A role also limits the calls to a driver that `verify` has started.
    let report = verify("--role node");
    assert!(rule(&report, 41)["seen"].as_str().unwrap().contains("--role controller"));
    assert_eq!(rule(&report, 176)["result"], "passed");
    // This controller is not a process of the command.
    let report = verify(&format!("--controller-endpoint {}", driver.socket));
    assert_eq!(rule(&report, 52)["result"], "passed");
    assert_eq!(driver.fatal_calls(), [""; 0]);
}

#[test]
fn a_role_whose_service_is_missing_does_not_pass() {
    let node = TestNode::new();
    let run = |command: &str| run_cli(&format!("{command} -e {}", node.socket()));
    {
        let _driver = node.start_driver();
        let output = run("verify --role controller");
        assert!(output.code == 2 && output.stdout.contains("no Controller service"), "{output:#?}");
    }
    let _driver = node.start_driver_with("--capability CONTROLLER_SERVICE");
    for command in ["verify", "explain"] {
        run(&format!("{command} --role controller"))
            .assert_exit(1, &["CONTROLLER_SERVICE is declared"]);
    }
    let output = run("verify --role node");
    assert!(output.code == 2 && output.stdout.contains("no Node service"), "{output:#?}");
    run("explain --role node").assert_exit(2, &["no Node service"]);
}

#[test]
fn flags_that_contradict_a_role_or_need_one_are_refused() {
    for (args, words) in [
        ("verify -e /no/csi.sock --role node --one-socket", "--one-socket"),
        ("verify -e /no/csi.sock --role node --controller-endpoint /no/b", "--controller-endpoint"),
        ("verify -e /no/csi.sock --role node --volumes", "--volumes"),
        ("verify -e /no/csi.sock --empty-requests", "--empty-requests needs"),
        ("verify --role node --list", "--list"),
        ("explain -e /no/csi.sock --role node --one-socket", "--one-socket"),
        ("explain CSI-ID-301 --role node", "cannot be used with"),
    ] {
        run_cli(args).assert_exit(2, &["--role", words]);
    }
    run_cli("verify --role node --manifests -").assert_exit(2, &["need --endpoint or --command"]);
}

#[test]
fn a_driver_that_ends_gets_one_finding_that_names_the_call_whatever_rules_are_selected() {
    for flags in ["", "--only CSI-ID-015", "--skip CSI-ID-008", "--profile spec"] {
        for driver in [FragileDriver::node_plugin(), FragileDriver::node_plugin().with_supervisor()]
        {
            let verify = format!("verify -e {} --one-socket -o json {flags}", driver.socket);
            assert_ended_during(&verify, "ControllerGetCapabilities");
            assert_eq!(driver.fatal_calls().len(), 1, "{flags}");
            assert!(!driver.has_received("Node/NodeGetInfo"), "{flags}");
        }
    }
}

#[test]
fn only_the_rules_about_earlier_responses_are_tested_after_a_driver_has_ended() {
    let driver = FragileDriver::ending_at(|call| call == "Node/NodeGetInfo");
    let verify = format!("verify -e {} --one-socket -o json", driver.socket);
    let report = assert_ended_during(&verify, "NodeGetInfo");
    for number in [1, 3, 15, 60] {
        assert_eq!(rule(&report, number)["result"], "passed", "{number}");
    }
    for number in [25, 43, 45, 54, 57, 67, 69, 80, 89, 124, 131, 142] {
        let rule = rule(&report, number);
        assert_eq!(rule["result"], "not_tested", "{rule}");
        assert_eq!(rule["seen"], "the driver ended during NodeGetInfo", "{rule}");
    }
}

#[test]
fn the_end_of_a_driver_is_found_on_either_socket_and_in_any_call() {
    let swapped = [FragileDriver::controller(), FragileDriver::node_plugin()];
    let in_validation = FragileDriver::ending_at(|call| call.contains("Validate"));
    let in_creation = FragileDriver::ending_at(|call| call.contains("CreateVolume"));
    let in_probe = FragileDriver::ending_at(|call| call.contains("Probe"));
    let node = FragileDriver::node_plugin();
    let two_sockets = |node: &FragileDriver, controller: &FragileDriver| {
        format!("{} --controller-endpoint {}", node.socket, controller.socket)
    };
    for (flags, call) in [
        (two_sockets(&swapped[0], &swapped[1]), "NodeGetCapabilities"),
        (two_sockets(&node, &in_validation), "ValidateVolumeCapabilities"),
        (format!("{} --role controller --empty-requests", in_creation.socket), "CreateVolume"),
        (in_probe.socket.clone(), "Probe"),
    ] {
        assert_ended_during(&format!("verify -o json -e {flags}"), call);
    }
}

#[test]
#[ignore = "needs root"]
fn a_driver_that_ends_during_the_rules_with_volumes_gets_one_finding_that_names_the_call() {
    for (is_fatal, call) in [
        ((|call| call == "Controller/CreateVolume") as fn(&str) -> bool, "CreateVolume"),
        (|call| call.starts_with("Controller/"), "ControllerGetCapabilities"),
    ] {
        for flags in ["", "--only CSI-ID-222"] {
            let driver = FragileDriver::ending_at(is_fatal);
            let verify = format!("verify -e {} --volumes --retry-for 10ms", driver.socket);
            let report = assert_ended_during(&format!("{verify} -o json {flags}"), call);
            let rules = report["rules"].as_array().unwrap();
            assert_eq!(rules.iter().filter(|rule| rule["id"] == "CSI-ID-008").count(), 1);
            let is_about_volumes = |rule: &&Value| rule["id"].as_str() >= Some("CSI-ID-200");
            for rule in rules.iter().filter(is_about_volumes) {
                assert_eq!(rule["result"], "not_tested", "{rule}");
            }
        }
    }
}

#[test]
fn explain_names_the_call_at_which_a_driver_ends_and_blames_no_caller() {
    let driver = FragileDriver::node_plugin().with_supervisor();
    let explain = format!("explain -e {} --one-socket", driver.socket);
    let end = "the driver ended during ControllerGetCapabilities";
    let output = run_cli(&explain);
    output.assert_exit(1, &[]);
    assert!(output.stdout.lines().last().unwrap().contains(end), "{output:#?}");
    wait_for(|| run_cli(&format!("probe -e {}", driver.socket)).code == 0);
    let explanation = run_cli(&format!("{explain} -o json")).json();
    assert_eq!(explanation["ended"], end);
    for name in ["kubelet", "external-provisioner", "Nomad"] {
        assert_eq!(outcome(&explanation, name), "not tested");
    }
}

/// Runs `verify` with JSON output, asserts that its only finding is the driver's end during `call`,
/// and returns the report.
#[track_caller]
fn assert_ended_during(verify: &str, call: &str) -> Value {
    let output = run_cli(verify);
    output.assert_exit(1, &[]);
    let report = output.json();
    let [finding] = &report["findings"].as_array().unwrap()[..] else { panic!("{output:#?}") };
    let message = finding["message"].as_str().unwrap();
    assert!(message.contains(&format!("the driver ended during {call}")), "{verify}: {message}");
    report
}

/// Returns the entry of a rule in the JSON report of `verify`.
fn rule(report: &Value, number: u32) -> &Value {
    let id = format!("CSI-ID-{number:03}");
    report["rules"].as_array().unwrap().iter().find(|rule| rule["id"] == *id).unwrap()
}

/// Returns the outcome of a caller in the JSON output of `explain`.
fn outcome<'a>(explanation: &'a Value, name: &str) -> &'a Value {
    let mut callers = explanation["callers"].as_array().unwrap().iter();
    &callers.find(|caller| caller["name"] == name).unwrap()["outcome"]
}
