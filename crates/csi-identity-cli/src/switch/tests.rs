//! These are unit tests, because they check the result with the parser of our sidecar images.

mod compatibility;
mod kustomize;
mod metrics;

use clap::Parser;
use proptest::prelude::*;
use proptest::sample::{select, subsequence};
use proptest::test_runner::RngSeed;
use serde_json::{Value, json};

use super::Documents;
use crate::{Cli, Command};

/// Does not show that it is ours.
const IMAGE: &str = "example.org/tools:v7.0.0";
const PROVISIONER: &str = "csi-provisioner:v6.4.1";
const ATTACHER: &str = "csi-attacher:v4.13.1";
const REGISTRAR: &str = "csi-node-driver-registrar:v2.17.0 --kubelet-registration-path=/a/csi.sock";
const LIVENESS: &str = "livenessprobe:v2.19.0";
/// Lacks only `list` on events.
const RBAC: &str = "\
# A comment
kind:   ClusterRole
metadata: {name: acme}
rules:
  - {apiGroups: [''], resources: [events], verbs: [create, patch]}
  - {apiGroups: [''], resources: [nodes, persistentvolumes, persistentvolumeclaims], verbs: ['*']}
  - {apiGroups: [storage.k8s.io, coordination.k8s.io], resources: ['*'], verbs: ['*']}
--- # Another comment\r
kind: ClusterRoleBinding
metadata: {name: acme}
roleRef: {kind: ClusterRole, name: acme}
subjects: [{kind: ServiceAccount, name: acme, namespace: storage}]
---
";

const CSI_DRIVER: &str = "kind: CSIDriver\nmetadata: {name: disk.acme.io}\n---\n";

struct Output {
    text: String,
    summary: String,
    objects: Vec<Value>,
}

impl Output {
    fn object(&self, kind: &str) -> &Value {
        self.objects.iter().rfind(|object| object["kind"] == kind).expect(kind)
    }

    fn containers(&self) -> &[Value] {
        self.object("Deployment")["spec"]["template"]["spec"]["containers"].as_array().unwrap()
    }

    #[track_caller]
    fn says(&self, text: &str) {
        assert!(self.summary.contains(text), "no {text:?} in\n{}", self.summary);
    }
}

fn run(input: &str, flags: &str) -> Result<Output, String> {
    let line = format!("csi-identity switch --image={IMAGE} {flags}");
    let cli = Cli::try_parse_from(line.split_whitespace()).map_err(|error| error.to_string())?;
    let Command::Switch(command) = cli.command else { unreachable!() };
    let mut documents = Documents::default();
    documents.read(input).map_err(|error| error.to_string())?;
    let summary = command.apply(&mut documents).map_err(|error| format!("{error:#}"))?.join("\n");
    let text = documents.to_string();
    Ok(Output { objects: serde_saphyr::from_multiple(&text).unwrap(), text, summary })
}

/// Also checks that a second run changes nothing.
#[track_caller]
fn switch(input: &str, flags: &str) -> Output {
    let output = run(input, flags).unwrap();
    assert_eq!(run(&output.text, flags).unwrap().text, output.text);
    output
}

/// Each sidecar is an image with its flags, and then further fields as YAML after a `|`.
fn chart(sidecars: &[impl AsRef<str>]) -> String {
    let containers = sidecars.iter().enumerate().map(|(index, sidecar)| {
        let (line, fields) = sidecar.as_ref().split_once('|').unwrap_or((sidecar.as_ref(), ""));
        let mut args: Vec<_> = line.split_whitespace().collect();
        let image = std::mem::replace(&mut args[0], "--csi-address=/csi/csi.sock");
        let mounts = json!([{"name": "socket", "mountPath": "/csi"}]);
        let mut container = json!({"name": format!("c{index}"), "image": image, "args": args, "volumeMounts": mounts});
        container.as_object_mut().unwrap().extend(yaml(&format!("{{{fields}}}")).as_object().cloned().unwrap());
        container
    });
    format!(
        "{RBAC}{CSI_DRIVER}kind: Deployment\nmetadata: {{name: acme}}\nspec:\n template:\n  spec:\n   serviceAccountName: acme\n   \
         volumes: [{{name: socket, emptyDir: {{}}}}]\n   containers: {}\n",
        Value::from_iter(containers)
    )
}

fn yaml(text: &str) -> Value {
    serde_saphyr::from_str(text).unwrap()
}

fn words(container: &Value) -> Vec<&str> {
    let words = ["command", "args"]
        .into_iter()
        .flat_map(|field| container[field].as_array().into_iter().flatten());
    words.map(|word| word.as_str().unwrap()).collect()
}

