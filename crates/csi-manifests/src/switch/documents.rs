//! Keeps the text of each YAML document, so that only changed documents are rewritten.

use std::collections::{BTreeMap, HashMap};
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
    /// The kustomize Component that precedes the documents. Its parts stay separate, because a
    /// large text takes three times its memory while it grows.
    component: Vec<String>,
    documents: Vec<Document>,
    /// The objects of all documents, with each List replaced by its items.
    objects: Vec<Value>,
    reader: YamlReader,
    /// Whether `switch` has written its result. Writing frees the objects, and leaves only text.
    is_written: bool,
}

/// What `switch` changes in [`Documents`]. The objects are packed, because a second copy of a large
/// input takes too much memory.
#[derive(Default)]
pub(super) struct Changes {
    /// The new version of each workload that changes, by the index of the object.
    pub(super) new_versions: BTreeMap<usize, PackedValue>,
    /// The objects that the workloads need, such as RBAC roles.
    pub(super) added_objects: Vec<PackedValue>,
}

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

    fn add(&mut self, text: &str, mut values: Vec<Value>) {
        self.objects.extend(places(&mut values).map(Value::take));
        self.documents.push(Document { text: text.to_owned(), values });
    }

    /// Parses the result of an earlier `switch`, if there is one, so that it has objects again.
    pub(super) fn parse_written_text(&mut self) -> io::Result<()> {
        if self.is_written {
            let mut parsed = Self::default();
            parsed.read(&self.to_string())?;
            *self = parsed;
        }
        Ok(())
    }

    /// Returns the objects in the documents, with each List replaced by its items.
    pub(super) fn objects(&self) -> &[Value] {
        &self.objects
    }

    /// Fails if the documents and the changes for this many sidecars take too much memory.
    pub(super) fn check_sidecar_count(&self, count: usize) -> io::Result<()> {
        Ok(self.reader.check_sidecar_count(count)?)
    }

    /// Rewrites the documents whose objects change, and appends the added objects as new documents.
    ///
    /// If the documents already have an object with the kind and name of an added object, the two
    /// are merged.
    pub(super) fn update(&mut self, changes: Changes) -> io::Result<()> {
        let Changes { mut new_versions, added_objects } = changes;
        let new_objects = merge_added_objects(&self.objects, &mut new_versions, added_objects);
        let mut objects = self.start_writing().into_iter().enumerate();
        for document in &mut self.documents {
            let mut values = mem::take(&mut document.values);
            let mut is_changed = false;
            for (place, (index, object)) in places(&mut values).zip(&mut objects) {
                let new_version = new_versions.remove(&index);
                is_changed |= new_version.is_some();
                *place = new_version.map_or(object, |version| version.unpack());
            }
            if is_changed {
                document.rewrite_text(&values)?;
            }
        }
        self.append(new_objects)
    }

    /// Discards all documents, and stores a kustomize Component followed by one document per object.
    pub(super) fn replace_all(
        &mut self,
        component: Vec<String>,
        objects: Vec<PackedValue>,
    ) -> io::Result<()> {
        self.start_writing();
        self.documents.clear();
        self.component = component;
        self.append(objects)
    }

    /// Takes the objects out of the documents, so that the new text can reuse their memory.
    fn start_writing(&mut self) -> Vec<Value> {
        self.is_written = true;
        mem::take(&mut self.objects)
    }

    /// Appends a new YAML document for each object.
    fn append(&mut self, objects: Vec<PackedValue>) -> io::Result<()> {
        for object in objects {
            let text = ["---\n", &to_yaml(&object.unpack())?].concat();
            self.documents.push(Document { text, values: Vec::new() });
        }
        Ok(())
    }
}

impl fmt::Display for Documents {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.component.iter().try_for_each(|part| f.write_str(part))?;
        for (index, Document { text, .. }) in self.documents.iter().enumerate() {
            let is_last = index + 1 == self.documents.len();
            // A first document in JSON needs a marker if more documents follow, because kubectl
            // reads the whole file as JSON if the file starts with a brace.
            let is_first = index == 0 && self.component.is_empty();
            let needs_marker = !is_first || (!is_last && text.trim_start().starts_with('{'));
            let marker = if needs_marker && !is_document_marker(text) { "---\n" } else { "" };
            let newline = if is_last || text.ends_with('\n') { "" } else { "\n" };
            write!(f, "{marker}{text}{newline}")?;
        }
        Ok(())
    }
}

impl Document {
    /// Replaces the text of the document with these values.
    ///
    /// The comments above the first object stay, such as Helm's `# Source:`. Other comments are
    /// lost.
    fn rewrite_text(&mut self, values: &[Value]) -> io::Result<()> {
        let is_header = |line: &&str| line.starts_with('#') || ["", "---"].contains(&line.trim());
        self.text = self.text.split_inclusive('\n').take_while(is_header).collect();
        for (index, value) in values.iter().enumerate() {
            self.text += if index > 0 { "---\n" } else { "" };
            write_yaml(&mut self.text, value)?;
        }
        self.text.shrink_to_fit();
        Ok(())
    }
}

/// Returns the place of each object in a document: the items of a List, or else the value itself.
fn places(values: &mut [Value]) -> impl Iterator<Item = &mut Value> {
    values.iter_mut().flat_map(objects_in_document)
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
    new_versions: &mut BTreeMap<usize, PackedValue>,
    added_objects: Vec<PackedValue>,
) -> Vec<PackedValue> {
    let identity = |object: &Value| (kind_and_name(object), namespace(object).map(str::to_owned));
    // Only the added objects are indexed, because an index of all objects takes much memory. An
    // object that does not exist yet gets an index after the last of the `objects`.
    let mut index_by_identity = HashMap::new();
    for (new_index, packed) in (objects.len()..).zip(&added_objects) {
        index_by_identity.entry(identity(&packed.unpack())).or_insert(new_index);
    }
    for (index, object) in objects.iter().enumerate() {
        index_by_identity.entry(identity(object)).and_modify(|entry| *entry = index);
    }
    for (new_index, packed) in (objects.len()..).zip(added_objects) {
        let added = packed.unpack();
        let index = index_by_identity[&identity(&added)];
        if index == new_index {
            new_versions.insert(index, packed);
            continue;
        }
        let existing =
            new_versions.get(&index).map_or_else(|| objects[index].clone(), PackedValue::unpack);
        let mut merged = existing.clone();
        if merged["kind"] == "ConfigMap" {
            merged["data"] = added["data"].clone();
        } else {
            add_missing_rules(&mut merged, &added);
        }
        if merged != existing {
            new_versions.insert(index, PackedValue::new(&merged));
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
