//! Keeps the text of each YAML document, so that only changed documents are rewritten.

use std::collections::{BTreeMap, HashMap};
use std::{fmt, io};

use serde::de::IgnoredAny;
use serde_json::Value;

use crate::files::{is_crd, parse_file};
use crate::objects::{entries, invalid_data, kind_and_name, namespace, objects_in_document};
use crate::yaml::YamlReader;

/// The characters that end a line for Kubernetes, but not in JSON, and not for our parser.
const UNICODE_LINE_BREAKS: [char; 3] = ['\u{85}', '\u{2028}', '\u{2029}'];

/// The YAML or JSON documents of one or more manifest files, in which the function `switch`
/// replaces the sidecars.
///
/// `Display` writes all documents as one YAML file. An unchanged document keeps its exact text,
/// unless it is JSON that means something else in a YAML file.
#[derive(Default)]
#[non_exhaustive]
pub struct Documents {
    documents: Vec<Document>,
    /// The objects of all documents, with each List replaced by its items.
    objects: Vec<Value>,
    reader: YamlReader,
}

/// What `switch` changes in [`Documents`].
#[derive(Default)]
pub(super) struct Changes {
    /// The new version of each workload that changes, by the index of the object.
    pub(super) new_versions: BTreeMap<usize, Value>,
    /// The objects that the workloads need, such as RBAC roles.
    pub(super) added_objects: Vec<Value>,
}

/// One YAML or JSON document.
struct Document {
    /// The text of the document, including the `---` that precedes it.
    text: String,
    /// The number of lines that precede the text in its file.
    lines_before: usize,
    /// The parsed text, with null in the place of each object. The objects are in
    /// `Documents::objects`. A CRD, which is not parsed, and an empty document count as the object
    /// null.
    root: Value,
}

impl Documents {
    /// Adds the documents of one YAML or JSON file. `file` is the content of the file.
    ///
    /// # Errors
    ///
    /// Fails if the text is neither YAML nor JSON, or is a Helm template or a kustomization. Also
    /// fails if the files together are above a limit, such as 64 MiB.
    pub fn read(&mut self, file: &str) -> io::Result<()> {
        parse_file(&mut self.reader, file, is_crd, None, |document, mut root| {
            self.objects.extend(objects_in_document(&mut root).iter_mut().map(Value::take));
            let text = document.text.to_owned();
            self.documents.push(Document { text, lines_before: document.lines_before, root });
        })
    }

    /// Returns the objects in the documents, with each List replaced by its items.
    pub(super) fn objects(&self) -> &[Value] {
        &self.objects
    }

    /// Rewrites the documents whose objects change, and appends the added objects as new documents.
    ///
    /// If the documents already have an object with the kind and name of an added object, the two
    /// are merged.
    pub(super) fn update(&mut self, changes: Changes) -> io::Result<()> {
        let Changes { mut new_versions, added_objects } = changes;
        let new_objects = merge_added_objects(&self.objects, &mut new_versions, added_objects);
        let is_yaml_stream = self.documents.len() + new_objects.len() > 1;
        let mut start = 0;
        for document in &mut self.documents {
            let range = start..start + objects_in_document(&mut document.root).len();
            start = range.end;
            let mut is_changed = is_yaml_stream && document.is_json_only();
            for (index, new_version) in new_versions.extract_if(range.clone(), |_, _| true) {
                self.objects[index] = new_version;
                is_changed = true;
            }
            if is_changed {
                document.rewrite_text(&mut self.objects[range])?;
            }
        }
        self.append(new_objects)
    }

    /// Discards all documents, and stores a kustomize Component followed by one document per object.
    pub(super) fn replace_all(&mut self, component: String, objects: Vec<Value>) -> io::Result<()> {
        self.documents = vec![Document { text: component, lines_before: 0, root: Value::Null }];
        self.objects = vec![Value::Null];
        self.append(objects)
    }

    /// Appends a new YAML document for each object.
    fn append(&mut self, objects: Vec<Value>) -> io::Result<()> {
        for object in objects {
            let text = ["---\n", &to_yaml(&object)?].concat();
            self.documents.push(Document { text, lines_before: 0, root: Value::Null });
            self.objects.push(object);
        }
        Ok(())
    }
}

impl fmt::Display for Documents {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, Document { text, lines_before, .. }) in self.documents.iter().enumerate() {
            let is_last = index + 1 == self.documents.len();
            // A first document in JSON needs a marker if more documents follow, because kubectl
            // reads the whole file as JSON if the file starts with a brace.
            let needs_marker = index > 0 || (!is_last && text.trim_start().starts_with('{'));
            // Kubernetes drops a marker in the middle of a file, and then cannot read a lone `...`.
            let mut content = text.lines().skip(1).filter(|line| !is_blank_or_comment(line));
            let keeps_marker = index > 0 && *lines_before == 0 && content.next() == Some("...");
            let lacks_marker = needs_marker && !text.starts_with("---");
            let marker = if lacks_marker || keeps_marker { "---\n" } else { "" };
            let newline = if is_last || text.ends_with('\n') { "" } else { "\n" };
            write!(f, "{marker}{text}{newline}")?;
        }
        Ok(())
    }
}

