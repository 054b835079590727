//! Reads Kubernetes objects from YAML or JSON, as people, Helm, kustomize and kubectl save them.

use std::{io, iter};

use serde::de::IgnoredAny;
use serde_json::Value;

use crate::yaml::YamlReader;

/// Parses a YAML or JSON file into its objects. `file` comes from [`YamlReader::start_file`].
///
/// Each List is replaced by its items, and empty documents are omitted.
///
/// # Errors
///
/// Fails if the text is neither YAML nor JSON, or is above a limit.
pub fn parse_objects(reader: &mut YamlReader, file: &str) -> io::Result<Vec<Value>> {
    let mut scans = Vec::new();
    for (lines_before, text) in split_documents(file) {
        scans.push((text, reader.scan(text, lines_before, None)?));
    }
    let mut documents = Vec::new();
    for (text, scan) in scans {
        documents.extend(scan.parse(text)?);
    }
    let objects = documents.iter_mut().flat_map(objects_in_document).map(Value::take);
    Ok(objects.filter(|object| !object.is_null()).collect())
}

/// Splits a file into its documents: before each `---`, or between consecutive JSON objects.
///
/// Each entry of the result has the number of lines before a document, and the document's text.
pub(crate) fn split_documents(file: &str) -> impl Iterator<Item = (usize, &str)> {
    let first_length = if is_json_stream(file) { first_json_length } else { first_yaml_length };
    let mut rest = file;
    let mut line_count = 0;
    iter::from_fn(move || {
        let document;
        (document, rest) = rest.split_at(first_length(rest)?);
        let lines_before = line_count;
        line_count += document.matches('\n').count();
        Some((lines_before, document))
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
        if is_document_marker(line) && !previous.starts_with('%') {
            break;
        }
        length += line.len();
        previous = line;
    }
    Some(length)
}

/// Whether a line starts with the YAML document marker `---`.
pub fn is_document_marker(line: &str) -> bool {
    let Some(rest) = line.strip_prefix("---") else { return false };
    rest.is_empty() || rest.starts_with([' ', '\t', '\r', '\n'])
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
