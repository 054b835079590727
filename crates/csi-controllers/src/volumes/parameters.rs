//! The parameters that a driver gets for a volume.

use std::collections::HashMap;

use k8s_openapi::api::storage::v1::StorageClass;

use crate::api::key::Key;
use crate::api::names::RESERVED;

/// Names of the claim and volume, passed as parameters with `--extra-create-metadata`.
pub(crate) fn names_for_driver(claim: &Key, volume: &str) -> [(String, String); 3] {
    let names =
        [("pvc/name", &*claim.name), ("pvc/namespace", &claim.namespace), ("pv/name", volume)];
    names.map(|(key, name)| (format!("{RESERVED}{key}"), name.to_owned()))
}

/// The parameters that a driver gets. The others tell Kubernetes something.
pub(crate) fn driver_parameters(class: &StorageClass) -> Result<HashMap<String, String>, String> {
    let mut parameters = HashMap::new();
    for (key, value) in class.parameters.iter().flatten() {
        match key.strip_prefix(RESERVED) {
            None => drop(parameters.insert(key.clone(), value.clone())),
            Some("fstype") => {}
            Some(name) if name.ends_with("secret-name") || name.ends_with("secret-namespace") => {}
            Some(_) => return Err(format!("the StorageClass has an unknown parameter {key}")),
        }
    }
    Ok(parameters)
}
