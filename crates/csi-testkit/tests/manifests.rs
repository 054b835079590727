//! Tests the rules for manifests, by adding small mistakes to the manifests of a correct driver.

mod input;
mod missing_sidecars;
mod objects;
mod permissions;
mod reports;
mod running_driver;

use csi_testkit::verify::Problem;
use csi_testkit::verify::manifests::{Manifests, Options, check};
use csi_testkit::{Observation, Report};

/// The manifests of a driver without mistakes.
const GOOD_MANIFESTS: &str = include_str!("manifests/driver.yaml");

/// A small change to the text of [`GOOD_MANIFESTS`].
#[derive(Clone, Copy, Debug)]
enum Edit {
    /// Replaces every occurrence of the first text with the second text.
    Replace(&'static str, &'static str),
    /// Removes the lines that contain this text.
    RemoveLines(&'static str),
    /// Removes all objects of this kind.
    RemoveKind(&'static str),
    /// Appends an object that is written in one line, and gives the object an `apiVersion`.
    AddObject(&'static str),
}
use Edit::{AddObject, RemoveKind, RemoveLines, Replace};

const NO_ATTACHER: Edit = RemoveLines("csi-attacher");
const NO_RESIZER: Edit = RemoveLines("csi-resizer");
const NO_SNAPSHOTTER: Edit = RemoveLines("csi-snapshotter");
const NO_PROPAGATION: Edit = Replace(", mountPropagation: Bidirectional", "");
const DEFAULT_FS_GROUP_POLICY: Edit = Replace("Policy: File", "Policy: ReadWriteOnceWithFSType");
/// The edits that make the provisioner publish storage capacity, with the RBAC permissions for
/// that.
const WITH_CAPACITY: [Edit; 3] = [
    Replace("(ADDRESS),", "(ADDRESS), --enable-capacity, --capacity-ownerref-level=-1,"),
    Replace("env: [{name: ADDRESS", "env: [{name: NAMESPACE, value: acme}, {name: ADDRESS"),
    Replace(
        "[coordination.k8s.io], resources: [leases], verbs: [get, create, update]",
        "['*'], resources: [leases, csistoragecapacities], verbs: ['*']",
    ),
];

/// Returns the correct manifests with these edits applied. Panics if an edit changes nothing.
fn edited_manifests(edits: &[Edit]) -> String {
    edits.iter().fold(GOOD_MANIFESTS.to_owned(), |text, edit| {
        let without = |separator: &str, part: &str| {
            text.split(separator)
                .filter(|piece| !piece.contains(part))
                .collect::<Vec<_>>()
                .join(separator)
        };
        let changed = match edit {
            Replace(old, new) => text.replace(old, new),
            RemoveLines(part) => without("\n", part),
            RemoveKind(kind) => without("---\n", &format!("\nkind: {kind}\n")),
            AddObject(object) => {
                let is_rbac = object.split(',').next().unwrap().contains("Role");
                let version = if is_rbac { "rbac.authorization.k8s.io/v1" } else { "v1" };
                format!("{text}\n---\n{{apiVersion: {version}, {}\n", &object[1..])
            }
        };
        assert_ne!(changed, text, "{edit:?} changes nothing");
        changed
    })
}

/// Checks the manifests in `text` with the default options, and returns the report.
fn check_text(text: &str, driver: Option<&Observation>) -> Report {
    let mut manifests = Manifests::default();
    manifests.read(text).unwrap();
    check(&manifests, driver, &Options::default()).unwrap()
}

/// Returns the findings of a report as one comma-separated text. Each finding is shown as its rule
/// number and the affected object, such as `310 DaemonSet/node`.
fn finding_cases(report: &Report) -> String {
    let mut found = Vec::new();
    for row in &report.rows {
        if let Err(Problem::Failed(message)) = &row.result {
            let cases = message.split("; ").map(|finding| finding.split_once(": ").unwrap().0);
            found.extend(cases.map(|case| format!("{} {case}", &row.rule.id[7..])));
        }
    }
    found.join(", ")
}

/// Checks the manifests once for each row of the table. A row has the edits to apply to the correct
/// manifests, and the expected findings in the format of [`finding_cases`].
#[track_caller]
fn expect_findings(driver: Option<&Observation>, table: &[(&[Edit], &str)]) {
    let mut wrong = String::new();
    for (edits, expected) in table {
        let report = check_text(&edited_manifests(edits), driver);
        if finding_cases(&report) != *expected {
            wrong += &format!("{edits:?}: expected {expected:?}, got {report}\n");
        }
    }
    assert!(wrong.is_empty(), "{wrong}");
}

/// Asserts that the edited manifests have no finding, and that the rule `id` is not tested for this
/// reason.
#[track_caller]
fn expect_not_tested(edits: &[Edit], id: &str, reason: &str) {
    let report = check_text(&edited_manifests(edits), None);
    let row = report.rows.iter().find(|row| row.rule.id == id).unwrap();
    let has_reason = matches!(&row.result, Err(Problem::NotTested(text)) if text.contains(reason));
    assert!(has_reason && finding_cases(&report).is_empty(), "{edits:?}: {report}");
}

#[test]
fn verify_manifests_finds_no_problem_in_correct_manifests() {
    let report = check_text(GOOD_MANIFESTS, None);
    let passed = report.rows.iter().filter(|row| row.result.is_ok()).count();
    assert!(report.passed() && finding_cases(&report).is_empty() && passed >= 23, "{report}");
    assert_eq!(report.plugin, "manifests of disk.acme.io");
}

#[test]
fn verify_manifests_reports_wrong_socket_paths_and_wrong_volume_mounts() {
    expect_findings(
        None,
        &[
            (
                &[Replace("-csi-address, /csi/controller", "-csi-address, /csi/csi")],
                "310 Deployment/controller/attacher",
            ),
            (
                &[Replace("-csi-address, /csi/controller.sock, ", "")],
                "310 Deployment/controller/attacher",
            ),
            (&[Replace("$(ADDRESS)", "$(SOCKET)")], "310 Deployment/controller/provisioner"),
            (
                &[Replace("--endpoint=unix:///csi/controller", "--endpoint=unix:///csi/other")],
                "310 Deployment/controller",
            ),
            (
                &[Replace("value: \"unix:///csi/csi", "value: \"unix:///csi/other")],
                "310 DaemonSet/node",
            ),
            // Go stops reading flags at the word "true".
            (
                &[Replace("--leader-election=true", "--leader-election, 'true'")],
                "310 Deployment/controller/resizer",
            ),
            (&[Replace("--endpoint=unix:///csi", "--endpoint=unix://csi")], ""),
            (&[Replace("disk.acme.io/csi.sock", "acme/csi.sock")], "311 DaemonSet/node/registrar"),
            (&[RemoveLines("--kubelet-registration-path")], "311 DaemonSet/node/registrar"),
            (&[Replace("plugins_registry", "plugins")], "312 DaemonSet/node/registrar"),
            (
                &[Replace("mountPath: /registration", "mountPath: /registry")],
                "312 DaemonSet/node/registrar",
            ),
            (
                &[Replace("path=/var/lib/kubelet", "path=/data/kubelet")],
                "313 DaemonSet/node/registrar/registration",
            ),
            (
                &[Replace("mountPath: /var/lib/kubelet", "mountPath: /kubelet")],
                "313 DaemonSet/node/driver/mount",
            ),
            (&[Replace("/var/lib/kubelet", "/data/k0s")], ""),
            (
                &[Replace("/var/lib/kubelet/plugins", "/k0s/plugins")],
                "313 DaemonSet/node/driver/mount",
            ),
            (
                &[Replace(
                    "volumeMounts:\n",
                    "volumeMounts:\n            - {name: kubelet, subPath: pods, mountPath: /var/lib/kubelet/pods, mountPropagation: Bidirectional}\n",
                )],
                "318 DaemonSet/node/driver",
            ),
            (&[NO_PROPAGATION], "315 DaemonSet/node/driver"),
            (&[Replace("Bidirectional", "HostToContainer")], "316 DaemonSet/node/driver"),
            (
                &[NO_PROPAGATION, Replace("    spec:\n", "    spec:\n      hostPID: true\n")],
                "316 DaemonSet/node/driver",
            ),
        ],
    );
}

#[test]
fn verify_manifests_checks_the_socket_of_an_agent_in_each_spelling_of_its_flag() {
    for flag in ["--endpoint=", "--csi-address=", "-e", "-e=", "-qe", "-vve\n            - "] {
        for (socket, expected) in [("csi", ""), ("other", "310 DaemonSet/node/registrar")] {
            let manifests = GOOD_MANIFESTS.replace(
                "sig-storage/csi-node-driver-registrar:v2.17.0\n          args:\n            - --csi-address=/csi/csi",
                &format!("csi-identity:0.1.2\n          args:\n            - agent\n            - {flag}/csi/{socket}"),
            );
            let report = check_text(&manifests, None);
            assert_eq!(finding_cases(&report), expected, "{flag}: {report}");
        }
    }
}

#[test]
fn verify_manifests_does_not_read_the_arguments_of_a_rust_driver_as_those_of_the_agent() {
    let start = GOOD_MANIFESTS.find("        - name: registrar").unwrap();
    let driver = GOOD_MANIFESTS[start..].replace("--csi-address=/csi/csi.sock", "--register").replace(
        "disk.acme.io/csi.sock\n",
        "disk.acme.io/csi.sock\n            - --\n            - tool\n            - -e/other.sock\n",
    );
    let driver = driver.replace("sig-storage/csi-node-driver-registrar:v2.17.0", "acme/disk:1");
    let report = check_text(&[&GOOD_MANIFESTS[..start], &driver].concat(), None);
    let row = report.rows.iter().find(|row| row.rule.id == "CSI-ID-311").unwrap();
    assert!(row.result.is_ok(), "{report}");
}

#[test]
fn verify_manifests_reports_mistakes_in_leader_election_flags_and_in_health_check_ports() {
    let localhost = Replace("endpoint=:9809", "endpoint=localhost:9809");
    expect_findings(
        None,
        &[
            (
                &[Replace("--leader-election=1", "--node-deployment")],
                "320 Deployment/controller/snapshotter/NODE_NAME",
            ),
            (&[Replace(", -leader-election", "")], "321 Deployment/controller/attacher"),
            (&[Replace(", -leader-election", ""), RemoveLines("replicas")], ""),
            (&[Replace("9809", "9808")], "322 DaemonSet/node/9808"),
            (&[RemoveLines("--http-endpoint")], "323 DaemonSet/node/registrar"),
            (&[localhost], "323 DaemonSet/node/registrar"),
            (
                &[
                    localhost,
                    Replace("port: 9809", "port: 9809, host: localhost"),
                    Replace("    spec:\n", "    spec:\n      hostNetwork: true\n"),
                ],
                "",
            ),
            (
                &[Replace("containerPort: 9808", "containerPort: 9898")],
                "324 DaemonSet/node/liveness",
            ),
            (&[RemoveLines("containerPort")], "324 DaemonSet/node/driver"),
            (
                &[
                    Replace("livenessprobe:v2.19.0", "livenessprobe:0.2.0"),
                    Replace("/healthz, port: health", "/readyz, port: health"),
                ],
                "324 DaemonSet/node/driver",
            ),
        ],
    );
}

#[test]
fn verify_manifests_reports_a_liveness_probe_that_cannot_reach_the_http_endpoint_of_its_sidecar() {
    let election = Replace(
        ", -leader-election],",
        ", -leader-election, '--http-endpoint=:8080'], livenessProbe: {httpGet: {path: /healthz/leader-election, port: 8080}},",
    );
    expect_findings(
        None,
        &[
            (
                &[Replace("port: 9809", "port: 9809, host: localhost")],
                "323 DaemonSet/node/registrar",
            ),
            (&[election], ""),
            (
                &[election, Replace(", -leader-election", ""), RemoveLines("replicas")],
                "323 Deployment/controller/attacher",
            ),
        ],
    );
}

#[test]
fn verify_manifests_reports_host_network_pods_that_may_listen_on_the_same_port_of_one_node() {
    let port = Replace("election=true", "election=true, '--http-endpoint=:9808'");
    let on_host = Replace("    spec:\n", "    spec:\n      hostNetwork: true\n");
    let one_pod = Replace("replicas: 2", "strategy: {type: Recreate}");
    let on_some_nodes =
        Replace("      volumes:\n", "      nodeSelector: {storage: acme}\n      volumes:\n");
    expect_findings(
        None,
        &[
            (&[port], ""),
            (&[port, on_host, one_pod], "325 Deployment/controller/9808"),
            (&[port, on_host, on_some_nodes, one_pod], ""),
            (
                &[port, on_host, on_some_nodes, RemoveLines("replicas")],
                "325 Deployment/controller/9808/update",
            ),
        ],
    );
}

#[test]
fn verify_manifests_reports_a_flag_or_feature_gate_that_the_deployed_sidecar_version_lacks() {
    let gate = Replace(
        "(ADDRESS),",
        "(ADDRESS), '--feature-gates=Topology=true,HonorPVReclaimPolicy=true',",
    );
    let typo = Replace("election=1", "election=1, --leader-elect");
    let groups = Replace("election=1", "election=1, --enable-volume-group-snapshots=false");
    expect_findings(
        None,
        &[
            (&[gate], "320 Deployment/controller/provisioner/HonorPVReclaimPolicy"),
            (&[gate, Replace("v6.4.1", "v6.1.2")], ""),
            (&[groups], "320 Deployment/controller/snapshotter/enable-volume-group-snapshots"),
            (&[groups, Replace("v8.2.0", "v8.1.1")], ""),
            (&[groups, Replace("v8.2.0", "0.2.0")], ""),
            (&[typo], "320 Deployment/controller/snapshotter/leader-elect"),
            (&[typo, Replace("v8.2.0", "0.2.0")], "320 Deployment/controller/snapshotter"),
            (&[typo, Replace("v8.2.0", "v8.2.0-vendor.1")], ""),
            (
                &[Replace("election=1", "election=1, --timeout=60")],
                "320 Deployment/controller/snapshotter/timeout",
            ),
            (
                &[Replace("(ADDRESS),", "(ADDRESS), --leader-election-type=leases,")],
                "320 Deployment/controller/provisioner/leader-election-type",
            ),
        ],
    );
}

#[test]
fn verify_manifests_reports_malformed_sidecar_arguments_even_if_the_image_has_no_version_tag() {
    for (arguments, case) in [
        ("(ADDRESS), --feature-gates=Topolgy=true,", "Topolgy"),
        ("(ADDRESS), --feature-gates=Topology,", "Topology"),
        ("(ADDRESS), -timeout=1m,", "timeout"),
        ("(ADDRESS), --timeout 1m,", "timeout"),
        ("(ADDRESS), --timeout=60,", "timeout"),
        ("(ADDRESS), ----timeout=1m,", "--timeout"),
        ("(ADDRESS), '--metrics-address=:1', '--http-endpoint=:2',", "metrics-address"),
    ] {
        let edit = Replace("(ADDRESS),", arguments);
        let case = format!("320 Deployment/controller/provisioner/{case}");
        expect_findings(
            None,
            &[(&[edit], &case), (&[edit, Replace(":v6.4.1", "@sha256:12")], &case)],
        );
    }
    let library_gate = Replace("(ADDRESS),", "(ADDRESS), --feature-gates=ContextualLogging=true,");
    expect_not_tested(&[library_gate], "CSI-ID-320", "ContextualLogging");
}

#[test]
fn verify_manifests_reports_an_obsolete_sidecar_flag_unless_the_image_name_suggests_a_vendor_fork()
{
    let removed = Replace("(ADDRESS),", "(ADDRESS), --enable-leader-election,");
    let case = "320 Deployment/controller/provisioner/enable-leader-election";
    let vendor_snapshotter = Replace("csi-snapshotter:v8.2.0", "acme-csi-snapshotter:v1.2.0");
    expect_findings(
        None,
        &[
            (&[removed, Replace("v6.4.1", "v6.3.0-eks-1")], case),
            (&[removed, Replace("v6.4.1", "v6.99.0")], case),
            (
                &[removed, Replace("csi-provisioner", "acme-csi-provisioner"), vendor_snapshotter],
                "",
            ),
            (&[Replace("(ADDRESS),", "(ADDRESS), -v5,")], ""),
        ],
    );
}

#[test]
fn verify_manifests_reports_a_livenessprobe_sidecar_whose_http_endpoint_and_health_port_flags_conflict()
 {
    let both = Replace("csi/csi.sock]", "csi/csi.sock, '--http-endpoint=:9808', --health-port=1]");
    expect_findings(
        None,
        &[
            (&[both], "320 DaemonSet/node/liveness/health-port"),
            (&[both, Replace("port=1", "port=9808")], ""),
        ],
    );
}

#[test]
fn verify_manifests_reports_csi_attacher_v2_as_outdated_but_accepts_csi_provisioner_v1() {
    let old_flag = Replace(
        "v6.4.1, args: [--csi-address=$(ADDRESS), --",
        "v1.6.0, args: [--csi-address=$(ADDRESS), --enable-",
    );
    expect_findings(
        None,
        &[
            (&[Replace("v4.13.1", "v2.2.0")], "326 Deployment/controller/attacher"),
            (&[old_flag], ""),
        ],
    );
}

#[test]
fn verify_manifests_reports_a_liveness_probe_with_a_wrong_port_and_names_the_port_number() {
    let wrong_port = Replace("port: health}", "port: 9909}");
    assert!(
        check_text(&edited_manifests(&[wrong_port]), None)
            .to_string()
            .contains("uses port 9909, but liveness")
    );
    let in_controller = [
        Replace("{name: driver, ", "{name: driver, livenessProbe: {httpGet: {port: 9909}}, "),
        Replace(
            "      volumes: [",
            "        - {name: liveness, image: livenessprobe:v2.19.0, args: [--csi-address=/csi/controller.sock, --health-port=9909], volumeMounts: *socket}\n      volumes: [",
        ),
        wrong_port,
    ];
    expect_findings(
        None,
        &[(&in_controller[..2], ""), (&in_controller, "323 DaemonSet/node/driver")],
    );
}

#[test]
fn verify_manifests_skips_the_socket_path_check_if_the_driver_seems_to_listen_on_several_sockets() {
    let several = [
        Replace("unix:///csi/csi.sock", "unix:///csi/each/csi.sock"),
        Replace(
            "- {name: plugin, mountPath: /csi}",
            "- {name: plugin, mountPath: /csi/disk}\n            - {name: share, mountPath: /csi/share}",
        ),
        Replace("volumes:\n", "volumes:\n        - {name: share, emptyDir: {}}\n"),
        Replace("name: plugin, mountPath: /run/csi", "name: share, mountPath: /run/csi"),
    ];
    expect_not_tested(&several, "CSI-ID-310", "listens");
    expect_findings(None, &[(&several[..3], "310 DaemonSet/node")]);
    expect_not_tested(
        &[&several[..3], &[Replace("each", "name-replace")]].concat(),
        "CSI-ID-310",
        "listens",
    );
}

#[test]
fn verify_manifests_reports_a_csi_driver_object_that_contradicts_the_sidecars_or_storage_classes() {
    let no_policy = Replace(", fsGroupPolicy: File", "");
    let devices = [
        Replace("volumeMounts:\n", "volumeMounts:\n            - {name: dev, mountPath: /dev}\n"),
        Replace("volumes:\n", "volumes:\n        - {name: dev, hostPath: {path: /dev}}\n"),
    ];
    let capacity = Replace("Policy: File", "Policy: File, storageCapacity: true");
    let shared_pvc = AddObject(
        "{kind: PersistentVolumeClaim, metadata: {name: data}, spec: {storageClassName: fast, accessModes: [ReadWriteMany]}}",
    );
    expect_findings(
        None,
        &[
            (&[NO_ATTACHER], "331 CSIDriver/disk.acme.io"),
            (&[NO_ATTACHER, Replace("attachRequired: true, ", "")], "331 CSIDriver/disk.acme.io"),
            (&[NO_ATTACHER, Replace("Required: true", "Required: false")], ""),
            (&[NO_ATTACHER, RemoveKind("CSIDriver")], "332 Deployment/controller"),
            (&[RemoveKind("CSIDriver")], ""),
            (&[capacity], "333 CSIDriver/disk.acme.io"),
            (&WITH_CAPACITY, "334 CSIDriver/disk.acme.io"),
            (&[&WITH_CAPACITY[..], &[capacity]].concat(), ""),
            (&[Replace(", fsGroupPolicy: File", "")], ""),
            (&[no_policy, RemoveLines("fstype")], "335 CSIDriver/disk.acme.io"),
            (&[no_policy, RemoveKind("StorageClass")], ""),
            (
                &[no_policy, RemoveKind("StorageClass"), devices[0], devices[1]],
                "335 CSIDriver/disk.acme.io",
            ),
            (&[DEFAULT_FS_GROUP_POLICY], ""),
            (&[DEFAULT_FS_GROUP_POLICY, RemoveLines("fstype")], "335 CSIDriver/disk.acme.io"),
            (
                &[
                    DEFAULT_FS_GROUP_POLICY,
                    RemoveLines("fstype"),
                    Replace("(ADDRESS),", "(ADDRESS), --default-fstype=xfs,"),
                ],
                "",
            ),
            (&[DEFAULT_FS_GROUP_POLICY, Replace("ext4", "nfs")], "335 CSIDriver/disk.acme.io"),
            (&[DEFAULT_FS_GROUP_POLICY, shared_pvc], "335 CSIDriver/disk.acme.io"),
        ],
    );
}

#[test]
fn verify_manifests_reports_storage_and_snapshot_classes_with_wrong_parameters_or_missing_sidecars()
{
    let modify = Replace("provisioner-secret", "controller-modify-secret");
    expect_findings(
        None,
        &[
            (&[Replace("io/fstype", "io/fsType")], "340 StorageClass/fast/fsType"),
            (
                &[Replace("secret-name:", "secretname:")],
                "340 StorageClass/fast/provisioner-secretname",
            ),
            (
                &[Replace("parameters:", "parameters:\n  fsType: xfs")],
                "340 StorageClass/fast/fstype",
            ),
            (&[modify], ""),
            (
                &[modify, Replace("v6.4.1", "v6.1.1")],
                "340 StorageClass/fast/controller-modify-secret-name, 340 StorageClass/fast/controller-modify-secret-namespace",
            ),
            (&[RemoveLines("secret-namespace")], "341 StorageClass/fast/provisioner-secret"),
            (
                &[Replace("secret-name: login", "secret-name: ''")],
                "341 StorageClass/fast/provisioner-secret",
            ),
            (
                &[Replace(
                    "deletionPolicy: Delete",
                    "parameters: {csi.storage.k8s.io/snapshotter-secret-name: null}",
                )],
                "",
            ),
            (&[NO_RESIZER], "342 StorageClass/fast"),
            (&[NO_SNAPSHOTTER], "343 VolumeSnapshotClass/daily"),
            (
                &[Replace("provisioner: disk.acme.io", "provisioner: disk.acme.com")],
                "344 StorageClass/fast",
            ),
        ],
    );
}

#[test]
fn verify_manifests_marks_a_check_as_not_tested_if_the_manifests_lack_the_needed_information() {
    let from_config_map =
        Replace("value: /csi/controller.sock", "valueFrom: {configMapKeyRef: {name: a, key: b}}");
    expect_not_tested(&[from_config_map], "CSI-ID-310", "do not show all paths");
    let script = Replace(
        "args: [-csi-address, /csi/controller.sock, -leader-election]",
        "command: [sh, -c, /start]",
    );
    expect_not_tested(&[script], "CSI-ID-310", "do not show all paths");
    let default_socket = Replace("--endpoint=unix:///csi/controller.sock", "--controller");
    expect_not_tested(
        &[default_socket],
        "CSI-ID-310",
        "where the driver of Deployment/controller listens",
    );
    expect_not_tested(&[RemoveLines("name: kubelet, mountPath")], "CSI-ID-315", "another process");
    expect_not_tested(&[RemoveKind("Deployment")], "CSI-ID-331", "no controller of disk.acme.io");
    let second_socket = Replace(
        "--endpoint=unix:///csi/controller.sock",
        "--endpoint=unix:///csi/node.sock, --directory=/csi, --controller=controller.sock",
    );
    expect_not_tested(&[second_socket], "CSI-ID-310", "listens");
    let no_name = [RemoveKind("CSIDriver"), RemoveKind("DaemonSet")];
    expect_not_tested(&no_name, "CSI-ID-340", "whether StorageClass/fast is for this driver");
    let newer = [Replace("io/fstype", "io/new"), Replace("v6.4.1", "v7.0.0")];
    expect_not_tested(&newer, "CSI-ID-340", "no known version");
}

#[test]
fn verify_manifests_reports_a_driver_without_an_attacher_even_if_another_driver_has_an_attacher() {
    let other = edited_manifests(&[
        NO_ATTACHER,
        Replace("acme", "other"),
        Replace("name: fast", "name: slow"),
        Replace("daily", "weekly"),
    ]);
    let report = check_text(&format!("{GOOD_MANIFESTS}---\n{other}"), None);
    assert_eq!(finding_cases(&report), "331 CSIDriver/disk.other.io", "{report}");
}

#[test]
fn suppressing_one_finding_in_the_manifests_keeps_the_other_findings_of_the_same_rule() {
    let mut manifests = Manifests::default();
    manifests.read(&edited_manifests(&[RemoveLines("[pods]"), RemoveLines("[leases]")])).unwrap();
    let skipping = |entries: &[&str]| {
        let mut options = Options::default();
        options.skip = entries.iter().map(|entry| entry.to_string()).collect();
        check(&manifests, None, &options).unwrap()
    };
    let pods = "CSI-ID-301:Deployment/controller/pods";
    assert_eq!(finding_cases(&skipping(&[pods, "CSI-ID-010"])), "301 Deployment/controller/leases");
    skipping(&[pods, "CSI-ID-301:Deployment/controller/leases"]).assert_passed();
    skipping(&["csi-id-301"]).assert_passed();
    // One of these rules fails, and the other has no finding.
    for entry in ["CSI-ID-301:Deployment/other", "CSI-ID-310:Deployment/other"] {
        let report = skipping(&[entry]).to_string();
        assert!(report.contains("no finding has the accepted case Deployment/other"), "{report}");
    }
}
