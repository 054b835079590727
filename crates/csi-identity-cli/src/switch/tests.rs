//! Tests `switch` on generated manifests.
//!
//! A sidecar is *switched* if the command has replaced its upstream image with the csi-identity
//! image.
//!
//! These are unit tests, because they check the result with the argument parser of our sidecar
//! images.

mod compatibility;
mod kustomize;
mod metrics;
mod pull_policy;
mod summary;

use clap::Parser;
use proptest::prelude::*;
use proptest::sample::{select, subsequence};
use proptest::test_runner::RngSeed;
use serde_json::{Value, json};

use super::Documents;
use crate::{Cli, Command};

/// The image that replaces the upstream sidecars in the tests. The name avoids the word
/// csi-identity, because users may give the image any name.
const IMAGE: &str = "example.org/tools:v7.0.0";
const PROVISIONER: &str = "csi-provisioner:v6.4.1";
const ATTACHER: &str = "csi-attacher:v4.13.1";
const REGISTRAR: &str = "csi-node-driver-registrar:v2.17.0 --kubelet-registration-path=/a/csi.sock";
const LIVENESS: &str = "livenessprobe:v2.19.0";
/// A ClusterRole and its binding, which grant every permission that the sidecars need except `list`
/// on events.
const RBAC_MANIFESTS: &str = "\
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

/// The manifests and the summary that one run of `csi-identity switch` has produced.
struct SwitchOutput {
    /// The manifests that `csi-identity switch` has printed, as YAML text.
    text: String,
    summary: String,
    /// The manifests that `csi-identity switch` has printed, as parsed objects.
    objects: Vec<Value>,
}

impl SwitchOutput {
    /// Returns the last object of this Kubernetes kind in the output of `csi-identity switch`.
    fn object(&self, kind: &str) -> &Value {
        self.objects.iter().rfind(|object| object["kind"] == kind).expect(kind)
    }

    /// Returns the containers of the last Deployment in the output of `csi-identity switch`.
    fn containers(&self) -> &[Value] {
        self.object("Deployment")["spec"]["template"]["spec"]["containers"].as_array().unwrap()
    }

    #[track_caller]
    fn assert_summary_contains(&self, text: &str) {
        assert!(self.summary.contains(text), "no {text:?} in\n{}", self.summary);
    }
}

/// Runs `csi-identity switch` with these flags on the manifests in `input`, and returns the
/// command's output or its error message.
fn try_switch(input: &str, flags: &str) -> Result<SwitchOutput, String> {
    let mut documents = Documents::default();
    documents.read(input).map_err(|error| error.to_string())?;
    switch_documents(&mut documents, flags)
}

/// Like [`try_switch`], but for documents that are already read.
fn switch_documents(documents: &mut Documents, flags: &str) -> Result<SwitchOutput, String> {
    let image = if flags.contains("--image=") { String::new() } else { format!("--image={IMAGE}") };
    let line = format!("csi-identity switch {image} {flags}");
    let cli = Cli::try_parse_from(line.split_whitespace()).map_err(|error| error.to_string())?;
    let Command::Switch(command) = cli.command else { unreachable!() };
    let summary = command.apply(documents).map_err(|error| format!("{error:#}"))?.join("\n");
    let text = documents.to_string();
    Ok(SwitchOutput { objects: serde_saphyr::from_multiple(&text).unwrap(), text, summary })
}

/// Runs `csi-identity switch` on the manifests in `input`, and expects success. Also asserts that a
/// second run on the output changes nothing.
#[track_caller]
fn switch(input: &str, flags: &str) -> SwitchOutput {
    let output = try_switch(input, flags).unwrap();
    assert_eq!(try_switch(&output.text, flags).unwrap().text, output.text);
    output
}

