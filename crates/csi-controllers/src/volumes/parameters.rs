//! Separates the class parameters that are for the driver from the ones that are for Kubernetes.

use std::collections::{BTreeMap, HashMap};

use crate::api::object_id::ObjectKey;
use crate::api::well_known_names::RESERVED_PARAMETER_PREFIX;

/// Returns the parameters that tell the driver the names of the PVC, its namespace and the PV.
///
/// The driver gets them with `--extra-create-metadata` or `--extra-modify-metadata`.
pub(crate) fn extra_metadata_parameters(pvc: &ObjectKey, pv_name: &str) -> [(String, String); 3] {
    let names = [("pvc/name", &*pvc.name), ("pvc/namespace", &pvc.namespace), ("pv/name", pv_name)];
    names.map(|(key, name)| (format!("{RESERVED_PARAMETER_PREFIX}{key}"), name.to_owned()))
}

/// Returns the parameters of a StorageClass or snapshot class, except for the reserved parameters
/// that start with `csi.storage.k8s.io/`.
pub(crate) fn parameters_for_driver<'a>(
    parameters: impl IntoIterator<Item = (&'a String, &'a String)>,
) -> HashMap<String, String> {
    parameters
        .into_iter()
        .filter(|(key, _)| !key.starts_with(RESERVED_PARAMETER_PREFIX))
        .map(|(key, value)| (key.clone(), value.clone()))
        .collect()
}

/// Returns the first unknown parameter that starts with `csi.storage.k8s.io/`.
///
/// A parameter is known if the rest of its key is in `known_names`, or is a word from
/// `secret_purposes` followed by `-secret-name` or `-secret-namespace`. Without this check, a
/// misspelled key would be ignored, and the driver would not get its Secret.
pub(crate) fn find_unknown_parameter<'a>(
    parameters: &'a BTreeMap<String, String>,
    known_names: &[&str],
    secret_purposes: &[&str],
) -> Option<&'a String> {
    parameters.keys().find(|key| {
        let Some(name) = key.strip_prefix(RESERVED_PARAMETER_PREFIX) else { return false };
        let purpose = name.strip_suffix("-secret-name").or(name.strip_suffix("-secret-namespace"));
        let names_known_secret = purpose.is_some_and(|purpose| secret_purposes.contains(&purpose));
        !known_names.contains(&name) && !names_known_secret
    })
}
