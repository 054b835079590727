//! Tests manifests that lack a sidecar or a pod, and files that are not rendered manifests.

use csi_testkit::verify::manifests::{Manifests, Options, check};

use super::Edit::{self, RemoveKind, RemoveLines, Replace};
use super::{edited_manifests, expect_findings, expect_not_tested, finding_cases};

/// The edits to the test manifests that turn the node-driver-registrar container into an unrelated
/// container.
const NO_REGISTRAR: [Edit; 4] = [
    Replace("name: registrar", "name: logger"),
    Replace("csi-node-driver-registrar", "logger"),
    RemoveLines("--kubelet-registration-path"),
    Replace(", {name: registry, mountPath: /registration}", ""),
];

#[test]
fn verify_manifests_reports_a_node_plugin_pod_without_node_driver_registrar() {
    let with = |edit| [&NO_REGISTRAR[..], &[edit]].concat();
    let finding = "312 DaemonSet/node/registrar";
    expect_findings(
        None,
        &[
            (&NO_REGISTRAR, finding),
            (
                &[&with(RemoveLines("livenessprobe"))[..], &[RemoveLines("livenessProbe")]]
                    .concat(),
                finding,
            ),
            (&with(RemoveKind("CSIDriver")), finding),
        ],
    );
}

#[test]
fn the_registrar_of_one_driver_does_not_count_for_another_driver() {
    let mut manifests = Manifests::default();
    manifests.read(&edited_manifests(&[]).replace("acme", "other")).unwrap();
    manifests.read(&edited_manifests(&NO_REGISTRAR)).unwrap();
    let report = check(&manifests, None, &Options::default()).unwrap();
    let text = report.to_string();
    assert_eq!(text.matches("no container of the node pod runs a registrar").count(), 1, "{text}");
}

#[test]
fn verify_manifests_allows_a_missing_registrar_if_the_pod_mounts_the_kubelet_registration_directory()
 {
    expect_not_tested(&NO_REGISTRAR[..3], "CSI-ID-312", "may register itself");
}

#[test]
fn verify_manifests_skips_the_kubelet_registration_check_if_the_input_has_no_node_plugin_pod() {
    expect_not_tested(&[RemoveKind("DaemonSet")], "CSI-ID-312", "no node pod of disk.acme.io");
}

#[test]
fn verify_manifests_reports_a_missing_provisioner_sidecar_if_the_input_contains_the_controller_pod()
{
    expect_findings(None, &[(&[RemoveLines("csi-provisioner")], "343 StorageClass/fast")]);
    expect_not_tested(&[RemoveKind("Deployment")], "CSI-ID-343", "no controller of disk.acme.io");
}

#[test]
fn suppressing_the_finding_about_a_wrong_registration_path_keeps_the_finding_about_a_wrong_mount() {
    let mut manifests = Manifests::default();
    let text = edited_manifests(&[
        Replace("path=/var/lib/kubelet", "path=/data/kubelet"),
        Replace("mountPath: /var/lib/kubelet", "mountPath: /kubelet"),
    ]);
    manifests.read(&text).unwrap();
    let mut options = Options::default();
    options.skip.push("CSI-ID-313:DaemonSet/node/registrar/registration".to_owned());
    let report = check(&manifests, None, &options).unwrap();
    assert_eq!(finding_cases(&report), "313 DaemonSet/node/driver/mount");
}

#[test]
fn verify_manifests_rejects_an_unrendered_kustomization_file_but_accepts_a_flux_kustomization() {
    for (text, is_refused) in [
        ("{apiVersion: kustomize.config.k8s.io/v1beta1, kind: Kustomization}", true),
        ("{apiVersion: kustomize.config.k8s.io/v1alpha1, kind: Component}", true),
        ("namespace: acme\nresources: [driver.yaml]", true),
        ("{apiVersion: kustomize.toolkit.fluxcd.io/v1, kind: Kustomization}", false),
        ("resources: {limits: {cpu: 1}}", false),
    ] {
        let error = Manifests::default().read(text).err().map(|error| error.to_string());
        assert_eq!(
            error.is_some_and(|error| error.contains("kubectl kustomize")),
            is_refused,
            "{text}"
        );
    }
}
