//! Finds and reads the Secrets that the driver needs for its calls.
//!
//! A StorageClass or snapshot class names each Secret with two parameters, which can contain
//! placeholders such as `${pvc.name}`. The author of a PVC chooses its name and annotations, so
//! those placeholders are not allowed in the namespace of a Secret.

use std::collections::{BTreeMap, HashMap};

use k8s_openapi::api::core::v1::{Secret, SecretReference};
use kube::{Client, ResourceExt};
use serde::{Deserialize, Serialize};

use crate::api::error::ReconcileError;
use crate::api::objects::Api;
use crate::api::well_known_names::RESERVED_PARAMETER_PREFIX;
use crate::volumes::parameters::find_unknown_parameter;

const MAX_NAMESPACE_LENGTH: usize = 63;
const MAX_SECRET_NAME_LENGTH: usize = 253;

/// The references to a volume's Secrets, one for each kind of CSI call.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct VolumeSecretRefs {
    /// The Secret for CreateVolume and DeleteVolume.
    pub(crate) provisioner: Option<SecretReference>,
    pub(crate) controller_publish: Option<SecretReference>,
    pub(crate) controller_expand: Option<SecretReference>,
    pub(crate) controller_modify: Option<SecretReference>,
    pub(crate) node_stage: Option<SecretReference>,
    pub(crate) node_publish: Option<SecretReference>,
    pub(crate) node_expand: Option<SecretReference>,
}

/// The values for placeholders such as `${pvc.name}` in the Secret parameters of a StorageClass.
///
/// The author of a PVC can choose its name and annotations, but not its namespace.
pub(crate) struct PlaceholderValues<'a> {
    pub(crate) pv_name: &'a str,
    pub(crate) pvc_namespace: &'a str,
    pub(crate) pvc_name: &'a str,
    pub(crate) pvc_annotations: &'a BTreeMap<String, String>,
}

impl VolumeSecretRefs {
    /// Builds the Secret references from the parameters of a StorageClass.
    ///
    /// Fails if a reserved parameter is unknown, or if a reference is incomplete or invalid.
    pub(crate) fn from_parameters(
        parameters: &BTreeMap<String, String>,
        values: &PlaceholderValues<'_>,
    ) -> Result<Self, String> {
        let purposes = [
            "provisioner",
            "controller-publish",
            "controller-expand",
            "controller-modify",
            "node-stage",
            "node-publish",
            "node-expand",
        ];
        let plain = ["fstype", "secret-name", "secret-namespace"];
        if let Some(key) = find_unknown_parameter(parameters, &plain, &purposes) {
            return Err(format!("the StorageClass has an unknown parameter {key}"));
        }
        // Most classes name no secret, and each lookup builds several keys.
        if !parameters.keys().any(|key| key.contains("secret-") || key.contains("Secret")) {
            return Ok(Self::default());
        }
        let find =
            |purpose, old_name| secret_ref_for_purpose(parameters, purpose, old_name, values);
        Ok(Self {
            provisioner: provisioner_secret_ref(parameters, values)?,
            controller_publish: find("controller-publish", Some("csiControllerPublishSecret"))?,
            controller_expand: find("controller-expand", None)?,
            controller_modify: find("controller-modify", None)?,
            node_stage: find("node-stage", Some("csiNodeStageSecret"))?,
            node_publish: find("node-publish", Some("csiNodePublishSecret"))?,
            node_expand: find("node-expand", None)?,
        })
    }
}

/// Returns the Secret for CreateVolume and DeleteVolume that the parameters of a StorageClass name.
pub(crate) fn provisioner_secret_ref(
    parameters: &BTreeMap<String, String>,
    values: &PlaceholderValues<'_>,
) -> Result<Option<SecretReference>, String> {
    secret_ref_for_purpose(parameters, "provisioner", Some("csiProvisionerSecret"), values)
}

/// Returns the Secret whose name and namespace are stored in two annotations of an object.
///
/// Returns None if either annotation is missing or empty.
pub(crate) fn secret_ref_from_annotations(
    object: &impl ResourceExt,
    keys: [&str; 2],
) -> Option<SecretReference> {
    let value = |key| object.annotations().get(key).filter(|value| !value.is_empty()).cloned();
    let [name, namespace] = keys.map(value);
    Some(SecretReference { name: Some(name?), namespace: Some(namespace?) })
}

