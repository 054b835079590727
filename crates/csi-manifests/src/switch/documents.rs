//! Keeps the text of each YAML document, so that only changed documents are rewritten.

use std::collections::HashMap;
use std::{fmt, io};

use serde_json::Value;

use crate::objects::{
    self, entries, invalid_data, is_document_marker, kind_and_name, namespace, objects_in_document,
};

/// The YAML or JSON documents of one or more manifest files, in which the function `switch`
/// replaces the sidecars.
///
/// `Display` writes all documents as one YAML file. An unchanged document keeps its exact text.
#[derive(Default)]
#[non_exhaustive]
pub struct Documents(Vec<Document>);

/// One YAML or JSON document, as text and as parsed values.
struct Document {
    /// The text of the document, including the `---` that precedes it.
    text: String,
    /// The parsed content of one YAML document's text, which is usually one value.
    ///
    /// The list is empty for a CRD, which is not parsed, and for a text with only comments. It has
    /// several values if YAML's end marker `...` separates them.
    values: Vec<Value>,
}

impl Documents {
    /// Adds the documents of one YAML or JSON file. `file` is the content of the file.
    ///
    /// # Errors
    ///
    /// Fails if the text is neither YAML nor JSON, or is a Helm template or a kustomization.
    pub fn read(&mut self, file: &str) -> io::Result<()> {
        for (lines_before, text) in objects::split_documents(file) {
            let values = if objects::is_crd(&text) {
                Ok(Vec::new())
            } else {
                objects::parse_documents(&text, lines_before)
            };
            // This check comes before the syntax error, because its message is more helpful.
            objects::reject_unrendered(&text, values.as_deref().ok())?;
            self.0.push(Document { text, values: values? });
        }
        Ok(())
    }

    /// Returns a copy of each object in the documents, with each List replaced by its items.
    pub(super) fn objects(&mut self) -> Vec<Value> {
        self.0.iter_mut().flat_map(Document::objects_mut).map(|object| object.clone()).collect()
    }

    /// Replaces the Kubernetes objects in the documents with `new_objects`, and appends
    /// `added_objects` as new documents.
    ///
    /// `new_objects` has one value for each result of [`Self::objects`], in the same order. If the
    /// documents already have an object with the kind and name of an added object, the two are
    /// merged.
    pub(super) fn update(
        &mut self,
        new_objects: &[Value],
        added_objects: Vec<Value>,
    ) -> io::Result<()> {
        let mut remaining_objects = merge_added_objects(new_objects, added_objects).into_iter();
        for document in &mut self.0 {
            let mut has_changed = false;
            for (old, new) in document.objects_mut().zip(&mut remaining_objects) {
                has_changed |= *old != new;
                *old = new;
            }
            if has_changed {
                document.rewrite_text()?;
            }
        }
        self.append(remaining_objects)
    }

    /// Discards all documents, and stores `first_document` followed by one document per object.
    pub(super) fn replace_all(
        &mut self,
        first_document: String,
        objects: Vec<Value>,
    ) -> io::Result<()> {
        self.0 = vec![Document { text: first_document, values: Vec::new() }];
        self.append(objects)
    }

    /// Appends a new YAML document for each object.
    fn append(&mut self, objects: impl IntoIterator<Item = Value>) -> io::Result<()> {
        for object in objects {
            let mut document = Document { text: "---\n".to_owned(), values: vec![object] };
            document.rewrite_text()?;
            self.0.push(document);
        }
        Ok(())
    }
}

impl fmt::Display for Documents {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, Document { text, .. }) in self.0.iter().enumerate() {
            let is_last = index + 1 == self.0.len();
            // A first document in JSON needs a marker if more documents follow, because kubectl
            // reads the whole file as JSON if the file starts with a brace.
            let needs_marker = index > 0 || (!is_last && text.trim_start().starts_with('{'));
            let marker = if needs_marker && !is_document_marker(text) { "---\n" } else { "" };
            let newline = if is_last || text.ends_with('\n') { "" } else { "\n" };
            write!(f, "{marker}{text}{newline}")?;
        }
        Ok(())
    }
}

impl Document {
    /// Returns the objects in the document, with each List replaced by its items.
    fn objects_mut(&mut self) -> impl Iterator<Item = &mut Value> {
        self.values.iter_mut().flat_map(objects_in_document)
    }

    /// Regenerates the text of the document from its values.
    ///
    /// The comments above the first object stay, such as Helm's `# Source:`. Other comments are
    /// lost.
    fn rewrite_text(&mut self) -> io::Result<()> {
        let is_header = |line: &&str| line.starts_with('#') || ["", "---"].contains(&line.trim());
        let header: String = self.text.split_inclusive('\n').take_while(is_header).collect();
        let yaml_texts: Vec<_> = self.values.iter().map(to_yaml).collect::<io::Result<_>>()?;
        self.text = header + &yaml_texts.join("---\n");
        Ok(())
    }
}

/// Serializes a value as YAML, without folding long strings.
pub(super) fn to_yaml(value: &Value) -> io::Result<String> {
    let mut options = serde_saphyr::SerializerOptions::default();
    // Block scalars would fold long arguments into several lines.
    options.prefer_block_scalars = false;
    serde_saphyr::to_string_with_options(value, options)
        .map_err(|error| invalid_data(format!("cannot write {}: {error}", kind_and_name(value))))
}

/// Returns the `objects`, followed by the added objects that do not exist yet.
///
/// If an added object has the kind, name and namespace of an existing object, the two are merged:
/// a ConfigMap gets the new data, and a role gets the rules that it lacks.
fn merge_added_objects(objects: &[Value], added_objects: Vec<Value>) -> Vec<Value> {
    let identity = |object: &Value| (kind_and_name(object), namespace(object).map(str::to_owned));
    let mut index_by_identity: HashMap<_, _> = objects.iter().map(identity).zip(0..).collect();
    let mut merged = objects.to_vec();
    for added in added_objects {
        let index = *index_by_identity.entry(identity(&added)).or_insert(merged.len());
        match merged.get_mut(index) {
            None => merged.push(added),
            Some(existing) if existing["kind"] == "ConfigMap" => {
                existing["data"] = added["data"].clone();
            }
            Some(existing) => add_missing_rules(existing, &added),
        }
    }
    merged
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
