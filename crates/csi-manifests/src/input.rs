//! Collects the objects in the user's files, and remembers the file and line of each object.
//!
//! The module also records YAML that has no effect, such as the first value of a repeated key, or
//! an object that a later object with the same name replaces. Each such case is an [`IgnoredYaml`].

use std::collections::HashMap;
use std::sync::Arc;
use std::{io, iter, ptr};

use serde_json::Value;

use crate::Location;
use crate::files::{is_crd, parse_file};
use crate::objects::{self, entries, kind_and_name, name, namespace};
use crate::yaml::YamlReader;
use crate::yaml::outline::{NodeId, Outline, OutlineNode, RepeatedKey};

/// The Kubernetes objects of all files that were read, with the location of each object.
#[derive(Clone, Default)]
pub struct ManifestFiles {
    /// The objects in the order of the files. A later definition of an object replaces the earlier
    /// definition in place.
    pub objects: Vec<Value>,
    /// The places in the files where YAML is ignored or overwritten, such as the first value of a
    /// repeated key.
    pub ignored_yaml: Vec<IgnoredYaml>,
    /// The position in the files of each Kubernetes object, in the same order as the field
    /// `objects`.
    sources: Vec<ObjectSource>,
    reader: YamlReader,
    /// The index of each object in `objects`, by its `Kind/name` label and its namespace.
    object_indexes: HashMap<(String, Option<String>), usize>,
}

/// A place in the manifests where YAML is ignored or overwritten, such as the first value of a
/// repeated key.
#[derive(Clone, Debug)]
pub struct IgnoredYaml {
    /// The identifier that a user passes to `csi-identity verify --skip` to ignore this problem,
    /// such as `Deployment/csi/replicas`.
    pub case: String,
    /// The description of the problem for the user.
    pub message: String,
    pub location: Location,
    /// Whether the problem is a repeated YAML key or object with which the author of the manifests
    /// may have overridden the earlier definition on purpose.
    pub is_override: bool,
}

/// The name and the YAML tree of one file.
struct SourceFile {
    name: Option<String>,
    outline: Outline,
}

/// The origin of one YAML document.
#[derive(Clone)]
struct SourceDocument {
    file: Arc<SourceFile>,
    /// The Helm template that the document was rendered from, according to its `# Source:` comment.
    template: Option<Arc<str>>,
}

/// The position at which an object is written in the input.
#[derive(Clone)]
struct ObjectSource {
    document: SourceDocument,
    node: NodeId,
}

impl ManifestFiles {
    /// Adds the objects of a YAML or JSON file, except for CustomResourceDefinitions. Findings
    /// show the `name` of the file.
    ///
    /// # Errors
    ///
    /// Fails if the text is neither YAML nor JSON, is above a limit, or is a Helm template or a
    /// kustomization. No object of that file is added.
    pub fn read(&mut self, name: Option<&str>, text: &str) -> io::Result<()> {
        // A CRD with a second `kind` is parsed, because it may hide another object.
        let is_only_crd = |text: &str| {
            is_crd(text) && text.lines().filter(|line| line.starts_with("kind:")).count() == 1
        };
        let mut outline = Outline::default();
        let mut roots = Vec::new();
        parse_file(&mut self.reader, text, is_only_crd, Some(&mut outline), |document, root| {
            let template = document.text.lines().find_map(|line| line.strip_prefix("# Source: "));
            if root.is_object() {
                roots.push((root, template.map(Arc::from)));
            }
        })?;
        let file = Arc::new(SourceFile { name: name.map(str::to_owned), outline });
        for ((root, template), node) in roots.into_iter().zip(file.outline.root_maps()) {
            self.add_document(&SourceDocument { file: file.clone(), template }, root, node);
        }
        Ok(())
    }

    /// Returns a function that finds the file and line of a field in one of the Kubernetes objects.
    ///
    /// The function's first argument is a list of pointers: first to the object, and then to more
    /// and more deeply nested fields. The function locates the last pointer that really points into
    /// the object. The second argument says whether the quoted YAML in the result may show the
    /// field's value.
    pub fn locator(&self) -> impl Fn(&[*const Value], bool) -> Option<Location> {
        let index_by_address: HashMap<_, usize> =
            self.objects.iter().map(ptr::from_ref).zip(0..).collect();
        move |addresses, shows_value| {
            let object_index = *index_by_address.get(addresses.first()?)?;
            let object = &self.objects[object_index];
            let path_in_object =
                addresses.iter().rev().find_map(|address| path_to_value(object, *address))?;
            Some(self.sources[object_index].locate(&path_in_object, shows_value))
        }
    }