/// Returns the manifests of a driver: RBAC objects, a CSIDriver, and a Deployment with one
/// container for each entry of `sidecars`. An entry has the image and its flags, and optionally
/// more YAML fields after a `|`, as in `csi-attacher:v4.0.0 --v=5 | env: []`.
fn chart(sidecars: &[impl AsRef<str>]) -> String {
    let containers =
        sidecars.iter().enumerate().map(|(index, sidecar)| container(index, sidecar.as_ref()));
    format!(
        "{RBAC_MANIFESTS}{CSI_DRIVER}kind: Deployment\nmetadata: {{name: acme}}\nspec:\n template:\n  spec:\n   serviceAccountName: acme\n   \
         volumes: [{{name: socket, emptyDir: {{}}}}]\n   containers: {}\n",
        Value::from_iter(containers)
    )
}

/// Builds the JSON of a container named `c<index>`. `description` has the image and its flags, and
/// optionally more YAML fields after a `|`, as in `csi-attacher:v4.0.0 --v=5 | env: []`.
fn container(index: usize, description: &str) -> Value {
    let (image_and_flags, fields) = description.split_once('|').unwrap_or((description, ""));
    let mut args: Vec<_> = image_and_flags.split_whitespace().collect();
    let image = std::mem::replace(&mut args[0], "--csi-address=/csi/csi.sock");
    let mounts = json!([{"name": "socket", "mountPath": "/csi"}]);
    let mut container =
        json!({"name": format!("c{index}"), "image": image, "args": args, "volumeMounts": mounts});
    let fields = parse_yaml(&format!("{{{fields}}}")).as_object().cloned().unwrap();
    container.as_object_mut().unwrap().extend(fields);
    container
}

fn parse_yaml(text: &str) -> Value {
    serde_saphyr::from_str(text).unwrap()
}

/// Returns the `command` of a container, followed by its `args`.
fn command_line(container: &Value) -> Vec<&str> {
    let words = ["command", "args"]
        .into_iter()
        .flat_map(|field| container[field].as_array().into_iter().flatten());
    words.map(|word| word.as_str().unwrap()).collect()
}

#[test]
fn switch_command_replaces_the_image_of_a_sidecar_but_keeps_settings_such_as_args_and_ports() {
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
        container["command"] = parse_yaml(command);
    }
    assert_eq!(output.containers(), expected);
    output.assert_summary_contains("without Leases");
    output.assert_summary_contains("c2 has flags without an effect: --logtostderr");
    assert!(output.text.starts_with(RBAC_MANIFESTS));
}

#[test]
fn the_args_of_a_sidecar_container_override_the_default_flags_that_the_switch_command_adds() {
    let output = switch(&chart(&["csi-attacher:v3.5.0 --default-fstype=xfs"]), "");
    let attacher = &output.containers()[0];
    assert_eq!(attacher["command"][1], "--default-fstype=ext4");
    assert!(!output.summary.contains("ext4"), "{}", output.summary);
    let cli = crate::sidecars::parse_as_sidecar(command_line(attacher).into_iter().map(Into::into))
        .unwrap();
    let Command::Agent(agent) = cli.command else { unreachable!() };
    assert_eq!(agent.controllers.resolve_mode().unwrap().settings.default_fstype, "xfs");
}

/// The description of one switched container that runs both the provisioner and the attacher.
const MERGED_CONTAINER: &str = "old/tools:1 | name: csi-identity, command: [/csi-identity], \
    args: [agent, '--controllers=provisioner,attacher', --single-replica, --endpoint=/csi/csi.sock], \
    env: [{name: CSI_IDENTITY_REPLACES, value: 'csi-provisioner:v6.4.1 csi-attacher:v4.13.1'}]";

#[test]
fn switch_command_updates_the_image_but_keeps_the_command_of_a_container_with_several_controllers()
{
    let output = switch(&chart(&[MERGED_CONTAINER]), "");
    let [agent] = output.containers() else { panic!("{}", output.text) };
    assert_eq!(
        (&agent["image"], &command_line(agent)[..2]),
        (&json!(IMAGE), &["/csi-identity", "agent"][..])
    );
    assert!(!output.summary.contains("Needs action"), "{}", output.summary);
}

