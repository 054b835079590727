//! Counts the size of YAML from the parser's events, and refuses input that would take too much
//! memory. A *node* is a key, a value, a map or a list.
//!
//! The limits are chosen so that `switch` and `verify --manifests` fit into 1 GiB.
//! `docs/reference/configuration.md` lists them for users.

use std::collections::HashMap;
use std::{fmt, io};

use serde_saphyr::granit_parser::Event;

/// The limit on the size of all files together. An export of a whole cluster can be large.
pub const MAX_INPUT_MIB: u32 = 64;
const MAX_NODES: usize = 5_000_000;
/// How many nodes take the same memory as the flags, RBAC rules and notes that `switch` can add for
/// one sidecar.
const NODES_PER_SIDECAR: usize = 30;
/// The limit on one map or list, which takes twice its memory while it grows.
const MAX_ENTRIES: usize = 1_000_000;
/// The limits on all containers, and on the flags of all sidecars. Each is parsed further, and then
/// takes several times the memory of another node.
const MAX_CONTAINERS: usize = 500_000;
const MAX_SIDECAR_FLAGS: usize = 500_000;
/// The limit on the text that `$(NAME)` references insert into the containers.
pub(crate) const MAX_INSERTED_BYTES: usize = 32 << 20;
/// The limit on the documents, and on the entries of lists with the key `items`. The first pass
/// cannot tell a List from another object, because the kind may follow the items.
const MAX_OBJECTS: usize = 500_000;
const MAX_DEPTH: usize = 64;
/// The limit for one object with containers. Kubernetes stores no object with that many nodes.
const MAX_WORKLOAD_NODES: usize = 500_000;
/// The limits on what anchors hold and aliases repeat. The parser makes a copy for each of them.
const MAX_COPIED_NODES: usize = 1_000_000;
const MAX_COPIED_MIB: usize = 32;

/// A limit that the input exceeds. `Display` states the limit.
#[derive(Clone, Copy, Debug)]
pub enum Limit {
    Size,
    Nodes,
    NodesWithSidecars,
    Entries,
    Containers,
    SidecarFlags,
    InsertedText,
    Objects,
    Depth,
    WorkloadNodes,
    CopiedNodes,
    CopiedText,
}

/// How much the input has used of each limit.
#[derive(Clone, Debug, Default)]
pub(super) struct Usage {
    pub(super) limits_workloads: bool,
    bytes: usize,
    objects: usize,
    containers: usize,
    /// All nodes so far, including those that aliases repeat.
    nodes: usize,
    copied_nodes: usize,
    copied_bytes: usize,
}

/// How much the input has used of the limits that only the parsed containers show.
#[derive(Default)]
pub(crate) struct ContainerUsage {
    sidecar_flags: usize,
    inserted_bytes: usize,
}

/// The position of the parser in one text: the maps and lists that have started but not ended.
#[derive(Default)]
pub(super) struct OpenNodes {
    /// The open maps and lists, outermost first.
    stack: Vec<OpenNode>,
    /// The number of entries in `stack` that have an anchor.
    open_anchors: usize,
    size_by_anchor: HashMap<usize, NodeSize>,
}

#[derive(Default)]
struct OpenNode {
    anchor: Option<usize>,
    line: usize,
    next: Child,
    /// The size so far.
    size: NodeSize,
}

/// The role of a node in its map or list.
#[derive(Clone, Copy, Default)]
enum Child {
    #[default]
    Root,
    Key,
    ValueOf(Key),
    /// An entry of a list, with the key of that list.
    EntryOf(Key),
}

/// What a text means as the key of a map.
#[derive(Clone, Copy, Default)]
enum Key {
    Items,
    Containers,
    Merge,
    /// A key in base64, which may be any of the other keys.
    Encoded,
    #[default]
    Other,
}

/// The size of a node with everything below it, and with its aliases expanded.
#[derive(Clone, Copy, Default)]
struct NodeSize {
    nodes: usize,
    bytes: usize,
    /// The levels of nested maps and lists.
    depth: usize,
    /// The number of entries in a map or list.
    entries: usize,
    is_list: bool,
    /// Whether the key `containers` is below the node. A map ignores the keys in its lists.
    has_containers: bool,
    /// The meaning of the node if it is used as a key.
    as_key: Key,
}

