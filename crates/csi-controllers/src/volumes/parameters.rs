//! The parameters that a driver gets from a class.

use std::collections::{BTreeMap, HashMap};

use crate::api::object_id::ObjectKey;
use crate::api::well_known_names::RESERVED_PARAMETER_PREFIX;

/// Names of the claim and volume, passed as parameters with `--extra-create-metadata`.
pub(crate) fn extra_metadata_parameters(claim: &ObjectKey, volume: &str) -> [(String, String); 3] {
    let names =
        [("pvc/name", &*claim.name), ("pvc/namespace", &claim.namespace), ("pv/name", volume)];
    names.map(|(key, name)| (format!("{RESERVED_PARAMETER_PREFIX}{key}"), name.to_owned()))
}

/// The parameters of a class without those that are for Kubernetes.
pub(crate) fn parameters_for_driver<'a>(
    parameters: impl IntoIterator<Item = (&'a String, &'a String)>,
) -> HashMap<String, String> {
    let own = parameters.into_iter().filter(|(key, _)| !key.starts_with(RESERVED_PARAMETER_PREFIX));
    own.map(|(key, value)| (key.clone(), value.clone())).collect()
}

/// Finds a parameter for Kubernetes that neither is a `plain` one, nor names one of some `secrets`.
/// With a typing error there, a volume would lack its secret.
pub(crate) fn find_unknown_parameter<'a>(
    parameters: &'a BTreeMap<String, String>,
    plain: &[&str],
    secrets: &[&str],
) -> Option<&'a String> {
    parameters.keys().find(|key| {
        let Some(name) = key.strip_prefix(RESERVED_PARAMETER_PREFIX) else { return false };
        let secret = name.strip_suffix("-secret-name").or(name.strip_suffix("-secret-namespace"));
        !plain.contains(&name) && !secret.is_some_and(|it| secrets.contains(&it))
    })
}
