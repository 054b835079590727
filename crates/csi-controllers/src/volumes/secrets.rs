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
/// The PVC's name and annotations are allowed only in the name of a Secret and not in its
/// namespace, because the author of the PVC can choose them freely.
pub(crate) struct PlaceholderValues<'a> {
    pub(crate) pv_name: &'a str,
    pub(crate) pvc_namespace: &'a str,
    pub(crate) pvc_name: &'a str,
    pub(crate) pvc_annotations: &'a BTreeMap<String, String>,
}

/// The name and namespace of a Secret as written in a StorageClass or snapshot class, before
/// placeholders such as `${pvc.name}` are replaced.
struct SecretTemplates<'a> {
    name: &'a str,
    namespace: &'a str,
}

impl VolumeSecretRefs {
    /// Builds the Secret references from the parameters of a StorageClass.
    ///
    /// Fails if a parameter that starts with `csi.storage.k8s.io/` is unknown, or if the name or
    /// namespace of a Secret is missing or invalid.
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
        let known_names = ["fstype", "secret-name", "secret-namespace"];
        if let Some(key) = find_unknown_parameter(parameters, &known_names, &purposes) {
            return Err(format!("the StorageClass has an unknown parameter {key}"));
        }
        // Most StorageClasses name no Secret, and each lookup below allocates several keys.
        if !parameters.keys().any(|key| key.contains("secret-") || key.contains("Secret")) {
            return Ok(Self::default());
        }
        let find = |purpose, deprecated_prefix| {
            secret_ref_for_purpose(parameters, purpose, deprecated_prefix, values)
        };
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
    [name_key, namespace_key]: [&str; 2],
) -> Option<SecretReference> {
    let annotation = |key| object.annotations().get(key).filter(|value| !value.is_empty()).cloned();
    let name = annotation(name_key)?;
    let namespace = annotation(namespace_key)?;
    Some(SecretReference { name: Some(name), namespace: Some(namespace) })
}

/// Reads the data of a Secret from the API server. Secrets are never cached.
///
/// Returns an empty map if `reference` is None, or lacks the name or the namespace.
pub(crate) async fn read_secret(
    client: &Client,
    reference: Option<&SecretReference>,
) -> Result<HashMap<String, String>, ReconcileError> {
    let Some(SecretReference { name: Some(name), namespace: Some(namespace) }) = reference else {
        return Ok(HashMap::new());
    };
    let secret_api = Api::<Secret>::namespaced(client.clone(), namespace);
    let Some(secret) = secret_api.get_opt(name).await? else {
        return Err(ReconcileError::Failed(format!("secret {namespace}/{name} does not exist")));
    };
    let mut data = HashMap::new();
    for (key, bytes) in secret.data.unwrap_or_default() {
        let Ok(value) = String::from_utf8(bytes.0) else {
            let message = format!("{key} in secret {namespace}/{name} is not UTF-8, as CSI needs");
            return Err(message.into());
        };
        data.insert(key, value);
    }
    Ok(data)
}

/// Returns the Secret for ListSnapshots or GetVolumeGroupSnapshot that the parameters of a snapshot
/// class name, or None if they name no Secret.
///
/// In the Secret's name and namespace, the placeholder `content_placeholder` is replaced with
/// `content_name`, the name of the VolumeSnapshotContent or VolumeGroupSnapshotContent.
pub(crate) fn snapshot_lookup_secret_ref(
    parameters: &BTreeMap<String, String>,
    purpose: &str,
    content_placeholder: &str,
    content_name: &str,
) -> Result<Option<SecretReference>, String> {
    let [name_key, namespace_key] = ["name", "namespace"]
        .map(|field| format!("{RESERVED_PARAMETER_PREFIX}{purpose}-secret-{field}"));
    let Some(templates) = find_secret_templates(parameters, &name_key, &namespace_key)? else {
        return Ok(None);
    };
    let value_of = |placeholder: &str| (placeholder == content_placeholder).then_some(content_name);
    let name = expand_placeholders(templates.name, value_of)?;
    let namespace = expand_placeholders(templates.namespace, value_of)?;
    validated_secret_ref(name, namespace).map(Some)
}

