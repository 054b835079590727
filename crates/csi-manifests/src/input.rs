//! Collects the objects in the user's files, and remembers the file and line of each object.
//!
//! The module also records YAML that has no effect, such as the first value of a repeated key, or
//! an object that a later object with the same name replaces. Each such case is a [`Loss`].

use std::collections::HashMap;
use std::{io, ptr};

use serde_json::Value;

use crate::Location;
use crate::objects::{self, entries, label, name, namespace};
use crate::yaml_outline::{self, OutlineNode};

/// The Kubernetes objects of all files that were read, with the location of each object.
#[derive(Clone, Default)]
pub struct Input {
    /// The objects in the order of the files. A later definition of an object replaces the earlier
    /// definition in place.
    pub objects: Vec<Value>,
    /// The parts of the files that have no effect, such as repeated keys.
    pub losses: Vec<Loss>,
    /// The source of each object, at the same index as the object has in `objects`.
    sources: Vec<ObjectSource>,
    documents: Vec<SourceDocument>,
    /// The position of each object, by its label and namespace.
    positions: HashMap<(String, Option<String>), usize>,
}

/// A part of the manifests that has no effect, such as the first value of a repeated YAML key.
#[derive(Clone, Debug)]
pub struct Loss {
    /// The name by which `verify --skip` accepts the finding, such as `Deployment/csi/replicas`.
    pub case: String,
    /// The description of the problem for the user.
    pub message: String,
    pub location: Location,
    /// Whether the author may have overridden the earlier value or object on purpose.
    pub is_override: bool,
}

/// The text of one YAML document, and its position in a file.
#[derive(Clone)]
struct SourceDocument {
    file: Option<String>,
    /// The Helm template that the document was rendered from, according to its `# Source:` comment.
    template: Option<String>,
    /// The number of lines that precede the document in its file.
    lines_before: usize,
    text: String,
}

/// The position at which an object is written in the input.
#[derive(Clone)]
struct ObjectSource {
    document: usize,
    /// There are several if `...` separates them.
    root: usize,
    /// The path from the top-level map to the object: `["items", INDEX]` for an item of a List,
    /// and empty otherwise.
    path: Vec<String>,
    location: Location,
}

impl Input {
    /// Adds the objects of one YAML or JSON file, except for CustomResourceDefinitions.
    ///
    /// # Errors
    ///
    /// Fails if the text is neither YAML nor JSON, or is a Helm template or a kustomization. No
    /// object of the file is added in that case.
    pub fn read(&mut self, file: Option<&str>, text: &str) -> io::Result<()> {
        let mut parsed = Vec::new();
        for (lines_before, part) in objects::split(text.trim_start_matches('\u{feff}')) {
            let kinds = part.lines().filter(|line| line.starts_with("kind:"));
            if objects::is_crd(&part) && kinds.count() == 1 {
                continue;
            }
            let values = objects::parse(&part, lines_before);
            objects::reject_unrendered(&part, values.as_deref().ok())?;
            let template =
                part.lines().find_map(|line| line.strip_prefix("# Source: ")).map(str::to_owned);
            parsed.push((
                SourceDocument {
                    file: file.map(str::to_owned),
                    template,
                    lines_before,
                    text: part,
                },
                values?,
            ));
        }
        for (document, values) in parsed {
            self.add_document(&document, values);
            self.documents.push(document);
        }
        Ok(())
    }

    /// Returns a function that finds the file and line of a value inside one of the objects.
    ///
    /// The first argument of the function is a list of addresses: the address of an object,
    /// followed by the addresses of more and more specific fields. The function locates the last
    /// address that is really inside the object. The second argument says whether the snippet may
    /// show the field's value.
    pub fn locator(&self) -> impl FnMut(&[*const Value], bool) -> Option<Location> {
        let positions: HashMap<_, usize> =
            self.objects.iter().map(ptr::from_ref).zip(0..).collect();
        let mut outlines = HashMap::new();
        move |places, shows_value| {
            let position = *positions.get(places.first()?)?;
            let path = places
                .iter()
                .rev()
                .find_map(|place| path_to_value(&self.objects[position], *place))?;
            let source = &self.sources[position];
            let document = &self.documents[source.document];
            let roots = outlines
                .entry(source.document)
                .or_insert_with(|| yaml_outline::parse_outline(&document.text));
            let node =
                roots.get(source.root)?.descend(&source.path).descend(&path).identifying_field();
            Some(document.locate(node, shows_value))
        }
    }

    /// Adds the objects in the parsed `values` of a document, and records the document's losses.
    ///
    /// The caller must append the document to `self.documents` next, because the sources of the
    /// objects refer to that index.
    fn add_document(&mut self, document: &SourceDocument, values: Vec<Value>) {
        let roots = yaml_outline::parse_outline(&document.text);
        let unknown = OutlineNode::default();
        for (root, mut value) in values.into_iter().filter(Value::is_object).enumerate() {
            let top = roots.get(root).unwrap_or(&unknown);
            let items: Vec<_> = objects::items(&mut value).iter_mut().map(Value::take).collect();
            let is_list = !value.is_null();
            if is_list {
                self.record_losses_in_node(document, "List", top, "");
            }
            for (index, mut object) in items.into_iter().enumerate() {
                // The items of a list such as RoleList have no type of their own.
                let kind = objects::text(&value["kind"]).trim_end_matches("List");
                if let Some(fields) = object.as_object_mut().filter(|_| !kind.is_empty()) {
                    fields.entry("kind").or_insert(kind.into());
                    fields.entry("apiVersion").or_insert(value["apiVersion"].clone());
                }
                let path =
                    if is_list { vec!["items".to_owned(), index.to_string()] } else { Vec::new() };
                let node = top.descend(&path);
                if object["kind"].is_string() {
                    self.record_losses_in_tree(document, &label(&object), node, "");
                }
                let location = document.locate(node.identifying_field(), true);
                self.add_object(
                    object,
                    ObjectSource { document: self.documents.len(), root, path, location },
                );
            }
        }
    }

