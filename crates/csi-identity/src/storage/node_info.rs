//! Validates the node ID and the topology that NodeGetInfo returns, by the rules of Kubernetes.

use csi_proto::csi::v1::NodeGetInfoResponse;

use crate::InvalidValue;

/// The label keys that a kubelet may set on its Node, although Kubernetes reserves their domains.
const KUBELET_LABELS: [&str; 11] = [
    "beta.kubernetes.io/arch",
    "beta.kubernetes.io/instance-type",
    "beta.kubernetes.io/os",
    "failure-domain.beta.kubernetes.io/region",
    "failure-domain.beta.kubernetes.io/zone",
    "kubernetes.io/arch",
    "kubernetes.io/hostname",
    "kubernetes.io/os",
    "node.kubernetes.io/instance-type",
    "topology.kubernetes.io/region",
    "topology.kubernetes.io/zone",
];

/// Checks that the API server lets a kubelet add this topology segment as a new label to its Node.
///
/// A kubelet copies the topology of each driver to its Node. If one label is refused, the driver is
/// not registered. A label that passes only [`check_label_syntax`] still works if an administrator
/// has put it on the Node, or if the cluster does not use the admission plugin NodeRestriction.
///
/// ```
/// use csi_identity::check_label;
///
/// assert!(check_label("topology.acme.io/zone", "z1").is_ok());
/// assert!(check_label("storage.k8s.io/zone", "z1").is_err());
/// ```
///
/// # Errors
///
/// Fails if the syntax is wrong, or if Kubernetes reserves the key.
pub fn check_label(key: &str, value: &str) -> Result<(), InvalidValue> {
    check_label_syntax(key, value)?;
    let domain = key.split_once('/').map_or("", |(domain, _)| domain);
    let is_in = |parent| is_same_or_subdomain(domain, parent);
    let is_reserved = is_in("kubernetes.io") || is_in("k8s.io");
    let is_for_kubelets = is_in("kubelet.kubernetes.io") || is_in("node.kubernetes.io");
    if is_reserved && !is_for_kubelets && !KUBELET_LABELS.contains(&key) {
        let expected = "a domain that is not reserved for Kubernetes";
        return Err(InvalidValue::new("topology key", key, expected));
    }
    Ok(())
}

/// Checks that a topology key and value are a syntactically valid Node label. Use [`check_label`]
/// to also reject the keys that Kubernetes reserves.
///
/// CSI is stricter in two ways: the value must not be empty, and the prefix before the `/` has at
/// most 63 characters. A driver that breaks these two rules is registered with a warning.
///
/// # Errors
///
/// Fails if every cluster would reject the key or the value.
pub fn check_label_syntax(key: &str, value: &str) -> Result<(), InvalidValue> {
    let invalid_key = |expected| Err(InvalidValue::new("topology key", key, expected));
    let name = match key.split_once('/') {
        Some((domain, _)) if !is_domain(domain) => {
            return invalid_key("a lower-case domain before the '/'");
        }
        Some((_, name)) => name,
        None => key,
    };
    if name.is_empty() || !is_label_value(name) {
        return invalid_key(
            "a name of at most 63 letters, digits, '-', '_' and '.', with a letter or digit at both ends",
        );
    }
    if !is_label_value(value) {
        return Err(InvalidValue::new(
            "topology value",
            value,
            "at most 63 letters, digits, '-', '_' and '.', with a letter or digit at both ends",
        ));
    }
    Ok(())
}

/// Checks that the node ID and the topology in a NodeGetInfo response are valid for Kubernetes.
///
/// # Errors
///
/// Fails only for values that every cluster rejects. A topology key that Kubernetes reserves
/// passes, because it works if the Node already has that label. [`reserved_labels`] lists those
/// keys.
#[doc(hidden)]
pub fn check_node(node: &NodeGetInfoResponse) -> Result<(), InvalidValue> {
    if node.node_id.is_empty() || node.node_id.len() > 256 {
        return Err(InvalidValue::new("node ID", &node.node_id, "1 to 256 bytes"));
    }
    for (key, value) in topology_segments(node) {
        check_label_syntax(key, value)?;
    }
    Ok(())
}

/// Returns the topology segments that a kubelet may not add to its Node, as sorted `key=value`
/// strings. The kubelet still registers the driver if the Node already has these labels.
#[doc(hidden)]
pub fn reserved_labels(node: &NodeGetInfoResponse) -> Vec<String> {
    let mut labels = Vec::new();
    for (key, value) in topology_segments(node) {
        if check_label_syntax(key, value).is_ok() && check_label(key, value).is_err() {
            labels.push(format!("{key}={value}"));
        }
    }
    labels.sort();
    labels
}

/// Returns the topology key that names the node of a local volume: `topology.DRIVER/node`. The key
/// of a long driver name is `DRIVER/node`, because CSI allows only 63 characters before the slash.
pub(crate) fn node_topology_key(driver: &str) -> String {
    let prefix = format!("topology.{driver}");
    let prefix = if prefix.len() > 63 { driver } else { &prefix };
    format!("{}/node", prefix.to_lowercase())
}

/// Returns warnings about topology segments that only some clusters reject, or that CSI forbids
/// although Kubernetes accepts them.
pub(crate) fn topology_warnings(node: &NodeGetInfoResponse) -> Vec<String> {
    let mut warnings = Vec::new();
    for (key, value) in topology_segments(node) {
        if key.find('/').is_some_and(|prefix_len| prefix_len > 63) {
            warnings.push(format!("topology key {key:?} has a prefix of more than 63 characters"));
        }
        if value.is_empty() {
            warnings.push(format!("topology key {key:?} has an empty value"));
        }
    }
    warnings.sort();
    for label in reserved_labels(node) {
        warnings.push(format!(
            "a kubelet may not add the label {label}; the Node has to have it already"
        ));
    }
    warnings
}