    /// Adds the Kubernetes objects in `root`, the parsed content of `document`. Also records the
    /// YAML that has no effect, such as repeated keys.
    fn add_document(
        &mut self,
        document: &SourceDocument,
        mut root: Value,
        root_node: OutlineNode<'_>,
    ) {
        let items: Vec<_> =
            objects::objects_in_document(&mut root).iter_mut().map(Value::take).collect();
        // A single object is its own item, so taking the items has left null in its place.
        let is_list = !root.is_null();
        let mut items_node = None;
        if is_list {
            self.record_ignored_yaml_in_node(document, "List", root_node, "");
            items_node = root_node.field("items");
        }
        // Items that come from an alias have no nodes of their own.
        let item_nodes = items_node.into_iter().flat_map(OutlineNode::children);
        let item_nodes = item_nodes.chain(iter::repeat(items_node.unwrap_or(root_node)));
        for (mut object, node) in items.into_iter().zip(item_nodes) {
            inherit_type_from_list(&mut object, &root);
            if object["kind"].is_string() {
                self.record_ignored_yaml_in_tree(document, &kind_and_name(&object), node, "");
            }
            self.add_object(object, ObjectSource { document: document.clone(), node: node.id });
        }
    }

    /// Adds a Kubernetes object, or replaces an earlier object with the same kind, name and
    /// namespace.
    ///
    /// An object without a kind is ignored. A workload is ignored too if it looks like a patch of
    /// an earlier workload, because its containers lack images.
    fn add_object(&mut self, object: Value, source: ObjectSource) {
        let new_entry = |case, message, is_override| IgnoredYaml {
            case,
            message,
            location: source.locate(&[], true),
            is_override,
        };
        let name = name(&object);
        if !object["kind"].is_string() {
            if !name.is_empty() {
                let message = format!("the object {name} has no kind");
                self.ignored_yaml.push(new_entry(name.to_owned(), message, false));
            }
            return;
        }

        let key = (kind_and_name(&object), namespace(&object).map(str::to_owned));
        let index = *self.object_indexes.entry(key).or_insert(self.objects.len());
        let is_new = index == self.objects.len();
        if name.is_empty() || is_new {
            self.objects.push(object);
            self.sources.push(source);
            return;
        }

        let earlier = &self.objects[index];
        let is_patch = all_containers_have_images(earlier) && !all_containers_have_images(&object);
        if is_patch {
            let message = format!(
                "{} is only a patch here, which verify does not apply",
                kind_and_name(&object)
            );
            self.ignored_yaml.push(new_entry(kind_and_name(&object), message, true));
            return;
        }
        // A Helm hook may redefine an object, because Helm applies each hook at its own time.
        let is_helm_hook = !object["metadata"]["annotations"]["helm.sh/hook"].is_null();
        if *earlier != object && !is_helm_hook {
            let earlier_location = self.sources[index].locate(&[], true);
            let message = format!(
                "{} replaces a different definition at {earlier_location}",
                kind_and_name(&object)
            );
            self.ignored_yaml.push(new_entry(kind_and_name(&object), message, true));
        }
        self.objects[index] = object;
        self.sources[index] = source;
    }

    /// Records a problem for each repeated key and each indentation with a special Unicode space,
    /// in a YAML node and all nodes below it.
    ///
    /// `field` is the key of the node, or the key of the list that contains the node. `field` is
    /// empty for the top level of a Kubernetes object.
    fn record_ignored_yaml_in_tree(
        &mut self,
        document: &SourceDocument,
        object_label: &str,
        node: OutlineNode<'_>,
        field: &str,
    ) {
        // In a malformed Secret, a key can be part of a secret value, which no message may show.
        let is_inside_secret = object_label.starts_with("Secret/") && !field.is_empty();
        // Charts often repeat a label, so these repetitions are not reported.
        let has_labels = ["labels", "matchLabels", "selector", "annotations"].contains(&field);
        if is_inside_secret || has_labels {
            return;
        }
        self.record_ignored_yaml_in_node(document, object_label, node, field);
        for child in node.children().filter(|child| child.has_children()) {
            let child_field = child.key().unwrap_or(field);
            self.record_ignored_yaml_in_tree(document, object_label, child, child_field);
        }
    }