impl Document {
    fn is_json(&self) -> bool {
        serde_json::from_str::<IgnoredAny>(&self.text).is_ok()
    }

    /// Whether the text is JSON that Kubernetes may read differently as a part of a YAML file.
    fn is_json_only(&self) -> bool {
        let is_special = |character| {
            UNICODE_LINE_BREAKS.contains(&character)
                || matches!(character, '\u{7f}'..='\u{9f}' | '\u{fffe}' | '\u{ffff}')
        };
        let has_escape = || ["\\/", "\\ud", "\\uD"].iter().any(|escape| self.text.contains(escape));
        let has_odd_layout = || {
            let margins = self.text.trim_matches([' ', '\r', '\n']);
            margins != margins.trim_matches('\t')
                || self.text.lines().any(|line| line.trim_start().starts_with(':'))
        };
        self.is_json() && (self.text.contains(is_special) || has_escape() || has_odd_layout())
    }

    /// Replaces the text of the document, so that it has these objects.
    ///
    /// The comments above the first object stay, such as Helm's `# Source:`. Other comments are
    /// lost.
    fn rewrite_text(&mut self, objects: &mut [Value]) -> io::Result<()> {
        if let Some(offset) = self.text.find(UNICODE_LINE_BREAKS)
            && !self.is_json()
        {
            let line = self.lines_before + self.text[..offset].split('\n').count();
            return Err(invalid_data(format!(
                "cannot rewrite {}: line {line} has an invisible line break (U+0085, U+2028 or \
                 U+2029); remove it, or write it as an escape in double quotes",
                kind_and_name(if self.root.is_null() { &objects[0] } else { &self.root }),
            )));
        }
        let is_header = |line: &&str| {
            // JSON may start with a line of tabs, which YAML refuses.
            let is_blank = line.trim_matches([' ', '\r', '\n']).is_empty();
            is_blank || line.starts_with('#') || line.starts_with("---#") || line.trim() == "---"
        };
        self.text = self.text.split_inclusive(['\n', '\r']).take_while(is_header).collect();
        let is_list = !self.root.is_null();
        if !is_list {
            return write_yaml(&mut self.text, &objects[0]);
        }
        // The items are only lent to the List, because a copy would double their memory.
        objects_in_document(&mut self.root).swap_with_slice(objects);
        let result = write_yaml(&mut self.text, &self.root);
        objects_in_document(&mut self.root).swap_with_slice(objects);
        result
    }
}

fn is_blank_or_comment(line: &str) -> bool {
    line.trim_start().chars().next().is_none_or(|first| first == '#')
}

/// Serializes a value as YAML, without folding long strings.
pub(super) fn to_yaml(value: &Value) -> io::Result<String> {
    let mut text = String::new();
    write_yaml(&mut text, value)?;
    Ok(text)
}

/// Appends the result of [`to_yaml`] to a text.
fn write_yaml(text: &mut String, value: &Value) -> io::Result<()> {
    let mut options = serde_saphyr::SerializerOptions::default();
    // Block scalars would fold long arguments into several lines.
    options.prefer_block_scalars = false;
    serde_saphyr::to_fmt_writer_with_options(text, value, options)
        .map_err(|error| invalid_data(format!("cannot write {}: {error}", kind_and_name(value))))
}

/// Returns the added objects that do not exist yet.
///
/// If an added object has the kind, name and namespace of an existing object, the two are merged:
/// a ConfigMap gets the new data, and a role gets the rules that it lacks. If that changes one of
/// the `objects`, the result goes into `new_versions`.
fn merge_added_objects(
    objects: &[Value],
    new_versions: &mut BTreeMap<usize, Value>,
    added_objects: Vec<Value>,
) -> Vec<Value> {
    let identity = |object: &Value| (kind_and_name(object), namespace(object).map(str::to_owned));
    // Only the added objects are indexed, because an index of all objects takes much memory. An
    // object that does not exist yet gets an index after the last of the `objects`.
    let mut index_by_identity = HashMap::new();
    for (new_index, added) in (objects.len()..).zip(&added_objects) {
        index_by_identity.entry(identity(added)).or_insert(new_index);
    }
    for (index, object) in objects.iter().enumerate() {
        index_by_identity.entry(identity(object)).and_modify(|entry| *entry = index);
    }
    for (new_index, added) in (objects.len()..).zip(added_objects) {
        let index = index_by_identity[&identity(&added)];
        if index == new_index {
            new_versions.insert(index, added);
            continue;
        }
        let existing = new_versions.get(&index).unwrap_or_else(|| &objects[index]);
        let mut merged = existing.clone();
        if merged["kind"] == "ConfigMap" {
            merged["data"] = added["data"].clone();
        } else {
            add_missing_rules(&mut merged, &added);
        }
        if merged != *existing {
            new_versions.insert(index, merged);
        }
    }
    new_versions.split_off(&objects.len()).into_values().collect()
}

/// Appends to an existing RBAC role each rule of `new_role` that the existing role lacks.
fn add_missing_rules(existing_role: &mut Value, new_role: &Value) {
    let mut rules = entries(&existing_role["rules"]).to_vec();
    for rule in entries(&new_role["rules"]) {
        if !rules.contains(rule) {
            rules.push(rule.clone());
            existing_role["rules"] = rules.clone().into();
        }
    }
}