/// Reads the data of a Secret from the API server. Secrets are never cached.
///
/// Returns an empty map if `reference` is None or incomplete.
pub(crate) async fn read_secret(
    client: &Client,
    reference: Option<&SecretReference>,
) -> Result<HashMap<String, String>, ReconcileError> {
    let Some(SecretReference { name: Some(name), namespace: Some(namespace) }) = reference else {
        return Ok(HashMap::new());
    };
    let secrets = Api::<Secret>::namespaced(client.clone(), namespace);
    let Some(secret) = secrets.get_opt(name).await? else {
        return Err(ReconcileError::Failed(format!("secret {namespace}/{name} does not exist")));
    };
    let data = secret.data.unwrap_or_default().into_iter();
    data.map(|(key, value)| match String::from_utf8(value.0) {
        Ok(value) => Ok((key, value)),
        Err(_) => {
            Err(format!("{key} in secret {namespace}/{name} is not UTF-8, as CSI needs").into())
        }
    })
    .collect()
}

/// Returns the Secret that a StorageClass names for one purpose, such as `node-stage`, or else the
/// StorageClass's default Secret for all purposes.
///
/// `deprecated_prefix` is the start of the older parameter names, such as `csiNodeStageSecret`.
fn secret_ref_for_purpose(
    parameters: &BTreeMap<String, String>,
    purpose: &str,
    old_name: Option<&str>,
    values: &PlaceholderValues<'_>,
) -> Result<Option<SecretReference>, String> {
    let keys = [("-name", "Name"), ("-namespace", "Namespace")].map(|(new, old)| {
        let new = [RESERVED_PARAMETER_PREFIX, purpose, "-secret", new].concat();
        match old_name.map(|name| [name, old].concat()).filter(|it| parameters.contains_key(it)) {
            Some(old) if parameters.contains_key(&new) => {
                Err(format!("the StorageClass has both {old} and {new}"))
            }
            old => Ok(old.unwrap_or(new)),
        }
    });
    let [name, namespace] = keys;
    let found = match find_secret_templates(parameters, [name?, namespace?])? {
        None => find_secret_templates(
            parameters,
            ["name", "namespace"].map(|it| [RESERVED_PARAMETER_PREFIX, "secret-", it].concat()),
        )?,
        found => found,
    };
    let Some((name, namespace)) = found else { return Ok(None) };

    let for_namespace = |key: &str| match key {
        "pv.name" => Some(values.pv_name),
        "pvc.namespace" => Some(values.pvc_namespace),
        _ => None,
    };
    let for_name = |key: &str| match key {
        "pvc.name" => Some(values.pvc_name),
        key => for_namespace(key).or_else(|| {
            let key = key.strip_prefix("pvc.annotations['")?.strip_suffix("']")?;
            values.pvc_annotations.get(key).map(String::as_str)
        }),
    };
    validated_secret_ref(
        expand_placeholders(name, for_name)?,
        expand_placeholders(namespace, for_namespace)?,
    )
    .map(Some)
}

/// Returns the Secret for looking up an existing snapshot or group snapshot, as the parameters of a
/// snapshot class name it.
///
/// The parameters can contain one placeholder, which stands for the name of the content object.
pub(crate) fn snapshot_lookup_secret_ref(
    parameters: &BTreeMap<String, String>,
    purpose: &str,
    (placeholder, content): (&str, &str),
) -> Result<Option<SecretReference>, String> {
    let keys =
        ["name", "namespace"].map(|it| format!("{RESERVED_PARAMETER_PREFIX}{purpose}-secret-{it}"));
    let Some((name, namespace)) = find_secret_templates(parameters, keys)? else { return Ok(None) };
    let value = |key: &str| (key == placeholder).then_some(content);
    validated_secret_ref(expand_placeholders(name, value)?, expand_placeholders(namespace, value)?)
        .map(Some)
}

/// Returns the values of the two parameters that hold the name and namespace of a Secret.
///
/// Returns None if both parameters are missing, and fails if only one is missing.
fn find_secret_templates(
    parameters: &BTreeMap<String, String>,
    keys: [String; 2],
) -> Result<Option<(&String, &String)>, String> {
    match keys.each_ref().map(|key| parameters.get(key)) {
        [None, None] => Ok(None),
        [Some(name), Some(namespace)] => Ok(Some((name, namespace))),
        _ => Err(format!("the class needs both {} and {}", keys[0], keys[1])),
    }
}

/// Builds a reference to a Secret. Fails if the name or namespace is not valid in Kubernetes.
fn validated_secret_ref(name: String, namespace: String) -> Result<SecretReference, String> {
    if !is_dns_label(&namespace) || namespace.len() > MAX_NAMESPACE_LENGTH {
        return Err(format!("invalid namespace {namespace:?} of a secret"));
    }
    if !name.split('.').all(is_dns_label) || name.len() > MAX_SECRET_NAME_LENGTH {
        return Err(format!("invalid name {name:?} of a secret"));
    }
    Ok(SecretReference { name: Some(name), namespace: Some(namespace) })
}

