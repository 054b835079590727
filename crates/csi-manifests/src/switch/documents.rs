//! Keeps the text of each YAML document, so that only changed documents are rewritten.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::{fmt, io, mem};

use serde_json::Value;

use crate::files::{FileError, InputFile, ScannedFile, for_each_file, is_crd};
use crate::objects::{
    entries, invalid_data, is_document_marker, kind_and_name, namespace, objects_in_document,
};
use crate::yaml::YamlReader;
use crate::yaml::value::PackedValue;

/// The YAML or JSON documents of one or more manifest files, in which the function `switch`
/// replaces the sidecars.
///
/// `Display` writes all documents as one YAML file. An unchanged document keeps its exact text.
#[derive(Default)]
#[non_exhaustive]
pub struct Documents {
    documents: Vec<Document>,
    /// The objects of all documents, with each List replaced by its items.
    objects: Vec<Value>,
    reader: YamlReader,
}

/// Other versions of some objects in [`Documents`], by the index of the object.
pub(super) type ObjectVersions = BTreeMap<usize, PackedValue>;

/// One YAML or JSON document.
struct Document {
    /// The text of the document, including the `---` that precedes it.
    text: String,
    /// The parsed content of the text, with null in the place of each object. The objects are in
    /// `Documents::objects`.
    ///
    /// The list usually has one value. It is empty for a CRD, which is not parsed, and for a text
    /// with only comments. It has several values if YAML's end marker `...` separates them.
    values: Vec<Value>,
}

impl Documents {
    /// Adds the documents of one YAML or JSON file. `file` is the content of the file.
    ///
    /// # Errors
    ///
    /// Fails if the text is neither YAML nor JSON, or is a Helm template or a kustomization. Also
    /// fails if the files together are above a limit, such as 64 MiB.
    pub fn read(&mut self, file: &str) -> io::Result<()> {
        let file = InputFile { name: None, text: file.into() };
        self.read_all(vec![file]).map_err(|failure| failure.error)
    }

    /// Adds several files like [`read`](Self::read), but checks the limits for all of them first.
    #[doc(hidden)]
    pub fn read_all(&mut self, files: Vec<InputFile<'_>>) -> Result<(), FileError> {
        self.reader.limit_workloads();
        let files = for_each_file(files, |file| {
            ScannedFile::new(&mut self.reader, file.text, is_crd, None)
        })?;
        for_each_file(files, |file| file.parse(|text, values| self.add(text, values))).map(drop)
    }

    fn add(&mut self, text: &str, values: Vec<Value>) {
        let mut document = Document { text: text.to_owned(), values };
        self.objects.extend(document.places().map(Value::take));
        self.documents.push(document);
    }

    /// Returns the objects in the documents, with each List replaced by its items.
    pub(super) fn objects(&self) -> &[Value] {
        &self.objects
    }

    /// Swaps objects with their other versions. The text changes only in [`Self::update`].
    pub(super) fn swap_objects(&mut self, versions: &mut ObjectVersions) {
        for (index, version) in versions {
            let replaced = mem::replace(&mut self.objects[*index], version.unpack());
            *version = PackedValue::new(&replaced);
        }
    }

    /// Rewrites the documents that contain the objects with these indexes, and appends
    /// `added_objects` as new documents.
    ///
    /// If the documents already have an object with the kind and name of an added object, the two
    /// are merged.
    pub(super) fn update(
        &mut self,
        mut changed: BTreeSet<usize>,
        added_objects: Vec<Value>,
    ) -> io::Result<()> {
        let old_count = self.objects.len();
        changed.extend(merge_added_objects(&mut self.objects, added_objects));
        let new_objects = self.objects.split_off(old_count);
        let mut start = 0;
        for document in &mut self.documents {
            let end = start + document.places().count();
            if changed.range(start..end).next().is_some() {
                document.rewrite_text(&mut self.objects[start..end])?;
            }
            start = end;
        }
        self.append(new_objects)
    }

    /// Discards all documents, and stores `first_document` followed by one document per object.
    pub(super) fn replace_all(
        &mut self,
        first_document: String,
        objects: Vec<Value>,
    ) -> io::Result<()> {
        self.documents = vec![Document { text: first_document, values: Vec::new() }];
        self.objects.clear();
        self.append(objects)
    }

    /// Appends a new YAML document for each object.
    fn append(&mut self, objects: Vec<Value>) -> io::Result<()> {
        for object in objects {
            let text = format!("---\n{}", to_yaml(&object)?);
            self.documents.push(Document { text, values: vec![Value::Null] });
            self.objects.push(object);
        }
        Ok(())
    }
}

impl fmt::Display for Documents {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, Document { text, .. }) in self.documents.iter().enumerate() {
            let is_last = index + 1 == self.documents.len();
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
    /// Returns the place of each object: the items of a List, or else the document itself.
    fn places(&mut self) -> impl Iterator<Item = &mut Value> {
        self.values.iter_mut().flat_map(objects_in_document)
    }

    /// Regenerates the text of the document, which contains these objects.
    ///
    /// The comments above the first object stay, such as Helm's `# Source:`. Other comments are
    /// lost.
    fn rewrite_text(&mut self, objects: &mut [Value]) -> io::Result<()> {
        let is_header = |line: &&str| line.starts_with('#') || ["", "---"].contains(&line.trim());
        self.text = self.text.split_inclusive('\n').take_while(is_header).collect();
        self.swap_with_places(objects);
        let result = self.values.iter().enumerate().try_for_each(|(index, value)| {
            self.text += if index > 0 { "---\n" } else { "" };
            write_yaml(&mut self.text, value)
        });
        self.swap_with_places(objects);
        self.text.shrink_to_fit();
        result
    }

    fn swap_with_places(&mut self, objects: &mut [Value]) {
        self.places().zip(objects).for_each(|(place, object)| mem::swap(place, object));
    }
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

/// Appends the added objects that do not exist yet to `objects`, and returns the indexes of the
/// existing objects that have changed.
///
/// If an added object has the kind, name and namespace of an existing object, the two are merged:
/// a ConfigMap gets the new data, and a role gets the rules that it lacks.
fn merge_added_objects(objects: &mut Vec<Value>, added_objects: Vec<Value>) -> Vec<usize> {
    let identity = |object: &Value| (kind_and_name(object), namespace(object).map(str::to_owned));
    let mut index_by_identity: HashMap<_, _> = objects.iter().map(identity).zip(0..).collect();
    let mut changed = Vec::new();
    for added in added_objects {
        let index = *index_by_identity.entry(identity(&added)).or_insert(objects.len());
        let Some(existing) = objects.get_mut(index) else {
            objects.push(added);
            continue;
        };
        let old = existing.clone();
        if existing["kind"] == "ConfigMap" {
            existing["data"] = added["data"].clone();
        } else {
            add_missing_rules(existing, &added);
        }
        if *existing != old {
            changed.push(index);
        }
    }
    changed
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