    /// Records a problem for each repeated key and each indentation with a special Unicode space,
    /// among the direct children of a YAML node.
    fn record_ignored_yaml_in_node(
        &mut self,
        document: &SourceDocument,
        object_label: &str,
        node: OutlineNode<'_>,
        field: &str,
    ) {
        for RepeatedKey { earlier, later } in node.repeated_keys() {
            let key = later.key().unwrap_or_default();
            let separator_hint = missing_separator_hint(node, field, key);
            let hint = separator_hint.unwrap_or("");
            let line = earlier.line();
            self.ignored_yaml.push(IgnoredYaml {
                case: format!("{object_label}/{key}"),
                message: format!(
                    "{object_label} repeats the key {key}, so the value in line {line} is lost{hint}"
                ),
                location: document.locate(later, false),
                is_override: separator_hint.is_none(),
            });
            // One missing separator also explains the remaining repeated keys.
            if separator_hint.is_some() {
                break;
            }
        }

        // YAML reads a no-break space or a full-width space as part of the key.
        let is_wrongly_indented = |child: &OutlineNode<'_>| {
            child.key().is_some_and(|key| key.starts_with(['\u{a0}', '\u{3000}']))
        };
        if let Some(child) = node.children().find(is_wrongly_indented) {
            self.ignored_yaml.push(IgnoredYaml {
                case: format!("{object_label}/indentation"),
                message: format!("{object_label} is indented with a no-break or full-width space"),
                location: document.locate(child, false),
                is_override: false,
            });
        }
    }
}

impl SourceDocument {
    /// Returns the file and line of a YAML node in this document. `shows_value` says whether the
    /// quoted YAML in the result may include the node's value.
    fn locate(&self, node: OutlineNode<'_>, shows_value: bool) -> Location {
        Location {
            file: self.file.name.clone(),
            line: node.line(),
            template: self.template.as_deref().map(str::to_owned),
            snippet: node.snippet(shows_value),
        }
    }
}

impl ObjectSource {
    /// Returns the file and line of the field at this path in the object. `shows_value` is as for
    /// [`SourceDocument::locate`].
    fn locate(&self, path: &[String], shows_value: bool) -> Location {
        let node = self.document.file.outline.node(self.node).descend(path);
        self.document.locate(node.identifying_field(), shows_value)
    }
}

/// Gives an item of a typed list, such as a RoleList, the `kind` and `apiVersion` that it lacks.
fn inherit_type_from_list(item: &mut Value, list: &Value) {
    let item_kind = objects::text(&list["kind"]).trim_end_matches("List");
    if item_kind.is_empty() {
        return;
    }
    if let Some(fields) = item.as_object_mut() {
        fields.entry("kind").or_insert(item_kind.into());
        fields.entry("apiVersion").or_insert(list["apiVersion"].clone());
    }
}

/// Returns a hint for the user if a repeated key suggests that two YAML documents or two list
/// entries were joined by mistake. `field` is the name of the field that contains `map`.
fn missing_separator_hint(map: OutlineNode<'_>, field: &str, key: &str) -> Option<&'static str> {
    let is_list_entry = map.key().is_none();
    match (field, key) {
        ("", "apiVersion" | "kind" | "metadata" | "items") => Some(" (a --- may be missing)"),
        ("rules" | "subjects", _) | (_, "name" | "mountPath" | "key") if is_list_entry => {
            Some(" (a dash may be missing)")
        }
        _ => None,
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
fn path_to_value(root: &Value, target: *const Value) -> Option<Vec<String>> {
    if ptr::eq(root, target) {
        return Some(Vec::new());
    }
    let path_through_child = |step: &dyn ToString, child: &Value| {
        let mut path = path_to_value(child, target)?;
        path.insert(0, step.to_string());
        Some(path)
    };
    match root {
        Value::Object(fields) => {
            fields.iter().find_map(|(key, child)| path_through_child(key, child))
        }
        Value::Array(items) => {
            items.iter().enumerate().find_map(|(index, child)| path_through_child(&index, child))
        }
        _ => None,
    }
}
