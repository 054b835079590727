//! Counts the size of YAML from the parser's events, and refuses input that would take too much
//! memory. A *node* is a key, a value, a map or a list.
//!
//! With these limits, `switch` and `verify --manifests` fit into 1 GiB.
//! `docs/reference/configuration.md` lists them for users.

use std::collections::HashMap;
use std::{fmt, io};

use serde_json::Value;
use serde_saphyr::granit_parser::Event;

/// The limit on the size of all files together. An export of a whole cluster can be large.
pub const MAX_INPUT_MIB: u32 = 64;
const MAX_NODES: usize = 6_000_000;
const MAX_OBJECTS: usize = 500_000;
const MAX_DEPTH: usize = 64;
/// The limit for one workload, of which `switch` holds several copies. Kubernetes stores no object
/// with that many nodes.
const MAX_WORKLOAD_NODES: usize = 500_000;
/// The limits on what anchors hold and aliases repeat. The parser makes a copy for each of them.
const MAX_COPIED_NODES: usize = 1_000_000;
const MAX_COPIED_MIB: usize = 32;

/// A limit that the input exceeds. `Display` states the limit.
#[derive(Clone, Copy, Debug)]
pub enum Limit {
    Size,
    Nodes,
    Objects,
    Depth,
    CopiedNodes,
    CopiedText,
}

/// How much the input has used of each limit.
#[derive(Clone, Debug, Default)]
pub(super) struct Usage {
    bytes: usize,
    objects: usize,
    /// All nodes so far, including those that aliases repeat.
    nodes: usize,
    copied_nodes: usize,
    copied_bytes: usize,
}

/// The position of the parser in one text: the maps and lists that have started but not ended.
#[derive(Default)]
pub(super) struct OpenNodes {
    /// The anchor and the size so far of each open map or list, outermost first.
    stack: Vec<(Option<usize>, NodeSize)>,
    /// The number of entries in `stack` that have an anchor.
    open_anchors: usize,
    size_by_anchor: HashMap<usize, NodeSize>,
}

/// The size of a node with everything below it, and with its aliases expanded.
#[derive(Clone, Copy, Default)]
struct NodeSize {
    nodes: usize,
    bytes: usize,
    /// The levels of nested maps and lists.
    depth: usize,
}

impl Usage {
    pub(super) fn add_file(&mut self, bytes: usize) -> Result<(), Limit> {
        add(&mut self.bytes, bytes, (MAX_INPUT_MIB as usize) << 20, Limit::Size)
    }

    pub(super) fn add_objects(&mut self, count: usize) -> Result<(), Limit> {
        add(&mut self.objects, count, MAX_OBJECTS, Limit::Objects)
    }

    /// Counts nodes, of which anchors and aliases make this number of copies.
    fn add_nodes(&mut self, size: NodeSize, copies: usize) -> Result<(), Limit> {
        add(&mut self.copied_nodes, size.nodes * copies, MAX_COPIED_NODES, Limit::CopiedNodes)?;
        let copied_bytes = size.bytes.saturating_mul(copies);
        add(&mut self.copied_bytes, copied_bytes, MAX_COPIED_MIB << 20, Limit::CopiedText)?;
        add(&mut self.nodes, size.nodes, MAX_NODES, Limit::Nodes)
    }
}

impl OpenNodes {
    /// Adds the next event of the parser to `usage`, and fails if the event exceeds a limit.
    pub(super) fn count(&mut self, event: &Event<'_>, usage: &mut Usage) -> Result<(), Limit> {
        let size = match event {
            Event::Scalar { value, .. } => NodeSize { nodes: 1, bytes: value.len(), depth: 0 },
            Event::MappingStart { .. } | Event::SequenceStart { .. } => {
                NodeSize { nodes: 1, bytes: 0, depth: 1 }
            }
            // An alias inside its own anchor has no size yet. The second pass refuses it.
            Event::Alias { anchor_id, .. } => {
                let unknown = NodeSize { nodes: 1, ..NodeSize::default() };
                self.size_by_anchor.get(anchor_id).copied().unwrap_or(unknown)
            }
            Event::MappingEnd { .. } | Event::SequenceEnd { .. } => {
                let (anchor, size) = self.stack.pop().unwrap_or_default();
                self.open_anchors -= usize::from(anchor.is_some());
                self.finish_node(anchor, size);
                return Ok(());
            }
            _ => return Ok(()),
        };
        if self.stack.len() + size.depth > MAX_DEPTH {
            return Err(Limit::Depth);
        }
        let anchor = event.anchor_id();
        let is_copied = anchor.is_some() || event.is_alias();
        usage.add_nodes(size, self.open_anchors + usize::from(is_copied))?;
        if matches!(event, Event::MappingStart { .. } | Event::SequenceStart { .. }) {
            self.open_anchors += usize::from(anchor.is_some());
            self.stack.push((anchor, size));
        } else {
            self.finish_node(anchor, size);
        }
        Ok(())
    }

    /// Adds the size of a complete node to its parent, and saves the size for the node's aliases.
    fn finish_node(&mut self, anchor: Option<usize>, size: NodeSize) {
        if let Some(anchor) = anchor {
            self.size_by_anchor.insert(anchor, size);
        }
        if let Some((_, parent)) = self.stack.last_mut() {
            parent.nodes += size.nodes;
            parent.bytes += size.bytes;
            parent.depth = parent.depth.max(size.depth + 1);
        }
    }
}

impl fmt::Display for Limit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let limit = match self {
            Self::Depth => return write!(f, "expected at most {MAX_DEPTH} levels of nesting"),
            Self::Size => format!("{MAX_INPUT_MIB} MiB"),
            Self::Nodes => format!("{MAX_NODES} keys and values"),
            Self::Objects => format!("{MAX_OBJECTS} documents and List items"),
            Self::CopiedNodes => {
                format!("{MAX_COPIED_NODES} keys and values in anchors and aliases")
            }
            Self::CopiedText => format!("{MAX_COPIED_MIB} MiB of text in anchors and aliases"),
        };
        write!(f, "expected at most {limit} in the whole input")
    }
}

impl From<Limit> for io::Error {
    fn from(limit: Limit) -> Self {
        Self::new(io::ErrorKind::FileTooLarge, limit.to_string())
    }
}

/// Fails with the limit if `switch` cannot copy this workload.
pub(crate) fn check_workload_size(workload: &Value) -> Result<(), String> {
    if count_nodes(workload) > MAX_WORKLOAD_NODES {
        return Err(format!("expected at most {MAX_WORKLOAD_NODES} keys and values in a workload"));
    }
    Ok(())
}

fn count_nodes(value: &Value) -> usize {
    1 + match value {
        Value::Array(entries) => entries.iter().map(count_nodes).sum(),
        Value::Object(fields) => fields.values().map(|field| 1 + count_nodes(field)).sum(),
        _ => 0,
    }
}

/// Adds `amount` to `used`, and fails with `limit` if the sum is above `max`.
fn add(used: &mut usize, amount: usize, max: usize, limit: Limit) -> Result<(), Limit> {
    *used = used.saturating_add(amount);
    if *used > max { Err(limit) } else { Ok(()) }
}