#[test]
fn each_sidecar_keeps_its_container_and_gets_only_an_image_a_command_and_a_marker() {
    let input = chart(&[
        format!(
            "{LIVENESS} --http-endpoint=$(IP):9808 | ports: [{{containerPort: 9808}}], env: [{{name: IP, valueFrom: {{}}}}]"
        ),
        format!(
            "{PROVISIONER} --timeout=6h | securityContext: {{runAsUser: 7}}, resources: {{limits: {{cpu: 1}}}}"
        ),
        format!(
            "{ATTACHER} --logtostderr | command: [csi-attacher, --v=2], readinessProbe: {{tcpSocket: {{port: 9808}}}}"
        ),
    ]);
    let output = switch(&input, "");
    let mut expected = switch(&input, "--keep=c0,c1,c2").containers().to_vec();
    let commands = ["[/livenessprobe]", "[/csi-provisioner]", "[/csi-attacher, --v=2]"];
    for (container, command) in expected.iter_mut().zip(commands) {
        let mut variables =
            vec![json!({"name": "CSI_IDENTITY_REPLACES", "value": container["image"]})];
        variables.extend(container["env"].as_array().cloned().unwrap_or_default());
        container["env"] = variables.into();
        container["image"] = IMAGE.into();
        container["command"] = yaml(command);
    }
    assert_eq!(output.containers(), expected);
    output.says("without Leases");
    output.says("c2 has flags without an effect: --logtostderr");
    assert!(output.text.starts_with(RBAC));
}

#[test]
fn the_arguments_of_the_chart_override_the_old_defaults_in_the_command() {
    let output = switch(&chart(&["csi-attacher:v3.5.0 --default-fstype=xfs"]), "");
    let attacher = &output.containers()[0];
    assert_eq!(attacher["command"][1], "--default-fstype=ext4");
    assert!(!output.summary.contains("ext4"), "{}", output.summary);
    let cli = crate::sidecars::parse(words(attacher).into_iter().map(Into::into)).unwrap();
    let Command::Agent(agent) = cli.command else { unreachable!() };
    assert_eq!(agent.controllers.for_mode().unwrap().1.default_fstype, "xfs");
}

/// The container into which release fb71e54 merged a provisioner and an attacher.
const MERGED: &str = "old/tools:1 | name: csi-identity, command: [/csi-identity], \
    args: [agent, '--controllers=provisioner,attacher', --single-replica, --endpoint=/csi/csi.sock], \
    env: [{name: CSI_IDENTITY_REPLACES, value: 'csi-provisioner:v6.4.1 csi-attacher:v4.13.1'}]";

#[test]
fn a_merged_container_of_an_earlier_release_only_gets_the_new_image() {
    let output = switch(&chart(&[MERGED]), "");
    let [agent] = output.containers() else { panic!("{}", output.text) };
    assert_eq!(
        (&agent["image"], &words(agent)[..2]),
        (&json!(IMAGE), &["/csi-identity", "agent"][..])
    );
    assert!(!output.summary.contains("Needs action"), "{}", output.summary);
    switch(&chart(&[MERGED, ATTACHER]), "").says("remove the container csi-identity");
}

#[test]
fn a_sidecar_whose_image_was_restored_is_switched_again() {
    let first = switch(&chart(&["csi-provisioner:v4.0.0"]), "");
    let restored = first.text.replace(IMAGE, "csi-provisioner:v4.0.0");
    let second = switch(&restored, "");
    second.says("c0 gets the new image");
    assert_eq!(second.containers(), first.containers());
}

#[test]
fn the_summary_starts_with_what_needs_action_and_what_stays() {
    let input = chart(&["csi-provisioner:v4.0.0", "csi-attacher:v2.2.0"]).replace(RBAC, "");
    let summary = switch(&input, "").summary;
    let positions = ["RBAC permissions yourself", "c1 stays", "c0 keeps the defaults"]
        .map(|text| summary.find(text).unwrap());
    assert!(positions.is_sorted(), "{summary}");
}

#[test]
fn an_input_without_sidecars_points_to_the_pods_of_an_operator() {
    let output = switch(&chart(&["disk-operator:1.0.0"]), "");
    output.says("If an operator creates the pods, preview them with `kubectl get");
}

#[test]
fn the_preview_of_an_export_names_what_the_sidecar_images_need() {
    let input = chart(&["csi-provisioner:v4.0.0 | command: [/usr/bin/csi-provisioner]"]);
    let output = switch(&input.replace("{name: acme}", "{name: acme, uid: a}"), "");
    for text in [
        "do not apply",
        "Topology=false",
        "adds list on events",
        "command /usr/bin/csi-provisioner",
    ] {
        output.says(text);
    }
}