/// Returns the Secret that a StorageClass names in `csi.storage.k8s.io/PURPOSE-secret-name`, where
/// `purpose` is a word such as `node-stage`. Falls back to the default Secret in
/// `csi.storage.k8s.io/secret-name`.
///
/// `deprecated_prefix` is the start of the older parameter names, such as `csiNodeStageSecret`.
fn secret_ref_for_purpose(
    parameters: &BTreeMap<String, String>,
    purpose: &str,
    deprecated_prefix: Option<&str>,
    values: &PlaceholderValues<'_>,
) -> Result<Option<SecretReference>, String> {
    let parameter_key = |suffix: &str, deprecated_suffix: &str| {
        let key = [RESERVED_PARAMETER_PREFIX, purpose, "-secret", suffix].concat();
        let deprecated_key = deprecated_prefix.map(|prefix| [prefix, deprecated_suffix].concat());
        choose_parameter_key(parameters, key, deprecated_key)
    };
    let name_key = parameter_key("-name", "Name")?;
    let namespace_key = parameter_key("-namespace", "Namespace")?;
    let mut templates = find_secret_templates(parameters, &name_key, &namespace_key)?;
    if templates.is_none() {
        let [default_name_key, default_namespace_key] = ["name", "namespace"]
            .map(|field| [RESERVED_PARAMETER_PREFIX, "secret-", field].concat());
        templates = find_secret_templates(parameters, &default_name_key, &default_namespace_key)?;
    }
    let Some(templates) = templates else { return Ok(None) };

    let value_in_namespace = |placeholder: &str| match placeholder {
        "pv.name" => Some(values.pv_name),
        "pvc.namespace" => Some(values.pvc_namespace),
        _ => None,
    };
    let value_in_name = |placeholder: &str| match placeholder {
        "pvc.name" => Some(values.pvc_name),
        _ => value_in_namespace(placeholder).or_else(|| {
            let key = placeholder.strip_prefix("pvc.annotations['")?.strip_suffix("']")?;
            values.pvc_annotations.get(key).map(String::as_str)
        }),
    };
    let name = expand_placeholders(templates.name, value_in_name)?;
    let namespace = expand_placeholders(templates.namespace, value_in_namespace)?;
    validated_secret_ref(name, namespace).map(Some)
}

/// Returns the deprecated key of a parameter if the StorageClass uses that key, and otherwise the
/// current key. Fails if the StorageClass has both keys.
fn choose_parameter_key(
    parameters: &BTreeMap<String, String>,
    current_key: String,
    deprecated_key: Option<String>,
) -> Result<String, String> {
    let Some(deprecated_key) = deprecated_key.filter(|key| parameters.contains_key(key)) else {
        return Ok(current_key);
    };
    if parameters.contains_key(&current_key) {
        return Err(format!("the StorageClass has both {deprecated_key} and {current_key}"));
    }
    Ok(deprecated_key)
}

/// Returns the values of the two parameters that hold the name and namespace of a Secret.
///
/// Returns None if both parameters are missing, and fails if only one is missing.
fn find_secret_templates<'a>(
    parameters: &'a BTreeMap<String, String>,
    name_key: &str,
    namespace_key: &str,
) -> Result<Option<SecretTemplates<'a>>, String> {
    match (parameters.get(name_key), parameters.get(namespace_key)) {
        (None, None) => Ok(None),
        (Some(name), Some(namespace)) => Ok(Some(SecretTemplates { name, namespace })),
        _ => Err(format!("the class needs both {name_key} and {namespace_key}")),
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
    value_of: impl Fn(&str) -> Option<&'a str>,
) -> Result<String, String> {
    let mut expanded = String::new();
    let mut rest = template;
    while let Some((before, after_dollar)) = rest.split_once('$') {
        let (key, after_key) = match after_dollar.strip_prefix('{') {
            Some(after_brace) => {
                after_brace.split_once('}').ok_or_else(|| format!("{template:?} lacks a }}"))?
            }
            None => {
                let is_key_letter = |letter: char| letter == '_' || letter.is_ascii_alphanumeric();
                let key_end = after_dollar.find(|letter| !is_key_letter(letter));
                after_dollar.split_at(key_end.unwrap_or(after_dollar.len()))
            }
        };
        let value =
            value_of(key).ok_or_else(|| format!("unknown value {key:?} in {template:?}"))?;
        expanded += before;
        expanded += value;
        rest = after_key;
    }
    Ok(expanded + rest)
}

/// Returns whether a text has the form of a DNS label. The length is not checked.
///
/// Kubernetes requires this form for a namespace, and for each dot-separated part of a name.
fn is_dns_label(text: &str) -> bool {
    let is_alphanumeric = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit();
    text.bytes().next().is_some_and(is_alphanumeric)
        && text.bytes().next_back().is_some_and(is_alphanumeric)
        && text.bytes().all(|byte| is_alphanumeric(byte) || byte == b'-')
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
    fn secret_parameters_of_a_storage_class_give_a_secret_reference_or_an_error_if_they_are_invalid()
     {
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
            // The author of a PVC must not be able to choose the Secret's namespace.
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