#[test]
fn switch_command_replaces_a_sidecar_image_again_if_the_user_has_restored_the_upstream_image() {
    let first = switch(&chart(&["csi-provisioner:v4.0.0"]), "");
    let restored = first.text.replace(IMAGE, "csi-provisioner:v4.0.0");
    let second = switch(&restored, "");
    second.assert_summary_contains("c0 gets the new image");
    assert_eq!(second.containers(), first.containers());
}

#[test]
fn the_summary_of_the_switch_command_starts_with_the_actions_that_the_user_must_take() {
    let input =
        chart(&["csi-provisioner:v4.0.0", "csi-attacher:v2.2.0"]).replace(RBAC_MANIFESTS, "");
    let summary = switch(&input, "").summary;
    let positions = ["RBAC permissions yourself", "c1 stays", "c0 keeps the defaults"]
        .map(|text| summary.find(text).unwrap());
    assert!(positions.is_sorted(), "{summary}");
}

#[test]
fn switch_command_prints_a_hint_about_kubernetes_operators_if_the_manifests_contain_no_sidecar() {
    let output = switch(&chart(&["disk-operator:1.0.0"]), "");
    output
        .assert_summary_contains("If an operator creates the pods, preview them with `kubectl get");
}

#[test]
fn switch_command_warns_against_applying_its_output_if_the_input_was_exported_from_a_cluster() {
    let input = chart(&["csi-provisioner:v4.0.0 | command: [/usr/bin/csi-provisioner]"]);
    let output = switch(&input.replace("{name: acme}", "{name: acme, uid: a}"), "");
    for text in [
        "do not apply",
        "Topology=false",
        "adds list on events",
        "command /usr/bin/csi-provisioner",
    ] {
        output.assert_summary_contains(text);
    }
}

#[test]
fn switch_command_adds_the_rbac_permissions_that_an_aggregated_cluster_role_lacks() {
    let aggregated = "kind: ClusterRole\nmetadata: {name: acme}\naggregationRule: {clusterRoleSelectors: [{matchLabels: {a: b}}]}\n---\n";
    let input = chart(&[PROVISIONER])
        .replacen("{name: acme}", "{name: part, labels: {a: b}}", 1)
        .replace("[create,", "[watch, create,");
    switch(&[aggregated, &input].concat(), "").assert_summary_contains("adds list on events");
}

#[test]
fn two_definitions_of_a_workload_get_one_role_with_the_permissions_of_both() {
    let [first, second] = [PROVISIONER, "csi-resizer:v2.0.0"].map(|sidecar| chart(&[sidecar]));
    let output = switch(&format!("{first}---\n{second}"), "");
    let is_added = |object: &&Value| object["metadata"]["name"] != "acme";
    let added: Vec<_> = output.objects.iter().filter(is_added).collect();
    assert_eq!(added.iter().filter(|object| object["kind"] == "ClusterRole").count(), 1);
    for input in [first, second] {
        for rule in switch(&input, "").object("ClusterRole")["rules"].as_array().unwrap() {
            assert!(output.object("ClusterRole")["rules"].as_array().unwrap().contains(rule));
        }
    }
}

#[test]
fn switching_the_same_documents_again_equals_switching_their_output() {
    let mut documents = Documents::default();
    documents.read(&chart(&[PROVISIONER, ATTACHER])).unwrap();
    let first = switch_documents(&mut documents, "--keep=c0").unwrap();
    let more = chart(&[PROVISIONER]).replace("acme", "other");
    documents.read(&more).unwrap();
    let second = switch_documents(&mut documents, "").unwrap();
    let expected = switch(&format!("{}---\n{more}", first.text), "");
    assert_eq!((second.text, second.summary), (expected.text, expected.summary));
}

