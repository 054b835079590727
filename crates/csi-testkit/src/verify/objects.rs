//! Reads Kubernetes objects from YAML or JSON, as people, Helm, kustomize and kubectl save them.

use std::io;

use serde_json::Value;
use serde_saphyr::DuplicateKeyPolicy;

/// Returns the documents of a file, with each list replaced by its items. Empty documents are left out.
pub(super) fn read(text: &str) -> io::Result<Vec<Value>> {
    let mut options = serde_saphyr::Options::default();
    // Charts often repeat a label, and kubectl takes the last value.
    options.duplicate_keys = DuplicateKeyPolicy::LastWins;
    // The default limits are too small for a cluster's CRDs. The limits on aliases stay.
    if let Some(budget) = &mut options.budget {
        budget.max_documents = usize::MAX;
        budget.max_events = usize::MAX;
        budget.max_nodes = usize::MAX;
    }
    let text = text.trim_start_matches('\u{feff}');
    let documents: Vec<Value> =
        serde_saphyr::from_multiple_with_options(text, options).map_err(|error| {
            // The parser's message would show the line, which may contain a secret.
            let line = error.location().map(|place| format!(" in line {}", place.line()));
            invalid(format!("invalid YAML{}", line.unwrap_or_default()))
        })?;
    let objects = documents.into_iter().flat_map(|mut document| {
        let is_list = document["kind"].as_str().is_none_or(|kind| kind.ends_with("List"));
        match document.get_mut("items") {
            Some(Value::Array(items)) if is_list => std::mem::take(items),
            _ => vec![document],
        }
    });
    Ok(objects.filter(|object| !object.is_null()).collect())
}

pub(super) fn invalid(reason: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason.into())
}

/// Returns the entries of a list. Anything else has none.
pub(super) fn entries(list: &Value) -> &[Value] {
    list.as_array().map_or(&[], Vec::as_slice)
}

/// Returns a string. Anything else is empty.
pub(super) fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

pub(super) fn name(object: &Value) -> &str {
    text(&object["metadata"]["name"])
}

/// Returns `None` if the namespace is chosen when the object is applied, as after `helm template`.
pub(super) fn namespace(object: &Value) -> Option<&str> {
    object["metadata"]["namespace"].as_str().filter(|namespace| !namespace.is_empty())
}

/// Returns a label such as `Deployment/csi-controller`.
pub(super) fn label(object: &Value) -> String {
    format!("{}/{}", text(&object["kind"]), name(object))
}

pub(super) fn of_kind<'a>(objects: &'a [Value], kind: &str) -> impl Iterator<Item = &'a Value> {
    objects.iter().filter(move |object| object["kind"] == kind)
}
