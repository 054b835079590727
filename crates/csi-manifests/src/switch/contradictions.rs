//! Finds the flags of `csi-identity switch` that contradict what the manifests clearly show.
//!
//! A contradiction is only a warning, because the user may know better. For example, a mirror can
//! give an image any tag.

use std::collections::BTreeSet;

use serde_json::Value;

use super::namespaces::ReleaseNamespaces;
use super::upstream_version::version_from_tag;
use super::{Options, parse_release};
use crate::installation::Installation;
use crate::objects::{kind_and_name, text};
use crate::recognition::Implementation;
use crate::sidecars::Version;
use crate::workload::Workload;

/// Returns a warning for each flag that contradicts the manifests.
pub(super) fn find_contradictions(
    installation: &Installation<'_>,
    namespaces: &ReleaseNamespaces<'_>,
    options: &Options,
) -> Vec<String> {
    let mut warnings = Vec::from_iter(check_sidecar_versions(installation, options));
    if let Some(namespace) = &options.namespace {
        warnings.extend(check_namespace(installation, namespaces, namespace));
    }
    if let Some(version) = options.kube_version {
        let mut objects = installation.objects.all.iter();
        warnings.extend(objects.find_map(|object| check_kube_version(object, version)));
    }
    warnings.into_iter().map(|warning| format!("warning: {warning}")).collect()
}

/// Returns a warning for each upstream image whose tag has another minor version than the flag
/// `--sidecar-version`. No default of a sidecar depends on the patch number.
fn check_sidecar_versions(installation: &Installation<'_>, options: &Options) -> BTreeSet<String> {
    let mut warnings = BTreeSet::new();
    for (container, sidecar) in installation.workloads.iter().flat_map(Workload::sidecars) {
        if matches!(sidecar.origin, Implementation::Upstream(_) | Implementation::Unsupported)
            && let Some(job) = sidecar.jobs.first()
            && let Some(&(major, minor, _)) = options.versions.get(job)
            && let Some((tag_major, tag_minor, _)) = version_from_tag(container, sidecar)
            && (major, minor) != (tag_major, tag_minor)
        {
            warnings.insert(format!(
                "--sidecar-version={}=v{major}.{minor} contradicts the image {}; the flag decides \
                 the defaults, so remove the flag if the tag is the upstream version",
                job.binary(),
                text(&container.spec["image"])
            ));
        }
    }
    warnings
}

/// Returns a warning if the manifests show namespaces of the driver's pods, and `stated` is not one
/// of those namespaces.
fn check_namespace(
    installation: &Installation<'_>,
    namespaces: &ReleaseNamespaces<'_>,
    stated: &str,
) -> Option<String> {
    let mut shown = BTreeSet::new();
    for workload in &installation.workloads {
        let in_bindings = || namespaces.of_account(workload.service_account()).ok();
        shown.extend(workload.namespace.or_else(in_bindings));
        if shown.contains(stated) {
            return None;
        }
    }
    let shown = shown.first()?;
    Some(format!(
        "--namespace={stated} contradicts the manifests, which are for the namespace {shown}; \
         render them with the same namespace"
    ))
}

/// Returns a warning if an object cannot exist in the stated version of Kubernetes.
fn check_kube_version(object: &Value, (major, minor, _): Version) -> Option<String> {
    let api_version = text(&object["apiVersion"]);
    let kubelet_version = text(&object["status"]["nodeInfo"]["kubeletVersion"]);
    let mut evidence = api_version;
    let can_exist = match (api_version, text(&object["kind"])) {
        ("storage.k8s.io/v1", "VolumeAttributesClass") => minor >= 34,
        ("storage.k8s.io/v1", "CSIStorageCapacity") => minor >= 24,
        ("storage.k8s.io/v1beta1", "CSIDriver" | "StorageClass")
        | ("rbac.authorization.k8s.io/v1beta1", _) => minor < 22,
        ("policy/v1beta1", _) => minor < 25,
        ("policy/v1", _) => minor >= 21,
        // A kubelet is at most three minor versions older than the API server.
        ("v1", "Node") => {
            evidence = kubelet_version;
            let (_, kubelet_minor, _) = parse_release(kubelet_version)?;
            minor.checked_sub(kubelet_minor).is_some_and(|skew| skew <= 3)
        }
        _ => true,
    };
    if can_exist {
        return None;
    }
    let object = kind_and_name(object);
    Some(format!("--kube-version={major}.{minor} contradicts {object}, which has {evidence}"))
}
