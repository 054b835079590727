//! Reads Kubernetes objects from YAML or JSON, as people, Helm, kustomize and kubectl save them.

use std::{io, iter};

use serde::de::IgnoredAny;
use serde_json::Value;

use crate::yaml::YamlReader;
use crate::yaml::outline::Outline;

/// One document of a file.
pub(crate) struct DocumentText<'t> {
    /// The text of the document, including the `---` that precedes it.
    pub(crate) text: &'t str,
    /// The number of lines that precede the text in its file.
    pub(crate) lines_before: usize,
}

/// Parses a YAML or JSON file into its objects. `file` comes from [`YamlReader::start_file`].
///
/// Each List is replaced by its items, and empty documents are omitted.
///
/// # Errors
///
/// Fails if the text is neither YAML nor JSON, or is above a limit.
pub fn parse_objects(reader: &mut YamlReader, file: &str) -> io::Result<Vec<Value>> {
    let documents = split_documents(file).map(|document| document.parse(reader, None));
    let mut documents = documents.collect::<io::Result<Vec<_>>>()?;
    let objects = documents.iter_mut().flat_map(objects_in_document).map(Value::take);
    Ok(objects.filter(|object| !object.is_null()).collect())
}

impl DocumentText<'_> {
    /// Returns the document as Kubernetes reads it, and adds the document to `outline`.
    pub(crate) fn parse(
        &self,
        reader: &mut YamlReader,
        outline: Option<&mut Outline>,
    ) -> io::Result<Value> {
        let (first_line, other_lines) = self.text.split_once('\n').unwrap_or((self.text, ""));
        match first_line.strip_prefix("---") {
            Some(rest) if !rest.is_empty() && !rest.starts_with([' ', '\t', '\r']) => {
                let line = self.lines_before + 1;
                // Kubernetes also accepts `---# comment`, which is no marker in YAML.
                if rest.trim().is_empty() || rest.trim().starts_with('#') {
                    return reader.parse(other_lines, line, outline);
                }
                let reason = "expected only a comment after ---; start a new line";
                Err(invalid_data(format!("invalid YAML in line {line}: {reason}")))
            }
            _ => reader.parse(self.text, self.lines_before, outline),
        }
    }
}

/// Splits a file into its documents: before each `---`, or between consecutive JSON objects.
pub(crate) fn split_documents(file: &str) -> impl Iterator<Item = DocumentText<'_>> {
    let first_length = if is_json_stream(file) { first_json_length } else { first_yaml_length };
    let mut rest = file;
    let mut line_count = 0;
    iter::from_fn(move || {
        let document;
        (document, rest) = rest.split_at(first_length(rest)?);
        let lines_before = line_count;
        line_count += document.matches('\n').count();
        Some(DocumentText { text: document, lines_before })
    })
}

/// Whether a file consists of at least two consecutive JSON objects, as `jq` prints them.
fn is_json_stream(file: &str) -> bool {
    let mut rest = file;
    let mut count = 0;
    while let Some(length) = first_json_length(rest) {
        rest = &rest[length..];
        count += 1;
    }
    count > 1 && rest.trim_ascii().is_empty()
}

/// Returns the length of the JSON object at the start of a text, if the text starts with one.
fn first_json_length(text: &str) -> Option<usize> {
    if !text.trim_ascii_start().starts_with('{') {
        return None;
    }
    let mut stream = serde_json::Deserializer::from_str(text).into_iter::<IgnoredAny>();
    stream.next()?.ok()?;
    Some(stream.byte_offset())
}

/// Returns the length of the YAML document at the start of a text, or `None` for an empty text.
fn first_yaml_length(text: &str) -> Option<usize> {
    let mut lines = text.split_inclusive('\n');
    let mut previous = lines.next()?;
    let mut length = previous.len();
    for line in lines {
        // A directive such as %YAML belongs to the document that starts after the directive.
        if line.starts_with("---") && !previous.starts_with('%') {
            break;
        }
        length += line.len();
        previous = line;
    }
    Some(length)
}

/// Returns the objects in a document: the items of a List, or else the document itself.
pub fn objects_in_document(document: &mut Value) -> &mut [Value] {
    let may_be_list = document["kind"].as_str().is_none_or(|kind| kind.ends_with("List"));
    if !may_be_list || !document["items"].is_array() {
        return std::slice::from_mut(document);
    }
    document["items"].as_array_mut().map(Vec::as_mut_slice).unwrap_or_default()
}

/// Returns an I/O error of the kind `InvalidData` with this message.
pub fn invalid_data(reason: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason.into())
}

/// Returns the entries of a JSON array, or an empty slice if the value is not an array.
pub fn entries(list: &Value) -> &[Value] {
    list.as_array().map_or(&[], Vec::as_slice)
}

/// Returns the text of a JSON string, or the empty string if the value is not a string.
pub fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// Returns the `metadata.name` of an object, or the empty string if the object has no name.
pub fn name(object: &Value) -> &str {
    text(&object["metadata"]["name"])
}

/// Returns the `metadata.namespace` of an object, or `None` if the field is missing or empty.
///
/// The output of `helm template` often has no namespaces, because the namespace is chosen when the
/// objects are applied.
pub fn namespace(object: &Value) -> Option<&str> {
    object["metadata"]["namespace"].as_str().filter(|namespace| !namespace.is_empty())
}

/// Whether an object was exported from a cluster, as in the output of `kubectl get`.
pub fn is_exported(object: &Value) -> bool {
    object["metadata"]["uid"].is_string()
}

/// Returns the kind and name of an object for messages, such as `Deployment/csi-controller`.
pub fn kind_and_name(object: &Value) -> String {
    format!("{}/{}", text(&object["kind"]), name(object))
}

/// Returns the objects of one kind, such as `StorageClass`.
pub fn of_kind<'a>(objects: &'a [Value], kind: &str) -> impl Iterator<Item = &'a Value> {
    objects.iter().filter(move |object| object["kind"] == kind)
}