impl Usage {
    pub(super) fn add_file(&mut self, bytes: usize) -> Result<(), Limit> {
        add(&mut self.bytes, bytes, (MAX_INPUT_MIB as usize) << 20, Limit::Size)
    }

    pub(super) fn check_sidecar_count(&self, count: usize) -> Result<(), Limit> {
        let is_above_limit = self.nodes + count * NODES_PER_SIDECAR > MAX_NODES;
        if is_above_limit { Err(Limit::NodesWithSidecars) } else { Ok(()) }
    }

    fn add_objects(&mut self, count: usize) -> Result<(), Limit> {
        add(&mut self.objects, count, MAX_OBJECTS, Limit::Objects)
    }

    /// Counts entries of a list with this key.
    fn add_entries(&mut self, key: Key, count: usize) -> Result<(), Limit> {
        match key {
            Key::Items => self.add_objects(count),
            Key::Containers => add(&mut self.containers, count, MAX_CONTAINERS, Limit::Containers),
            Key::Encoded => {
                self.add_entries(Key::Items, count).and(self.add_entries(Key::Containers, count))
            }
            Key::Merge | Key::Other => Ok(()),
        }
    }

    /// Counts nodes, of which anchors and aliases make this number of copies.
    fn add_nodes(&mut self, size: NodeSize, copies: usize) -> Result<(), Limit> {
        add(&mut self.copied_nodes, size.nodes * copies, MAX_COPIED_NODES, Limit::CopiedNodes)?;
        let copied_bytes = size.bytes.saturating_mul(copies);
        add(&mut self.copied_bytes, copied_bytes, MAX_COPIED_MIB << 20, Limit::CopiedText)?;
        add(&mut self.nodes, size.nodes, MAX_NODES, Limit::Nodes)
    }
}

impl ContainerUsage {
    pub(crate) fn add(&mut self, sidecar_flags: usize, inserted_bytes: usize) -> Result<(), Limit> {
        add(&mut self.sidecar_flags, sidecar_flags, MAX_SIDECAR_FLAGS, Limit::SidecarFlags)?;
        add(&mut self.inserted_bytes, inserted_bytes, MAX_INSERTED_BYTES, Limit::InsertedText)
    }
}

impl OpenNodes {
    /// Adds the next event of the parser to `usage`, and fails if the event exceeds a limit.
    pub(super) fn count(
        &mut self,
        event: &Event<'_>,
        line: usize,
        usage: &mut Usage,
    ) -> Result<(), Limit> {
        let size = match event {
            Event::DocumentStart { .. } => return usage.add_objects(1),
            Event::Scalar { value, tag, .. } => {
                let as_key = match &**value {
                    "items" => Key::Items,
                    "containers" | "initContainers" => Key::Containers,
                    "<<" => Key::Merge,
                    _ => Key::Other,
                };
                let is_encoded = tag.as_ref().is_some_and(|tag| tag.suffix().ends_with("binary"));
                let as_key = if is_encoded { Key::Encoded } else { as_key };
                NodeSize { nodes: 1, bytes: value.len(), as_key, ..NodeSize::default() }
            }
            Event::MappingStart { .. } | Event::SequenceStart { .. } => {
                let is_list = matches!(event, Event::SequenceStart { .. });
                NodeSize { nodes: 1, depth: 1, is_list, ..NodeSize::default() }
            }
            // An alias inside its own anchor has no size yet. The second pass refuses it.
            Event::Alias { anchor_id, .. } => {
                let unknown = NodeSize { nodes: 1, ..NodeSize::default() };
                self.size_by_anchor.get(anchor_id).copied().unwrap_or(unknown)
            }
            Event::MappingEnd { .. } | Event::SequenceEnd { .. } => {
                let OpenNode { anchor, size, .. } = self.stack.pop().unwrap_or_default();
                self.open_anchors -= usize::from(anchor.is_some());
                return self.finish_node(anchor, size, usage);
            }
            _ => return Ok(()),
        };
        if self.stack.len() + size.depth > MAX_DEPTH {
            return Err(Limit::Depth);
        }
        let anchor = event.anchor_id();
        let is_copied = anchor.is_some() || event.is_alias();
        usage.add_nodes(size, self.open_anchors + usize::from(is_copied))?;
        let role = self.stack.last().map(|parent| parent.next).unwrap_or_default();
        match role {
            Child::EntryOf(key) => usage.add_entries(key, 1)?,
            // Only an alias already has entries.
            Child::ValueOf(key) if size.is_list => usage.add_entries(key, size.entries)?,
            _ => {}
        }
        let next = match (event, role) {
            (Event::MappingStart { .. }, _) => Child::Key,
            (Event::SequenceStart { .. }, Child::ValueOf(key)) => Child::EntryOf(key),
            (Event::SequenceStart { .. }, _) => Child::EntryOf(Key::Other),
            _ => return self.finish_node(anchor, size, usage),
        };
        self.open_anchors += usize::from(anchor.is_some());
        self.stack.push(OpenNode { anchor, line, next, size });
        Ok(())
    }

