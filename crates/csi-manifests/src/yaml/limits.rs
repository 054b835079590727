//! Counts the size of YAML from the parser's events, and refuses input that is far larger than the
//! export of a cluster. A *node* is a key, a value, a map or a list.
//!
//! `docs/reference/configuration.md` lists the limits for users.

use std::collections::HashMap;
use std::{fmt, io};

use serde_saphyr::granit_parser::Event;

/// The limit on the size of all files together.
pub const MAX_INPUT_MIB: u32 = 64;
const MAX_NODES: usize = 5_000_000;
const MAX_DEPTH: usize = 64;
/// The limits on what anchors hold and aliases repeat. Each anchor and each alias makes a copy.
const MAX_COPIED_NODES: usize = 1_000_000;
const MAX_COPIED_MIB: usize = 32;

/// A limit that the input exceeds. `Display` states the limit.
#[derive(Clone, Copy, Debug)]
pub enum Limit {
    Size,
    Nodes,
    Depth,
    CopiedNodes,
    CopiedText,
}

/// How much the input has used of each limit.
#[derive(Clone, Debug, Default)]
pub(super) struct Usage {
    bytes: usize,
    /// All nodes so far, including those that aliases repeat.
    nodes: usize,
    copied_nodes: usize,
    copied_bytes: usize,
}

/// The position of the parser in one text: the maps and lists that have started but not ended.
#[derive(Default)]
pub(super) struct OpenNodes {
    /// The anchor and the size so far of each open map and list, outermost first.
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
            // An alias inside its own anchor has no size yet, and is refused later.
            Event::Alias { anchor_id, .. } => {
                self.size_by_anchor.get(anchor_id).copied().unwrap_or_default()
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
        const ALL: &str = "in the whole input";
        const REMEDY: &str = "export only the driver's objects";
        f.write_str("expected at most ")?;
        match self {
            Self::Size => write!(f, "{MAX_INPUT_MIB} MiB {ALL}; {REMEDY}"),
            Self::Nodes => write!(f, "{MAX_NODES} keys and values {ALL}; {REMEDY}"),
            Self::Depth => write!(f, "{MAX_DEPTH} levels of nesting"),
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