#[test]
fn an_aggregated_role_is_completed() {
    let aggregated = "kind: ClusterRole\nmetadata: {name: acme}\naggregationRule: {clusterRoleSelectors: [{matchLabels: {a: b}}]}\n---\n";
    let input = chart(&[PROVISIONER])
        .replacen("{name: acme}", "{name: part, labels: {a: b}}", 1)
        .replace("[create,", "[watch, create,");
    switch(&[aggregated, &input].concat(), "").says("adds list on events");
}

#[test]
fn what_cannot_be_replaced_stays_with_the_reason() {
    let with = |rest| chart(&[format!("{PROVISIONER} {rest}")]);
    for (input, flags, reason) in [
        (with("--turbo"), "", "unknown flag --turbo"),
        (with("--timeout=60"), "", r#"invalid value "60" for --timeout"#),
        (with("--feature-gates=Turbo=true"), "", "unknown feature gate Turbo"),
        (with("--feature-gates=CrossNamespaceVolumeDataSource=1"), "", "is not supported"),
        (with("| command: [/wait, /csi-provisioner]"), "", "another command starts it"),
        (with("| livenessProbe: {exec: {command: [ls]}}"), "", "runs ls"),
        (with("| securityContext: {runAsNonRoot: true}"), "", "runAsUser"),
        (with(""), "--keep=c0", "--keep"),
        (with("") + "   os: {name: windows}", "--nodes", "Windows"),
        (chart(&["csi-attacher:v2.2.0"]), "", "before v3.0"),
        (chart(&["volume-group-provisioner:v3.0.0"]), "", "not a known upstream sidecar"),
        (chart(&[REGISTRAR, PROVISIONER]), "", "--nodes"),
        (RBAC.to_owned(), "", "nothing changed"),
    ] {
        let output = switch(&input, flags);
        assert_eq!(output.text, input);
        output.says(reason);
    }
}

#[test]
fn a_driver_with_unsupported_in_tree_volumes_needs_a_flag() {
    for driver in ["cinder-csi-plugin:v1.31.0", "driver:v3.3.1 | name: vsphere-csi-controller"] {
        let input = chart(&[PROVISIONER, driver]);
        let output = switch(&input, "");
        assert_eq!(output.text, input);
        output.says("add --no-in-tree-volumes");
        assert_eq!(switch(&input, "--no-in-tree-volumes").containers()[0]["image"], IMAGE);
    }
    switch(&chart(&[PROVISIONER]), "--no-in-tree-volumes").says("has no effect");
}

#[test]
fn a_default_that_cannot_be_kept_is_named() {
    for (resizer, is_named) in [("csi-resizer:v1.12.0", true), ("csi-resizer:v1.13.0", false)] {
        let summary = switch(&chart(&[resizer]), "").summary;
        assert_eq!(summary.contains("RecoverVolumeExpansionFailure"), is_named, "{summary}");
    }
}

#[test]
fn a_sidecar_keeps_the_defaults_of_its_version() {
    let before_5 =
        "--feature-gates=Topology=false,HonorPVReclaimPolicy=false,VolumeAttributesClass=false";
    let given = "--sidecar-version=csi-provisioner=v4.0.0";
    for (sidecar, flags, first) in [
        ("csi-provisioner:v4.0.0", "", before_5),
        ("csi-identity/csi-provisioner:v4.0.0", "", before_5),
        ("google_containers_csi-provisioner-arm64:v4.0.0", "", before_5),
        ("csi-provisioner@sha256:12", given, before_5),
        ("csi-provisioner:v4.0", "--sidecar-version=csi-provisioner=v4.0", before_5),
        ("ose-csi-external-provisioner-rhel9:v5.18.0", given, before_5),
        ("release@sha256:12 | name: csi-provisioner", given, before_5),
        ("csi-provisioner:v5.0.0", "", "--feature-gates=VolumeAttributesClass=false"),
        ("csi-provisioner:v5.0.0", given, before_5),
        ("csi-provisioner:24.10.1", given, before_5),
        ("csi-provisioner:1.2.0", given, before_5),
        ("csi-provisioner:0.1.0", given, before_5),
        ("csi-provisioner:v6.99.0", "", "--csi-address=/csi/csi.sock"),
        ("csi-provisioner:0.2.0", "", "--csi-address=/csi/csi.sock"),
        ("csi-attacher:v3.4.0", "", "--default-fstype=ext4"),
        ("csi-snapshotter:v8.1.0", "", "--enable-volume-group-snapshots=false"),
        ("csi-snapshotter:v8.2.0", "", "--feature-gates=CSIVolumeGroupSnapshot=false"),
        ("livenessprobe:latest --probe-timeout=3s", "", "--csi-address=/csi/csi.sock"),
    ] {
        assert_eq!(
            words(&switch(&chart(&[sidecar]), flags).containers()[0])[1],
            first,
            "{sidecar}"
        );
    }
}

#[test]
fn errors_say_what_to_do() {
    let good = chart(&[PROVISIONER]);
    for (input, flags, expected) in [
        (&*chart(&["csi-provisioner@sha256:12"]), "", "--sidecar-version=csi-provisioner=vX.Y.Z"),
        (&good.replace(", namespace: storage", ""), "", "add --namespace"),
        (&good, "--keep=c7", r#"got "c7""#),
        (&good, "--sidecar-version=csi-resizer=2", "expected a version"),
        (&good, "--config=/none.yaml", "cannot read /none.yaml"),
        ("kind: A\n---\nkind: B\na: b: c\n", "", "invalid YAML in line 4"),
        ("{{- if .Values.a }}\nkind: A", "", "Helm template"),
        ("some words", "", "expected Kubernetes objects"),
    ] {
        let error = run(input, flags).err().expect(expected);
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn only_missing_permissions_are_added() {
    let input = chart(&[PROVISIONER]);
    let output = switch(&input, "");
    assert_eq!(
        output.object("ClusterRole")["rules"],
        yaml("[{apiGroups: [''], resources: [events], verbs: [list]}]")
    );
    assert_eq!(output.objects[5]["subjects"], output.objects[1]["subjects"]);
    assert_eq!(switch(&input.replace("[create, patch]", "['*']"), "").objects.len(), 4);
    let without_roles = switch(&input.replace(RBAC, ""), "");
    assert_eq!(without_roles.objects.len(), 2);
    without_roles.says("check the RBAC permissions yourself");
}

#[test]
fn a_node_pod_gets_the_configuration_and_its_permissions() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let flags = format!("--nodes --namespace=storage --config={}", file.path().display());
    let hook = "lifecycle: {preStop: {exec: {command: [sh, -c, rm -rf /registration/a-reg.sock]}}}";
    let mut input = chart(&[&format!("{REGISTRAR} | {hook}"), LIVENESS]).replace(RBAC, "");
    // The second file changes manifests that are already switched.
    for (text, resource) in
        [("publish_identity: true\n", "csinodes"), ("startup_taint: a.io/b", "nodes")]
    {
        std::fs::write(&file, text).unwrap();
        let output = switch(&input, &flags);
        assert_eq!((output.objects.len(), output.containers().len()), (5, 2));
        assert_eq!(output.object("ConfigMap")["data"]["config.yaml"], text);
        assert_eq!(output.containers()[0]["volumeMounts"][0]["mountPath"], "/etc/csi-identity");
        assert!(
            output.text.contains(&format!("- {resource}\n")) && !output.text.contains("preStop")
        );
        output.says("FUSE");
        input = output.text;
    }
    let error = run(&input.replace("serviceAccountName", "other"), &flags).err().unwrap();
    assert!(error.contains("its own service account"), "{error}");
}

#[test]
fn values_mean_what_they_mean_to_kubernetes() {
    let strings = ["no", "on", "y", "~", "0755", "1_000", "1e3", "0x1F", "12:30", "2001-01-01"];
    let fields = format!(
        "mode: 0644\nplain: [inf, NaN, 1.2.3, é, 1234e56789, 7e777]\nstrings: {}\n",
        json!(strings)
    );
    let output = switch(&(chart(&[LIVENESS]) + &fields), "");
    assert_eq!(output.object("Deployment")["mode"], 420);
    assert_eq!(
        output.object("Deployment")["plain"],
        json!(["inf", "NaN", "1.2.3", "é", "1234e56789", "7e777"])
    );
    for string in strings {
        assert!(
            output.text.replace('\'', "\"").contains(&format!("- {string:?}\n")),
            "{}",
            output.text
        );
    }
}

#[test]
fn a_list_in_json_is_switched() {
    let items: Vec<Value> = serde_saphyr::from_multiple(&chart(&[PROVISIONER])).unwrap();
    let output = switch(&json!({"kind": "List", "items": items}).to_string(), "");
    assert!(output.object("List")["items"][3].to_string().contains(IMAGE));
}

#[test]
fn json_objects_in_a_row_give_the_same_containers_as_yaml() {
    let input = chart(&[PROVISIONER]);
    let objects: Vec<Value> = serde_saphyr::from_multiple(&input).unwrap();
    for separator in ["", "\n", "\r\n\n"] {
        let stream =
            Vec::from_iter(objects.iter().map(|object| format!("{object:#}"))).join(separator);
        assert_eq!(switch(&stream, "").containers(), switch(&input, "").containers());
    }
}

/// The four controllers, with random versions and flags.
fn controllers() -> impl Strategy<Value = Vec<String>> {
    let some = |flags: &'static str, most| {
        subsequence(Vec::from_iter(flags.split(' ')), 0..=most).prop_map(|flags| flags.join(" "))
    };
    let shared = "--leader-election -leader-election=F --leader-election-namespace=a --resync=1h \
        --retry-interval-max=300s --retry-interval-max=.5h --feature-gates=ReleaseLeaderElectionOnExit=0";
    let limits = "--timeout=10s -timeout=1.5m --timeout=60s --workers=0x10 --worker-threads=10";
    let sidecars = [
        (
            "csi-provisioner",
            "3.6.0 5.0.1 6.4.1",
            "--default-fstype=ext4 --extra-create-metadata --strict-topology \
            --enable-capacity --feature-gates=Topology=True --feature-gates=VolumeAttributesClass=0",
        ),
        (
            "csi-attacher",
            "3.5.0 4.13.1",
            "--default-fstype=ext4 --default-fstype= --reconcile-sync=5s",
        ),
        (
            "csi-resizer",
            "1.9.0 2.3.1",
            "--handle-volume-inuse-error=0 --modify-timeout=7s --feature-gates=VolumeAttributesClass=1",
        ),
        (
            "csi-snapshotter",
            "6.3.0 8.2.0 8.7.1",
            "--extra-create-metadata=t --snapshot-name-prefix=s --snapshot-timeout=9s",
        ),
    ];
    let sidecars = sidecars.map(|(name, versions, own)| {
        let rare = prop_oneof![2 => Just(String::new()), 1 => some(shared, 1)];
        (select(Vec::from_iter(versions.split(' '))), some(own, 3), some(limits, 2), rare).prop_map(
            move |(version, own, limits, rare)| {
                format!("{name}:v{version} SHARED {own} {limits} {rare}")
            },
        )
    });
    (sidecars, some(shared, 3))
        .prop_map(|(lines, shared)| lines.map(|line| line.replace("SHARED", &shared)).to_vec())
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), cases: 24, failure_persistence: None, ..Default::default() })]

    #[test]
    fn our_images_accept_each_new_command_line(sidecars in controllers()) {
        let output = run(&chart(&sidecars), "--kube-version=1.34").unwrap();
        for container in output.containers() {
            let cli = crate::sidecars::parse(words(container).into_iter().map(Into::into)).unwrap();
            let Command::Agent(agent) = cli.command else { unreachable!() };
            prop_assert!(agent.controllers.for_mode().is_ok(), "{container}");
        }
    }

    #[test]
    fn a_second_run_changes_nothing(
        mut sidecars in controllers().prop_shuffle(),
        others in subsequence(vec![REGISTRAR, LIVENESS, ATTACHER, "csi-resizer:v2.0.0 --turbo"], 0..4),
        verbs in select(vec!["['*']", "[list]", "[watch]"]),
    ) {
        sidecars.extend(others.into_iter().map(str::to_owned));
        switch(&chart(&sidecars).replace("verbs: ['*']", &format!("verbs: {verbs}")), "--nodes");
    }

    #[test]
    fn strings_stay_strings(strings in prop::collection::vec("[-0-9.:_exo+]{0,6}|[ -~\n\té类]{0,9}|( |\n|---|#|a|<<){0,6}", 40)) {
        let map = Value::from_iter(strings.iter().map(|text| (text.clone(), json!([text]))));
        let output = switch(&format!("{}strings: {map}", chart(&[LIVENESS])), "");
        prop_assert_eq!(&output.object("Deployment")["strings"], &map);
    }

    #[test]
    fn other_documents_stay_byte_for_byte(others in "(---( # a)?\r?\n(# b\n|\n){0,2}(kind:  A\nb: \\|\n  ---\n|\\{\"kind\": \"B\"\\}\n)?){0,4}") {
        let output = switch(&format!("{others}---\n{}{others}", chart(&[LIVENESS])), "");
        prop_assert!(output.text.starts_with(&[&others, "---\n", RBAC].concat()) && output.text.ends_with(&others));
    }
}
