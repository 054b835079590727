//! Parses manifest files into documents, for `switch` and `verify --manifests`.

use std::io;

use serde_json::Value;

use crate::objects::{DocumentText, invalid_data, name, split_documents};
use crate::yaml::YamlReader;
use crate::yaml::outline::Outline;

/// Passes the text and the value of each document in a file to `add`, and adds the document to
/// `outline`. A skipped document is null.
///
/// Fails for invalid YAML, a Helm template, a kustomization, and input above a limit.
pub(crate) fn parse_file(
    reader: &mut YamlReader,
    file: &str,
    is_skipped: fn(&str) -> bool,
    mut outline: Option<&mut Outline>,
    mut add: impl FnMut(&DocumentText<'_>, Value),
) -> io::Result<()> {
    for document in split_documents(&reader.start_file(file)?) {
        let mut value = Value::Null;
        if !is_skipped(document.text) {
            let result = document.parse(reader, outline.as_deref_mut());
            value = result.map_err(|error| prefer_template_error(document.text, error))?;
        }
        reject_unrendered(&value)?;
        add(&document, value);
    }
    Ok(())
}

/// Whether the text of a document is a CustomResourceDefinition (CRD).
///
/// This crate skips CRDs without parsing them, because they are most of the text in a large Helm
/// chart, and no check needs them.
pub(crate) fn is_crd(document: &str) -> bool {
    document.lines().any(|line| line.trim_end() == "kind: CustomResourceDefinition")
}

/// Replaces an error about invalid YAML with a more helpful error if the text is a Helm template.
fn prefer_template_error(text: &str, error: io::Error) -> io::Error {
    let template_actions = ["{{-", "{{.", "{{ .", "{{ if", "{{ include", "{{ template"];
    let is_template = template_actions.iter().any(|action| text.contains(action));
    if is_template && error.kind() == io::ErrorKind::InvalidData { template_error() } else { error }
}

/// Fails for a Helm template or a kustomization that is valid YAML. The error names the command that
/// renders it.
fn reject_unrendered(document: &Value) -> io::Result<()> {
    if is_kustomization(document) {
        return Err(invalid_data(
            "expected Kubernetes objects, got a kustomization; render it with `kubectl kustomize`",
        ));
    }
    if name(document).contains("{{") {
        return Err(template_error());
    }
    Ok(())
}

fn template_error() -> io::Error {
    invalid_data("expected Kubernetes objects, got a Helm template; render it with `helm template`")
}

/// Whether a document is an input file of kustomize, such as `kustomization.yaml`.
///
/// This function does not use the field `kind`, because that field is optional in a kustomization,
/// and Flux also has a kind called `Kustomization`.
fn is_kustomization(document: &Value) -> bool {
    if let Some(api_version) = document["apiVersion"].as_str() {
        return api_version.starts_with("kustomize.config.k8s.io/");
    }
    let kustomize_lists =
        ["resources", "bases", "components", "helmCharts", "patches", "patchesStrategicMerge"];
    let has_kustomize_list = kustomize_lists.iter().any(|field| document[field].is_array());
    has_kustomize_list && name(document).is_empty()
}