/// Replaces each `${key}` and `$key` in a template with its value. Fails for an unknown key.
fn expand_placeholders<'a>(
    template: &str,
    value: impl Fn(&str) -> Option<&'a str>,
) -> Result<String, String> {
    let mut text = String::new();
    let mut rest = template;
    while let Some((before, after)) = rest.split_once('$') {
        let (key, after) = match after.strip_prefix('{') {
            Some(after) => {
                after.split_once('}').ok_or_else(|| format!("{template:?} lacks a }}"))?
            }
            None => {
                let is_letter = |letter: char| letter == '_' || letter.is_ascii_alphanumeric();
                after.split_at(after.find(|letter| !is_letter(letter)).unwrap_or(after.len()))
            }
        };
        let value = value(key).ok_or_else(|| format!("unknown value {key:?} in {template:?}"))?;
        text += before;
        text += value;
        rest = after;
    }
    Ok(text + rest)
}

/// Returns whether a text has the form of a DNS label. The length is not checked.
///
/// Kubernetes requires this form for a namespace, and for each dot-separated part of a name.
fn is_dns_label(text: &str) -> bool {
    let is_letter = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit();
    let (first, last) = (text.bytes().next(), text.bytes().next_back());
    first.is_some_and(is_letter)
        && last.is_some_and(is_letter)
        && text.bytes().all(|byte| is_letter(byte) || byte == b'-')
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    /// Resolves the provisioner Secret in StorageClass parameters for an example PVC, and returns
    /// the Secret as `namespace/name`.
    fn provisioner_secret_of(parameters: Value) -> Result<String, String> {
        let annotations = [("acme.io/secret".to_owned(), "gold".to_owned())].into();
        let values = PlaceholderValues {
            pv_name: "pvc-f0e1",
            pvc_namespace: "shop",
            pvc_name: "data",
            pvc_annotations: &annotations,
        };
        let secrets = VolumeSecretRefs::from_parameters(&from_value(parameters).unwrap(), &values)?;
        let secret = secrets.provisioner.unwrap_or_default();
        Ok(format!("{}/{}", secret.namespace.unwrap_or_default(), secret.name.unwrap_or_default()))
    }

    /// Most of the parameters come from a test in external-provisioner.
    #[test]
    fn storage_class_parameters_resolve_to_a_secret_and_invalid_parameters_are_rejected() {
        let name = "csi.storage.k8s.io/provisioner-secret-name";
        let namespace = "csi.storage.k8s.io/provisioner-secret-namespace";
        for (parameters, expected) in [
            (json!({}), "/"),
            (json!({name: "a", namespace: "b"}), "b/a"),
            (json!({"csiProvisionerSecretName": "a", "csiProvisionerSecretNamespace": "b"}), "b/a"),
            (
                json!({"csi.storage.k8s.io/secret-name": "a", "csi.storage.k8s.io/secret-namespace": "b"}),
                "b/a",
            ),
            (
                json!({name: "a", namespace: "b", "csi.storage.k8s.io/secret-name": "c", "csi.storage.k8s.io/secret-namespace": "d"}),
                "b/a",
            ),
            (
                json!({name: "static-${pvc.name}-${pv.name}.x", namespace: "${pvc.namespace}"}),
                "shop/static-data-pvc-f0e1.x",
            ),
            (
                json!({name: "${pvc.annotations['acme.io/secret']}", namespace: "${pv.name}"}),
                "pvc-f0e1/gold",
            ),
        ] {
            assert_eq!(
                provisioner_secret_of(parameters.clone()).as_deref(),
                Ok(expected),
                "{parameters}"
            );
        }
        for (parameters, expected) in [
            (json!({name: "a"}), "the class needs both"),
            (
                json!({"csi.storage.k8s.io/controler-publish-secret-name": "a"}),
                "the StorageClass has an unknown parameter",
            ),
            (
                json!({name: "a", namespace: "b", "csiProvisionerSecretName": "a"}),
                "the StorageClass has both",
            ),
            (json!({name: "", namespace: "b"}), "invalid name"),
            (json!({name: "A", namespace: "b"}), "invalid name"),
            (json!({name: "a", namespace: "b.c"}), "invalid namespace"),
            (json!({name: "${pvc.annotations['other']}", namespace: "b"}), "unknown value"),
            (json!({name: "${pvc.name", namespace: "b"}), "\"${pvc.name\" lacks a }"),
            // Somebody who writes a claim must not choose the namespace.
            (json!({name: "a", namespace: "${pvc.name}"}), "unknown value"),
            (
                json!({name: "a", namespace: "${pvc.annotations['acme.io/secret']}"}),
                "unknown value",
            ),
        ] {
            let error = provisioner_secret_of(parameters.clone()).unwrap_err();
            assert!(error.starts_with(expected), "{parameters}: {error}");
        }
    }
}
