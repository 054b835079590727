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