/// Returns the key and value of each topology segment in a NodeGetInfo response.
fn topology_segments(node: &NodeGetInfoResponse) -> impl Iterator<Item = (&String, &String)> {
    node.accessible_topology.iter().flat_map(|topology| &topology.segments)
}

/// Returns whether `domain` equals `parent` or is a subdomain of `parent`.
fn is_same_or_subdomain(domain: &str, parent: &str) -> bool {
    let Some(prefix) = domain.strip_suffix(parent) else { return false };
    prefix.is_empty() || prefix.ends_with('.')
}

/// Returns whether `text` is a lower-case DNS name, as Kubernetes requires before the slash of a
/// label key.
fn is_domain(text: &str) -> bool {
    let is_alphanumeric =
        |character: char| character.is_ascii_lowercase() || character.is_ascii_digit();
    let is_valid_part = |part: &str| {
        part.starts_with(is_alphanumeric)
            && part.ends_with(is_alphanumeric)
            && part.chars().all(|character| is_alphanumeric(character) || character == '-')
    };
    text.len() <= 253 && text.split('.').all(is_valid_part)
}

/// Returns whether `text` is a valid value of a Kubernetes label. The value may be empty.
fn is_label_value(text: &str) -> bool {
    if text.is_empty() {
        return true;
    }
    let is_alphanumeric = |character: char| character.is_ascii_alphanumeric();
    text.len() <= 63
        && text.starts_with(is_alphanumeric)
        && text.ends_with(is_alphanumeric)
        && text.chars().all(|character| is_alphanumeric(character) || "-_.".contains(character))
}

#[cfg(test)]
mod tests {
    use csi_proto::csi::v1::Topology;

    use super::*;

    #[test]
    fn node_topology_key_has_the_driver_name_in_lower_case_and_at_most_63_characters_before_the_slash()
     {
        assert_eq!(node_topology_key("Disk.acme.io"), "topology.disk.acme.io/node");
        let fits = "a".repeat(54);
        let long = "a".repeat(63);
        assert_eq!(node_topology_key(&fits), format!("topology.{fits}/node"));
        assert_eq!(node_topology_key(&long), format!("{long}/node"));
    }

    #[test]
    fn a_node_id_is_valid_only_with_1_to_256_bytes() {
        for (len, is_valid) in [(0, false), (1, true), (256, true), (257, false)] {
            let node = NodeGetInfoResponse { node_id: "x".repeat(len), ..Default::default() };
            assert_eq!(check_node(&node).is_ok(), is_valid, "{len}");
        }
    }

    #[test]
    fn topology_with_a_key_prefix_over_63_characters_or_an_empty_value_is_accepted_with_a_warning()
    {
        let long = format!("{}.io/zone", "x".repeat(61));
        for (key, value, expected) in [
            ("acme.io/zone", "z1", None),
            (&long[1..], "z1", None),
            (&long, "z1", Some("has a prefix of more than 63 characters")),
            ("zone", "", Some("has an empty value")),
        ] {
            let topology = Topology { segments: [(key.into(), value.into())].into() };
            let node = NodeGetInfoResponse {
                node_id: "node-1".into(),
                accessible_topology: Some(topology),
                ..Default::default()
            };
            assert_eq!(check_node(&node), Ok(()));
            let expected = expected.map(|expected| format!("topology key {key:?} {expected}"));
            assert_eq!(topology_warnings(&node), Vec::from_iter(expected));
        }
    }

    #[test]
    fn check_label_accepts_and_rejects_the_same_labels_as_kubernetes() {
        let long = "z".repeat(64);
        for (key, value) in [
            ("zone", "z1"),
            ("topology.acme.io/zone", "Z_1.a-b"),
            ("topology.acme.io/zone", ""),
            ("notkubernetes.io/zone", "z1"),
            ("kubernetes.io/hostname", "node-1"),
            ("topology.kubernetes.io/zone", "z1"),
            ("node.kubernetes.io/x", "1"),
            ("kubelet.kubernetes.io/x", "1"),
            ("a.kubelet.kubernetes.io/x", "1"),
        ] {
            assert_eq!(check_label(key, value), Ok(()));
        }
        for (key, expected) in [
            ("foo.kubernetes.io/zone", "a domain that is not reserved for Kubernetes"),
            ("foo.k8s.io/x", "a domain that is not reserved for Kubernetes"),
            ("k8s.io/x", "a domain that is not reserved for Kubernetes"),
            ("node-restriction.kubernetes.io/x", "a domain that is not reserved for Kubernetes"),
            ("topology.kubernetes.io/rack", "a domain that is not reserved for Kubernetes"),
            ("/zone", "a lower-case domain before the '/'"),
            ("Acme.io/zone", "a lower-case domain before the '/'"),
            ("acme..io/zone", "a lower-case domain before the '/'"),
            ("", "a name of"),
            ("acme.io/", "a name of"),
            ("a/b/c", "a name of"),
            ("zone-", "a name of"),
            (&long, "a name of"),
        ] {
            let error = check_label(key, "z1").unwrap_err().to_string();
            let expected = format!("invalid topology key {key:?}: expected {expected}");
            assert!(error.starts_with(&expected), "{error}");
        }
        for value in ["z 1", "_z", "z/1", "zöne", &long] {
            let error = check_label("zone", value).unwrap_err().to_string();
            assert!(error.starts_with(&format!("invalid topology value {value:?}")), "{error}");
        }
    }
}
