//! Reads Kubernetes objects from YAML or JSON, as people, Helm, kustomize and kubectl save them.

use std::borrow::Cow;
use std::io;

use serde::de::IgnoredAny;
use serde_json::Value;
use serde_saphyr::{DuplicateKeyPolicy, Error};

/// Parses a YAML or JSON file into its objects.
///
/// Each List is replaced by its items, and empty documents are omitted.
///
/// # Errors
///
/// Fails if the text is neither YAML nor JSON.
pub fn parse_objects(text: &str) -> io::Result<Vec<Value>> {
    let mut documents = Vec::new();
    for (lines_before, part) in split_documents(text) {
        documents.extend(parse_documents(&part, lines_before)?);
    }
    let objects = documents.iter_mut().flat_map(objects_in_document).map(Value::take);
    Ok(objects.filter(|object| !object.is_null()).collect())
}

/// Splits a file into its documents: before each `---`, or between consecutive JSON objects.
///
/// Each entry of the result has the number of lines before a document, and the document's text.
pub fn split_documents(file: &str) -> Vec<(usize, String)> {
    if let Some(objects) = split_json_stream(file) {
        return objects;
    }
    // A directive such as %YAML belongs to the document that starts after the directive.
    let is_same_document =
        |line: &&str, next_line: &&str| !is_document_marker(next_line) || line.starts_with('%');
    let lines: Vec<_> = file.split_inclusive('\n').collect();
    let mut documents = Vec::new();
    let mut lines_before = 0;
    for document_lines in lines.chunk_by(is_same_document) {
        documents.push((lines_before, document_lines.concat()));
        lines_before += document_lines.len();
    }
    documents
}

/// Splits a file that has several consecutive JSON objects, as `jq` prints them.
///
/// Each entry of the result has the number of lines before an object, and the object's text.
/// Returns `None` unless the file consists of at least two JSON objects.
fn split_json_stream(file: &str) -> Option<Vec<(usize, String)>> {
    let file = file.trim_start_matches('\u{feff}');
    let mut stream = serde_json::Deserializer::from_str(file).into_iter::<IgnoredAny>();
    let mut parts = Vec::new();
    let mut start = 0;
    let mut lines_before = 0;
    while let Some(value) = stream.next() {
        let part = &file[start..stream.byte_offset()];
        if value.is_err() || !part.trim_start().starts_with('{') {
            return None;
        }
        parts.push((lines_before, part.to_owned()));
        lines_before += part.matches('\n').count();
        start = stream.byte_offset();
    }
    if parts.len() > 1 { Some(parts) } else { None }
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

/// Parses one part of a YAML or JSON file, and returns the documents in that part.
///
/// `lines_before` is the number of lines that precede the part in its file.
///
/// # Errors
///
/// Fails if the text is neither YAML nor JSON. The message has the line number in the file, but
/// does not quote the line.
pub fn parse_documents(text: &str, lines_before: usize) -> io::Result<Vec<Value>> {
    let options = yaml_options();
    let mut text = Cow::Borrowed(text.trim_start_matches('\u{feff}'));
    loop {
        let error = match serde_saphyr::from_multiple_with_options(&text, options.clone()) {
            Ok(documents) => return Ok(documents),
            Err(error) => error,
        };
        let Some(offset) = offset_of_overflowing_number(&text, &error) else {
            return Err(syntax_error(&text, &error, lines_before));
        };
        // The YAML tag makes the next attempt read the number as a string, as Kubernetes does.
        text.to_mut().insert_str(offset, "!!str ");
    }
}

/// Returns the options with which the YAML parser reads manifests as Kubernetes does.
fn yaml_options() -> serde_saphyr::Options {
    let mut options = serde_saphyr::Options::default();
    // Charts often repeat a label, and kubectl takes the last value.
    options.duplicate_keys = DuplicateKeyPolicy::LastWins;
    // Kubernetes reads `defaultMode: 0644` as octal.
    options.legacy_octal_numbers = true;
    // The default size limits are too small for a cluster's CRDs. The limits on aliases still
    // apply.
    if let Some(budget) = &mut options.budget {
        budget.max_documents = usize::MAX;
        budget.max_events = usize::MAX;
        budget.max_nodes = usize::MAX;
    }
    options
}

/// Returns the byte offset of the value that caused a parse error, if that value is a number that
/// is too large for a float.
///
/// The commit hash `1234e56789` is an example. Kubernetes reads this value as a string.
fn offset_of_overflowing_number(text: &str, error: &Error) -> Option<usize> {
    let Error::NonFiniteFloat { location, .. } = error.without_snippet() else { return None };
    let character_index = location.span().offset().try_into().ok()?;
    let (byte_offset, first_character) = text.char_indices().nth(character_index)?;
    first_character.is_ascii_digit().then_some(byte_offset)
}

/// Converts an error of the YAML parser to an error that has only the line number and a hint.
///
/// The parser's own message would quote the line, which may contain a secret.
fn syntax_error(text: &str, error: &Error, lines_before: usize) -> io::Error {
    let details = match error.location() {
        Some(location) => {
            let line = location.line() as usize;
            format!(" in line {}{}", lines_before + line, misleading_character_hint(text, line))
        }
        None => String::new(),
    };
    invalid_data(format!("invalid YAML{details}"))
}

/// Returns a hint if a syntax error may come from a character that looks like a space or a colon,
/// such as a tab. Returns the empty string otherwise.
///
/// The previous line is searched too, because the parser may notice the character one line late.
fn misleading_character_hint(text: &str, error_line: usize) -> &'static str {
    for line in text.lines().take(error_line).skip(error_line.saturating_sub(2)) {
        let without_comment = line.split('#').next().unwrap_or_default();
        let key = without_comment.split(": ").next().unwrap_or_default();
        if key.contains('\t') {
            return ": expected spaces, got a tab";
        }
        if key.contains(['\u{a0}', '\u{3000}']) {
            return ": expected spaces, got a no-break or full-width space";
        }
        if key.contains('\u{ff1a}') {
            return ": expected a colon, got a full-width colon";
        }
    }
    ""
}

/// Whether the text of a document is a CustomResourceDefinition (CRD).
///
/// This crate skips CRDs without parsing them, because they are most of the text in a large Helm
/// chart, and no check needs them.
pub fn is_crd(document: &str) -> bool {
    document.lines().any(|line| line.trim_end() == "kind: CustomResourceDefinition")
}

/// Checks that a text is not a Helm template or a kustomization, which the user must render first.
///
/// `objects` is the parsed text, or `None` if the text is not valid YAML.
///
/// # Errors
///
/// Fails for a Helm template or a kustomization, and names the command that renders the text.
pub fn reject_unrendered(text: &str, objects: Option<&[Value]>) -> io::Result<()> {
    if objects.unwrap_or_default().iter().any(is_kustomization) {
        return Err(invalid_data(
            "expected Kubernetes objects, got a kustomization; render it with `kubectl kustomize`",
        ));
    }
    let template_actions = ["{{-", "{{.", "{{ .", "{{ if", "{{ include", "{{ template"];
    let is_template = match objects {
        Some(objects) => objects.iter().any(|object| name(object).contains("{{")),
        None => template_actions.iter().any(|action| text.contains(action)),
    };
    if is_template {
        return Err(invalid_data(
            "expected Kubernetes objects, got a Helm template; render it with `helm template`",
        ));
    }
    Ok(())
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
