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
pub struct InputFile<'a> {
    /// The name that findings show, or `None` for a text that comes from no file.
    pub name: Option<String>,
    /// The content, which is freed as soon as the file is parsed.
    pub text: Cow<'a, str>,
}

/// The reason why one of several files cannot be used.
#[derive(Debug)]
pub struct FileError {
    /// The position of the file among the files that were passed together.
    pub index: usize,
    pub error: io::Error,
}

/// A file that is within the limits.
pub(crate) struct ScannedFile<'t> {
    text: Cow<'t, str>,
    /// The length of each document, and the result of its scan. A skipped document has no scan.
    documents: Vec<(usize, Option<Scan>)>,
    /// The error in the document that follows `documents`. It is reported only after parsing the
    /// earlier documents, which may show its cause: a Helm template or a kustomization.
    syntax_error: Option<io::Error>,
}

impl<'t> ScannedFile<'t> {
    /// Scans the documents of a file, and adds them to `outline`. Fails only for a limit.
    pub(crate) fn new(
        reader: &mut YamlReader,
        file: Cow<'t, str>,
        is_skipped: fn(&str) -> bool,
        mut outline: Option<&mut Outline>,
    ) -> io::Result<Self> {
        let text = reader.start_file(file)?;
        let mut documents = Vec::new();
        let mut syntax_error = None;
        for (lines_before, document) in split_documents(&text) {
            if is_skipped(document) {
                documents.push((document.len(), None));
                continue;
            }
            match reader.scan(document, lines_before, outline.as_deref_mut()) {
                Ok(scan) => documents.push((document.len(), Some(scan))),
                Err(error) if error.kind() == io::ErrorKind::FileTooLarge => return Err(error),
                Err(error) => {
                    syntax_error = Some(prefer_template_error(document, error));
                    break;
                }
            }
        }
        Ok(Self { text, documents, syntax_error })
    }

    /// Passes the text and the values of each document to `add`. A skipped document has no values.
    ///
    /// Fails for invalid YAML, a Helm template or a kustomization.
    pub(crate) fn parse(self, mut add: impl FnMut(&str, Vec<Value>)) -> io::Result<()> {
        let mut rest = &*self.text;
        for (length, scan) in self.documents {
            let text;
            (text, rest) = rest.split_at(length);
            let values = match scan {
                Some(scan) => {
                    scan.parse(text).map_err(|error| prefer_template_error(text, error))?
                }
                None => Vec::new(),
            };
            reject_unrendered(&values)?;
            add(text, values);
        }
        self.syntax_error.map_or(Ok(()), Err)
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
/// chart, and no check needs them.
pub(crate) fn is_crd(document: &str) -> bool {
    document.lines().any(|line| line.trim_end() == "kind: CustomResourceDefinition")
}

/// Replaces an error about invalid YAML with a more helpful error if the text is a Helm template.
fn prefer_template_error(text: &str, error: io::Error) -> io::Error {
    let template_actions = ["{{-", "{{.", "{{ .", "{{ if", "{{ include", "{{ template"];
    let is_template = template_actions.iter().any(|action| text.contains(action));
    if is_template { template_error() } else { error }
}

/// Fails for a Helm template or a kustomization that is valid YAML. The error names the command that
/// renders it.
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
