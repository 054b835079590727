//! Parses manifest files into documents, for `switch` and `verify --manifests`.
//!
//! Scan all files before parsing the first. Scanning checks the limits, and takes a fraction of the
//! time and memory of parsing.

use std::borrow::Cow;
use std::io;

use serde_json::Value;

use crate::objects::{invalid_data, name, split_documents};
use crate::yaml::outline::Outline;
use crate::yaml::{Scan, YamlReader};

/// The content of one YAML or JSON file.
#[derive(Clone, Copy)]
pub struct InputFile<'a> {
    /// The name that findings show, or `None` for a text that comes from no file.
    pub name: Option<&'a str>,
    pub text: &'a str,
}

/// The reason why one of several files cannot be used.
#[derive(Debug)]
pub struct FileError {
    /// The position of the file among the files that were passed together.
    pub index: usize,
    pub error: io::Error,
}

/// A file that has valid syntax, and is within the limits.
pub(crate) struct ScannedFile<'t> {
    text: Cow<'t, str>,
    /// The length of each document, and the result of its scan. A CRD is not scanned.
    documents: Vec<(usize, Option<Scan>)>,
}

impl<'t> ScannedFile<'t> {
    /// Scans the documents of a file, and adds them to `outline`.
    pub(crate) fn new(
        reader: &mut YamlReader,
        file: &'t str,
        mut outline: Option<&mut Outline>,
    ) -> io::Result<Self> {
        let text = reader.start_file(file)?;
        let mut documents = Vec::new();
        for (lines_before, document) in split_documents(&text) {
            let scan = (!is_crd(document))
                .then(|| reader.scan(document, lines_before, outline.as_deref_mut()))
                .transpose()
                .map_err(|error| prefer_template_error(document, error))?;
            documents.push((document.len(), scan));
        }
        Ok(Self { text, documents })
    }

    /// Returns the text and the values of each document. A CRD has no values.
    ///
    /// Fails for a Helm template or a kustomization. The error names the command that renders it.
    pub(crate) fn parse(&self) -> impl Iterator<Item = io::Result<(&str, Vec<Value>)>> {
        let mut rest = &*self.text;
        self.documents.iter().map(move |(length, scan)| {
            let text;
            (text, rest) = rest.split_at(*length);
            let Some(scan) = scan else { return Ok((text, Vec::new())) };
            let values = scan.parse(text).map_err(|error| prefer_template_error(text, error))?;
            reject_unrendered(&values)?;
            Ok((text, values))
        })
    }
}

/// Runs one step for each file, and returns the results or the first error.
pub(crate) fn for_each_file<F, T>(
    files: impl IntoIterator<Item = F>,
    step: impl FnMut(F) -> io::Result<T>,
) -> Result<Vec<T>, FileError> {
    let results = files.into_iter().map(step).enumerate();
    results.map(|(index, result)| result.map_err(|error| FileError { index, error })).collect()
}

/// Whether the text of a document is a CustomResourceDefinition (CRD).
///
/// This crate skips CRDs without parsing them, because they are most of the text in a large Helm
/// chart, and no check needs them. A CRD with a second `kind` is parsed, because it may hide
/// another object.
fn is_crd(document: &str) -> bool {
    const CRD_LINE: &str = "kind: CustomResourceDefinition";
    let kind_lines = document.lines().filter(|line| line.starts_with("kind:"));
    // Searching the whole text is much faster than splitting it into lines.
    document.contains(CRD_LINE) && kind_lines.map(str::trim_end).eq([CRD_LINE])
}

/// Replaces an error about invalid YAML with a more helpful error if the text is a Helm template.
fn prefer_template_error(text: &str, error: io::Error) -> io::Error {
    let template_actions = ["{{-", "{{.", "{{ .", "{{ if", "{{ include", "{{ template"];
    let is_template = template_actions.iter().any(|action| text.contains(action));
    if is_template && error.kind() == io::ErrorKind::InvalidData { template_error() } else { error }
}

/// Fails for a Helm template or a kustomization that is valid YAML.
fn reject_unrendered(documents: &[Value]) -> io::Result<()> {
    if documents.iter().any(is_kustomization) {
        return Err(invalid_data(
            "expected Kubernetes objects, got a kustomization; render it with `kubectl kustomize`",
        ));
    }
    if documents.iter().any(|document| name(document).contains("{{")) {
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