#[test]
fn switch_command_leaves_an_unsupported_sidecar_unchanged_and_prints_the_reason() {
    let provisioner_with = |rest| chart(&[format!("{PROVISIONER} {rest}")]);
    for (input, flags, reason) in [
        (provisioner_with("--turbo"), "", "unknown flag --turbo"),
        (provisioner_with("--timeout=60"), "", r#"invalid value "60" for --timeout"#),
        (provisioner_with("--feature-gates=Turbo=true"), "", "unknown feature gate Turbo"),
        (
            provisioner_with("--feature-gates=CrossNamespaceVolumeDataSource=1"),
            "",
            "is not supported",
        ),
        (provisioner_with("| command: [/wait, /csi-provisioner]"), "", "another command starts it"),
        (provisioner_with("| livenessProbe: {exec: {command: [ls]}}"), "", "runs ls"),
        (provisioner_with("| securityContext: {runAsNonRoot: true}"), "", "runAsUser"),
        (provisioner_with(""), "--keep=c0", "--keep"),
        (provisioner_with("") + "   os: {name: windows}", "--nodes", "Windows"),
        (chart(&["csi-attacher:v2.2.0"]), "", "before v3.0"),
        (chart(&["volume-group-provisioner:v3.0.0"]), "", "not a known upstream sidecar"),
        (chart(&[REGISTRAR, PROVISIONER]), "", "--nodes"),
        (RBAC_MANIFESTS.to_owned(), "", "nothing changed"),
    ] {
        let output = switch(&input, flags);
        assert_eq!(output.text, input);
        output.assert_summary_contains(reason);
    }
}

#[test]
fn switch_command_keeps_expansion_recovery_off_for_a_resizer_that_has_it_off() {
    let gate = "RecoverVolumeExpansionFailure=false";
    for (resizer, is_off) in [
        ("csi-resizer:v1.12.0", true),
        ("csi-resizer:v1.13.0", false),
        (&format!("csi-resizer:v1.13.0 --feature-gates={gate}"), true),
    ] {
        let output = switch(&chart(&[resizer]), "");
        assert_eq!(output.containers()[0]["image"], IMAGE);
        assert_eq!(output.text.contains(gate), is_off, "{resizer}");
    }
}

#[test]
fn switch_command_adds_flags_that_keep_the_defaults_of_the_replaced_sidecar_version() {
    let gates_before_v5 =
        "--feature-gates=Topology=false,HonorPVReclaimPolicy=false,VolumeAttributesClass=false";
    let version_flag = "--sidecar-version=csi-provisioner=v4.0.0";
    for (sidecar, flags, first_argument) in [
        ("csi-provisioner:v4.0.0", "", gates_before_v5),
        ("csi-identity/csi-provisioner:v4.0.0", "", gates_before_v5),
        ("google_containers_csi-provisioner-arm64:v4.0.0", "", gates_before_v5),
        ("csi-provisioner@sha256:12", version_flag, gates_before_v5),
        ("csi-provisioner:v4.0", "--sidecar-version=csi-provisioner=v4.0", gates_before_v5),
        ("ose-csi-external-provisioner-rhel9:v5.18.0", version_flag, gates_before_v5),
        ("release@sha256:12 | name: csi-provisioner", version_flag, gates_before_v5),
        ("csi-provisioner:v5.0.0", "", "--feature-gates=VolumeAttributesClass=false"),
        ("csi-provisioner:v5.0.0", version_flag, gates_before_v5),
        ("csi-provisioner:24.10.1", version_flag, gates_before_v5),
        ("csi-provisioner:1.2.0", version_flag, gates_before_v5),
        ("csi-provisioner:0.1.0", version_flag, gates_before_v5),
        ("csi-provisioner:v6.99.0", "", "--csi-address=/csi/csi.sock"),
        ("csi-provisioner:0.2.0", "", "--csi-address=/csi/csi.sock"),
        ("csi-attacher:v3.4.0", "", "--default-fstype=ext4"),
        ("csi-snapshotter:v8.1.0", "", "--enable-volume-group-snapshots=false"),
        ("csi-snapshotter:v8.2.0", "", "--feature-gates=CSIVolumeGroupSnapshot=false"),
        ("livenessprobe:latest --probe-timeout=3s", "", "--csi-address=/csi/csi.sock"),
    ] {
        assert_eq!(
            command_line(&switch(&chart(&[sidecar]), flags).containers()[0])[1],
            first_argument,
            "{sidecar}"
        );
    }
}

#[test]
fn switch_command_keeps_static_volumes_only_for_a_provisioner_before_v3_5() {
    let without_version = "csi-provisioner@sha256:12 --prevent-volume-mode-conversion \
        --feature-gates=Topology=true,HonorPVReclaimPolicy=true,VolumeAttributesClass=false";
    for (provisioner, keeps) in [
        ("csi-provisioner:v2.2.2", true),
        ("csi-provisioner:v3.4.1", true),
        ("csi-provisioner:v3.5.0", false),
        (without_version, false),
    ] {
        let output = switch(&chart(&[provisioner]), "");
        assert_eq!(output.containers()[0]["image"], IMAGE);
        assert_eq!(output.text.contains("--delete-static-volumes=false"), keeps, "{provisioner}");
    }
}

#[test]
fn switch_command_explains_the_mistake_in_invalid_manifests_or_flags() {
    let valid_chart = chart(&[PROVISIONER]);
    for (input, flags, expected) in [
        (&*chart(&["csi-provisioner@sha256:12"]), "", "--sidecar-version=csi-provisioner=vX.Y.Z"),
        (&valid_chart.replace(", namespace: storage", ""), "", "add --namespace"),
        (&valid_chart, "--keep=c7", r#"got "c7""#),
        (&valid_chart, "--sidecar-version=csi-resizer=2", "expected a version"),
        (&valid_chart, "--config=/none.yaml", "cannot read /none.yaml"),
        (&valid_chart, "--config=/dev/null", "/dev/null is empty"),
        ("kind: A\n---\nkind: B\na: b: c\n", "", "invalid YAML in line 4"),
        ("{{- if .Values.a }}\nkind: A", "", "Helm template"),
        ("some words", "", "expected Kubernetes objects"),
    ] {
        let error = try_switch(input, flags).err().expect(expected);
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn switch_command_adds_only_the_rbac_permissions_that_the_manifests_lack() {
    let input = chart(&[PROVISIONER]);
    let output = switch(&input, "");
    assert_eq!(
        output.object("ClusterRole")["rules"],
        parse_yaml("[{apiGroups: [''], resources: [events], verbs: [list]}]")
    );
    assert_eq!(output.objects[5]["subjects"], output.objects[1]["subjects"]);
    assert_eq!(switch(&input.replace("[create, patch]", "['*']"), "").objects.len(), 4);
    let without_roles = switch(&input.replace(RBAC_MANIFESTS, ""), "");
    assert_eq!(without_roles.objects.len(), 2);
    without_roles.assert_summary_contains("check the RBAC permissions yourself");
}

#[test]
fn switch_command_adds_a_config_map_and_rbac_permissions_if_a_config_file_is_given() {
    // The flags are split at spaces, so the path must not have any.
    let file = tempfile::NamedTempFile::new_in(grpc_socket::temp_dir(0)).unwrap();
    let flags = format!("--nodes --namespace=storage --config={}", file.path().display());
    let hook = "lifecycle: {preStop: {exec: {command: [sh, -c, rm -rf /registration/a-reg.sock]}}}";
    let mut input =
        chart(&[&format!("{REGISTRAR} | {hook}"), LIVENESS]).replace(RBAC_MANIFESTS, "");
    // The second iteration changes manifests that are already switched.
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
        output.assert_summary_contains("FUSE");
        input = output.text;
    }
    let error = try_switch(&input.replace("serviceAccountName", "other"), &flags).err().unwrap();
    assert!(error.contains("its own service account"), "{error}");
}

#[test]
fn switch_command_keeps_the_type_of_ambiguous_yaml_values_such_as_octal_numbers() {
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
fn switch_command_replaces_sidecars_inside_a_json_object_of_kind_list() {
    let items: Vec<Value> = serde_saphyr::from_multiple(&chart(&[PROVISIONER])).unwrap();
    let output = switch(&json!({"kind": "List", "items": items}).to_string(), "");
    assert!(output.object("List")["items"][3].to_string().contains(IMAGE));
}

#[test]
fn switch_command_produces_the_same_containers_from_concatenated_json_objects_as_from_yaml() {
    let input = chart(&[PROVISIONER]);
    let objects: Vec<Value> = serde_saphyr::from_multiple(&input).unwrap();
    for separator in ["", "\n", "\r\n\n"] {
        let stream =
            Vec::from_iter(objects.iter().map(|object| format!("{object:#}"))).join(separator);
        assert_eq!(switch(&stream, "").containers(), switch(&input, "").containers());
    }
}

/// Generates the images and flags of four sidecar containers: a provisioner, an attacher, a resizer
/// and a snapshotter, each with a random version and random flags.
fn random_controller_sidecars() -> impl Strategy<Value = Vec<String>> {
    let random_flags = |flags: &'static str, max_count| {
        subsequence(Vec::from_iter(flags.split(' ')), 0..=max_count)
            .prop_map(|flags| flags.join(" "))
    };
    let shared = "--leader-election -leader-election=F --leader-election-namespace=a --resync=1h \
        --retry-interval-max=300s --retry-interval-max=.5h --feature-gates=ReleaseLeaderElectionOnExit=0";
    let limit_flags =
        "--timeout=10s -timeout=1.5m --timeout=60s --workers=0x10 --worker-threads=10";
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
    let sidecars = sidecars.map(|(name, versions, own_flags)| {
        let rare = prop_oneof![2 => Just(String::new()), 1 => random_flags(shared, 1)];
        (
            select(Vec::from_iter(versions.split(' '))),
            random_flags(own_flags, 3),
            random_flags(limit_flags, 2),
            rare,
        )
            .prop_map(move |(version, own, limit_flags, rare)| {
                format!("{name}:v{version} SHARED {own} {limit_flags} {rare}")
            })
    });
    (sidecars, random_flags(shared, 3))
        .prop_map(|(lines, shared)| lines.map(|line| line.replace("SHARED", &shared)).to_vec())
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), cases: 24, failure_persistence: None, ..Default::default() })]

    #[test]
    fn the_binary_accepts_every_sidecar_command_line_that_the_switch_command_writes(sidecars in random_controller_sidecars()) {
        let output = try_switch(&chart(&sidecars), "--kube-version=1.34").unwrap();
        for container in output.containers() {
            let cli = crate::sidecars::parse_as_sidecar(command_line(container).into_iter().map(Into::into)).unwrap();
            let Command::Agent(agent) = cli.command else { unreachable!() };
            prop_assert!(agent.controllers.resolve_mode().is_ok(), "{container}");
        }
    }

    #[test]
    fn running_the_switch_command_on_its_own_output_changes_nothing(
        mut sidecars in random_controller_sidecars().prop_shuffle(),
        others in subsequence(vec![REGISTRAR, LIVENESS, ATTACHER, "csi-resizer:v2.0.0 --turbo"], 0..4),
        verbs in select(vec!["['*']", "[list]", "[watch]"]),
    ) {
        sidecars.extend(others.into_iter().map(str::to_owned));
        switch(&chart(&sidecars).replace("verbs: ['*']", &format!("verbs: {verbs}")), "--nodes");
    }

    #[test]
    fn switch_command_keeps_the_type_and_value_of_random_strings_in_an_object_that_it_rewrites(strings in prop::collection::vec("[-0-9.:_exo+]{0,6}|[ -~\n\té类]{0,9}|( |\n|---|#|a|<<){0,6}", 40)) {
        let map = Value::from_iter(strings.iter().map(|text| (text.clone(), json!([text]))));
        let output = switch(&format!("{}strings: {map}", chart(&[LIVENESS])), "");
        prop_assert_eq!(&output.object("Deployment")["strings"], &map);
    }

    #[test]
    fn switch_command_copies_yaml_documents_without_sidecars_byte_for_byte(others in "(---( # a)?\r?\n(# b\n|\n){0,2}(kind:  A\nb: \\|\n  ---\n|\\{\"kind\": \"B\"\\}\n)?){0,4}") {
        let output = switch(&format!("{others}---\n{}{others}", chart(&[LIVENESS])), "");
        prop_assert!(output.text.starts_with(&[&others, "---\n", RBAC_MANIFESTS].concat()) && output.text.ends_with(&others));
    }
}