    /// Returns the line in which the innermost open map or list starts.
    pub(super) fn start_line(&self) -> usize {
        self.stack.last().map_or(1, |node| node.line)
    }

    /// Adds the size of a complete node to its parent, and saves the size for the node's aliases.
    fn finish_node(
        &mut self,
        anchor: Option<usize>,
        size: NodeSize,
        usage: &Usage,
    ) -> Result<(), Limit> {
        if let Some(anchor) = anchor {
            self.size_by_anchor.insert(anchor, size);
        }
        let Some(OpenNode { next, size: parent, .. }) = self.stack.last_mut() else {
            return Ok(());
        };
        parent.nodes += size.nodes;
        parent.bytes += size.bytes;
        parent.depth = parent.depth.max(size.depth + 1);
        parent.has_containers |= match next {
            Child::ValueOf(Key::Containers | Key::Encoded) => true,
            // An object that has a list of workloads is not a workload itself.
            Child::ValueOf(Key::Items | Key::Other) if size.is_list => false,
            _ => size.has_containers,
        };
        if !matches!(next, Child::Key) {
            add(&mut parent.entries, 1, MAX_ENTRIES, Limit::Entries)?;
        }
        *next = match *next {
            Child::Key => Child::ValueOf(size.as_key),
            Child::ValueOf(_) => Child::Key,
            entry => entry,
        };
        let is_workload = parent.has_containers && !parent.is_list;
        if usage.limits_workloads && is_workload && parent.nodes > MAX_WORKLOAD_NODES {
            return Err(Limit::WorkloadNodes);
        }
        Ok(())
    }
}

impl fmt::Display for Limit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        const ALL: &str = "in the whole input";
        f.write_str("expected at most ")?;
        match self {
            Self::Size => write!(f, "{MAX_INPUT_MIB} MiB {ALL}"),
            Self::Nodes => write!(f, "{MAX_NODES} keys and values {ALL}"),
            Self::NodesWithSidecars => write!(
                f,
                "{MAX_NODES} keys and values {ALL}, where each sidecar adds {NODES_PER_SIDECAR}"
            ),
            Self::Entries => write!(f, "{MAX_ENTRIES} entries in a map or list"),
            Self::Containers => write!(f, "{MAX_CONTAINERS} containers {ALL}"),
            Self::SidecarFlags => write!(f, "{MAX_SIDECAR_FLAGS} flags of sidecars {ALL}"),
            Self::InsertedText => {
                write!(f, "{} MiB of text from $(NAME) references {ALL}", MAX_INSERTED_BYTES >> 20)
            }
            Self::Objects => write!(f, "{MAX_OBJECTS} documents and List items {ALL}"),
            Self::Depth => write!(f, "{MAX_DEPTH} levels of nesting"),
            Self::WorkloadNodes => write!(f, "{MAX_WORKLOAD_NODES} keys and values in a workload"),
            Self::CopiedNodes => {
                write!(f, "{MAX_COPIED_NODES} keys and values in anchors and aliases {ALL}")
            }
            Self::CopiedText => {
                write!(f, "{MAX_COPIED_MIB} MiB of text in anchors and aliases {ALL}")
            }
        }
    }
}

impl From<Limit> for io::Error {
    fn from(limit: Limit) -> Self {
        Self::new(io::ErrorKind::FileTooLarge, limit.to_string())
    }
}