    /// Adds an object, or replaces an earlier object with the same kind, name and namespace.
    ///
    /// An object without a kind is ignored, and so is a patch of an earlier workload.
    fn add_object(&mut self, object: Value, source: ObjectSource) {
        let loss = |case, message, is_override| Loss {
            case,
            message,
            location: source.location.clone(),
            is_override,
        };
        let name = name(&object);
        if !object["kind"].is_string() {
            let message = format!("the object {name} has no kind");
            return self
                .losses
                .extend((!name.is_empty()).then(|| loss(name.to_owned(), message, false)));
        }
        let key = (label(&object), namespace(&object).map(str::to_owned));
        let position = *self.positions.entry(key).or_insert(self.objects.len());
        if name.is_empty() || position == self.objects.len() {
            self.objects.push(object);
            return self.sources.push(source);
        }
        if all_containers_have_images(&self.objects[position])
            && !all_containers_have_images(&object)
        {
            let message =
                format!("{} is only a patch here, which verify does not apply", label(&object));
            return self.losses.push(loss(label(&object), message, true));
        }
        // Helm applies each hook at its own time.
        if self.objects[position] != object
            && object["metadata"]["annotations"]["helm.sh/hook"].is_null()
        {
            let earlier = &self.sources[position].location;
            let message =
                format!("{} replaces a different definition at {earlier}", label(&object));
            self.losses.push(loss(label(&object), message, true));
        }
        self.objects[position] = object;
        self.sources[position] = source;
    }

    /// Records the repeated keys and the wrong indentation in a YAML node and all nodes below it.
    ///
    /// `field` is the key of the node, or the key of the list that contains the node. `field` is
    /// empty for the object itself.
    fn record_losses_in_tree(
        &mut self,
        document: &SourceDocument,
        object: &str,
        node: &OutlineNode<'_>,
        field: &str,
    ) {
        // Charts often repeat a label. In a malformed Secret, a key can be part of a value.
        let is_secret = object.starts_with("Secret/") && !field.is_empty();
        if is_secret || ["labels", "matchLabels", "selector", "annotations"].contains(&field) {
            return;
        }
        self.record_losses_in_node(document, object, node, field);
        for child in node.children.iter().filter(|child| !child.children.is_empty()) {
            self.record_losses_in_tree(
                document,
                object,
                child,
                child.key.as_deref().unwrap_or(field),
            );
        }
    }

    /// Records the repeated keys and the wrong indentation among the direct children of a YAML
    /// node.
    fn record_losses_in_node(
        &mut self,
        document: &SourceDocument,
        object: &str,
        node: &OutlineNode<'_>,
        field: &str,
    ) {
        let mut add = |node: &OutlineNode<'_>, key: &str, message, is_override| {
            let location = document.locate(node, false);
            self.losses.push(Loss {
                case: format!("{object}/{key}"),
                message,
                location,
                is_override,
            });
        };
        for (old, new) in node.repeated_keys() {
            let key = new.key.as_deref().unwrap_or_default();
            let missing = match (field, key) {
                ("", "apiVersion" | "kind" | "metadata" | "items") => " (a --- may be missing)",
                ("rules" | "subjects", _) | (_, "name" | "mountPath" | "key")
                    if node.key.is_none() =>
                {
                    " (a dash may be missing)"
                }
                _ => "",
            };
            let line = document.lines_before + old.line;
            let message = format!(
                "{object} repeats the key {key}, so the value in line {line} is lost{missing}"
            );
            add(new, key, message, missing.is_empty());
            if !missing.is_empty() {
                break;
            }
        }
        let is_misread = |child: &&OutlineNode<'_>| {
            child.key.as_ref().is_some_and(|key| key.starts_with(['\u{a0}', '\u{3000}']))
        };
        if let Some(child) = node.children.iter().find(is_misread) {
            add(
                child,
                "indentation",
                format!("{object} is indented with a no-break or full-width space"),
                false,
            );
        }
    }
}

impl SourceDocument {
    /// Returns the location of a YAML node of this document.
    fn locate(&self, node: &OutlineNode<'_>, shows_value: bool) -> Location {
        Location {
            file: self.file.clone(),
            line: self.lines_before + node.line,
            template: self.template.clone(),
            snippet: node.snippet(shows_value),
        }
    }
}

/// Whether the pod template of a workload has containers, and each container names an image.
fn all_containers_have_images(workload: &Value) -> bool {
    let containers = entries(&workload["spec"]["template"]["spec"]["containers"]);
    !containers.is_empty() && containers.iter().all(|container| container["image"].is_string())
}

/// Returns the keys and list indexes that lead from `root` to the value at the address `target`.
///
/// Returns `None` if `root` does not contain that value.
fn path_to_value(value: &Value, place: *const Value) -> Option<Vec<String>> {
    let through = |step: &dyn ToString, child| {
        path_to_value(child, place).map(|rest| [vec![step.to_string()], rest].concat())
    };
    match value {
        _ if ptr::eq(value, place) => Some(Vec::new()),
        Value::Object(fields) => fields.iter().find_map(|(key, child)| through(key, child)),
        _ => entries(value).iter().enumerate().find_map(|(index, child)| through(&index, child)),
    }
}