/// Adds `amount` to `used`, and fails with `limit` if the sum is above `max`.
fn add(used: &mut usize, amount: usize, max: usize, limit: Limit) -> Result<(), Limit> {
    *used = used.saturating_add(amount);
    if *used > max { Err(limit) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use serde_saphyr::granit_parser::Parser;

    use super::*;

    fn count(text: &str, usage: &mut Usage) -> Result<(), Limit> {
        let mut open_nodes = OpenNodes::default();
        Parser::new_from_str(text)
            .try_for_each(|event| open_nodes.count(&event.unwrap().0, 1, usage))
    }

    #[test]
    fn documents_and_the_entries_of_items_count_as_objects() {
        for (text, expected) in [
            ("# a comment", 0),
            ("a: b\n---\n---\nc: d\n...\ne: f", 4),
            ("items: [{a: [1, 2, 3]}, {}]\nkind: List", 3),
            (r#"{"items": [{}, {}]}"#, 3),
            ("list: &list [{}, {}]\nitems: *list", 3),
            ("key: &key items\n*key : [{}, {}]", 3),
            ("<<: {items: [{}, {}]}", 3),
            ("!!binary aXRlbXM=: [{}, {}]", 3),
            ("items: {type: string}", 1),
            ("a: items\nb: [items, [1, 2]]", 1),
        ] {
            let mut usage = Usage::default();
            count(text, &mut usage).unwrap();
            assert_eq!(usage.objects, expected, "{text}");
        }
    }

    #[test]
    fn the_containers_of_all_pods_count_together() {
        let text =
            "containers: &list [{}, {}]\nb: {initContainers: *list, c: [1], containers: {d: e}}";
        let mut usage = Usage { containers: MAX_CONTAINERS - 8, ..Usage::default() };
        count(text, &mut usage).unwrap();
        count(text, &mut usage).unwrap();
        assert!(matches!(count("containers: [{}]", &mut usage), Err(Limit::Containers)));
    }

    #[test]
    fn a_map_and_a_list_can_have_exactly_the_limit_of_entries() {
        for (text, entry_count) in [("[a, [b, c]]", 2), ("{a: b, c: {d: e}, f: g}", 3)] {
            for (free, is_refused) in [(entry_count, false), (entry_count - 1, true)] {
                let mut open_nodes = OpenNodes::default();
                let result = Parser::new_from_str(text).try_for_each(|event| {
                    if let [root] = &mut open_nodes.stack[..] {
                        root.size.entries = root.size.entries.max(MAX_ENTRIES - free);
                    }
                    open_nodes.count(&event.unwrap().0, 1, &mut Usage::default())
                });
                assert_eq!(matches!(result, Err(Limit::Entries)), is_refused, "{text}");
            }
        }
    }

    #[test]
    fn the_limit_on_workloads_applies_to_each_object_with_containers() {
        // Two halves together exceed the limit.
        let row = format!("&row [{}]", "1,".repeat(999));
        let half = format!("[{row}, {}]", "*row,".repeat(MAX_WORKLOAD_NODES / 2000));
        let pod = "spec: {containers: []}";
        for (text, is_refused) in [
            (format!("{{{pod}, a: {half}}}"), false),
            (format!("{{{pod}, a: {half}, b: {half}}}"), true),
            (format!("{{a: {half}, b: {half}, spec: {{initContainers: []}}}}"), true),
            (format!("items: [{{{pod}, a: {half}, b: {half}}}]"), true),
            (format!("items: [{{{pod}, a: {half}}}, {{{pod}, a: {half}}}]"), false),
            (format!("objects: [{{{pod}, a: {half}}}, {{{pod}, a: {half}}}]"), false),
            (format!("{{<<: [{{{pod}}}], a: {half}, b: {half}}}"), true),
            (format!("{{!!binary Y29udGFpbmVycw==: [], a: {half}, b: {half}}}"), true),
            (format!("{{name: containers, a: {half}, b: {half}}}"), false),
        ] {
            let result = count(&text, &mut Usage { limits_workloads: true, ..Usage::default() });
            match result {
                Ok(()) => assert!(!is_refused, "{text:.40}"),
                Err(limit) => {
                    assert!(is_refused && matches!(limit, Limit::WorkloadNodes), "{limit}");
                }
            }
            count(&text, &mut Usage::default()).unwrap();
        }
    }
}
