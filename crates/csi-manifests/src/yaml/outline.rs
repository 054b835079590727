//! Keeps the tree of a YAML file with its line numbers and repeated keys.
//!
//! The `serde_json::Value` of a document has lost both, but messages for the user need them. The
//! tree is one flat list, so that it takes little memory next to the values.

use std::collections::HashMap;
use std::iter;

use serde_saphyr::granit_parser::Event;

use crate::sidecars::go::leading_flag_name;

/// The maximum length in bytes of a YAML value that is quoted in a message for the user.
const MAX_SNIPPET_BYTES: usize = 160;

/// The keys, values, maps and lists of one file.
///
/// All numbers fit into 32 bits because of the limits on the input.
#[derive(Clone, Debug, Default)]
pub(crate) struct Outline {
    /// The entries in the order of the file. A map or list is followed by its content, and the key
    /// of a field is followed by its value.
    entries: Vec<Entry>,
    /// The texts of all entries, without separators.
    texts: String,
    /// The indexes of the maps and lists that have started but not ended.
    open_entries: Vec<usize>,
}

#[derive(Clone, Copy, Debug)]
struct Entry {
    shape: Shape,
    /// The line number in the file, which starts with line 1.
    line: u32,
    /// The start of the entry's text in `Outline::texts`. The text of the next entry follows.
    text_start: u32,
    /// The index of the first entry after this entry and its content.
    end: u32,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Shape {
    Map,
    List,
    Alias,
    /// A string, number or other value without quotes.
    Plain,
    /// A value in quotes, or a block of text.
    Quoted,
}

/// The position of an [`OutlineNode`] in its [`Outline`], as indexes of entries.
#[derive(Clone, Copy, Debug)]
pub(crate) struct NodeId {
    /// The key of a map field, or `None` for a list entry and for the root of a document.
    key: Option<usize>,
    value: usize,
}

/// A field of a YAML map, an entry of a YAML list, or the root of a document.
#[derive(Clone, Copy)]
pub(crate) struct OutlineNode<'a> {
    outline: &'a Outline,
    pub(crate) id: NodeId,
}

/// Two fields of one YAML map that have the same key. The later value replaces the earlier value.
pub(crate) struct RepeatedKey<'a> {
    pub(crate) earlier: OutlineNode<'a>,
    pub(crate) later: OutlineNode<'a>,
}

impl Outline {
    /// Adds the next event of the parser, which starts in this line of the file.
    pub(crate) fn push(&mut self, event: &Event<'_>, line: usize) {
        let index = self.entries.len();
        let (shape, text) = match event {
            Event::MappingStart { .. } => (Shape::Map, ""),
            Event::SequenceStart { .. } => (Shape::List, ""),
            Event::Alias { .. } => (Shape::Alias, ""),
            Event::Scalar { value, style, .. } => {
                (if style.is_plain() { Shape::Plain } else { Shape::Quoted }, &**value)
            }
            Event::MappingEnd { .. } | Event::SequenceEnd { .. } => {
                if let Some(start) = self.open_entries.pop() {
                    self.entries[start].end = index as u32;
                }
                return;
            }
            _ => return,
        };
        if matches!(shape, Shape::Map | Shape::List) {
            self.open_entries.push(index);
        }
        let text_start = self.texts.len() as u32;
        self.entries.push(Entry { shape, line: line as u32, text_start, end: index as u32 + 1 });
        self.texts += text;
    }

    /// Returns the root node of each document that is a map.
    pub(crate) fn root_maps(&self) -> impl Iterator<Item = OutlineNode<'_>> {
        self.siblings(0, self.entries.len())
            .filter(|index| self.entries[*index].shape == Shape::Map)
            .map(|value| self.node(NodeId { key: None, value }))
    }

    pub(crate) fn node(&self, id: NodeId) -> OutlineNode<'_> {
        OutlineNode { outline: self, id }
    }

    /// Returns the indexes from `start` to before `end`, and skips the content of maps and lists.
    fn siblings(&self, start: usize, end: usize) -> impl Iterator<Item = usize> {
        let next = |index: &usize| Some(self.entries.get(*index)?.end as usize);
        iter::successors(Some(start), next).take_while(move |index| *index < end)
    }

    /// Returns the text of an entry, or `None` if the entry is a map, a list or an alias.
    fn scalar(&self, index: usize) -> Option<&str> {
        let Entry { shape: Shape::Plain | Shape::Quoted, text_start, .. } = self.entries[index]
        else {
            return None;
        };
        let next = self.entries.get(index + 1);
        let text_end = next.map_or(self.texts.len(), |next| next.text_start as usize);
        Some(&self.texts[text_start as usize..text_end])
    }
}

impl<'a> OutlineNode<'a> {
    /// Returns the key of a map field, or `None` for a list entry and for the root of a document.
    pub(crate) fn key(self) -> Option<&'a str> {
        self.outline.scalar(self.id.key?)
    }

    /// Returns the line number in the file. The line of a field is the line of its key.
    pub(crate) fn line(self) -> usize {
        self.outline.entries[self.id.key.unwrap_or(self.id.value)].line as usize
    }

    /// Returns the fields of a map or the entries of a list. A repeated key occurs several times.
    pub(crate) fn children(self) -> impl Iterator<Item = Self> {
        let Entry { shape, end, .. } = self.value();
        let mut indexes = self.outline.siblings(self.id.value + 1, end as usize);
        iter::from_fn(move || {
            let key = if shape == Shape::Map { Some(indexes.next()?) } else { None };
            Some(self.outline.node(NodeId { key, value: indexes.next()? }))
        })
    }

    pub(crate) fn has_children(self) -> bool {
        self.children().next().is_some()
    }

    /// Returns the last field with this key, because the last value of a repeated key applies.
    pub(crate) fn field(self, key: &str) -> Option<Self> {
        self.children().filter(|child| child.key() == Some(key)).last()
    }

    /// Returns the node at a path of keys and list indexes below this node.
    ///
    /// If the text has only the start of the path, for example because of a YAML alias, the result
    /// is the last node on the path that exists.
    pub(crate) fn descend(self, path: &[String]) -> Self {
        let mut node = self;
        for step in path {
            let Some(child) = node.child(step) else { break };
            node = child;
        }
        node
    }

    /// Returns the YAML node whose line a message for the user should cite for this node.
    ///
    /// The result is the field `metadata.name` for a Kubernetes object, the field `name` for a list
    /// entry that has a name, and the node itself otherwise.
    pub(crate) fn identifying_field(self) -> Self {
        if self.key().is_some() {
            return self;
        }
        let parent_of_name = self.field("metadata").unwrap_or(self);
        parent_of_name.field("name").unwrap_or(self)
    }

    /// Formats the node as one short line of YAML for a message, such as `replicas: 2`.
    ///
    /// The value is replaced with `...` if it is long, if it has several lines, or if `shows_value`
    /// is false. If the value is a command-line flag, only the part after the flag's name is
    /// replaced.
    pub(crate) fn snippet(self, shows_value: bool) -> String {
        let prefix = match self.key() {
            Some(key) => format!("{key}:"),
            None => "-".to_owned(),
        };
        let Some(text) = self.outline.scalar(self.id.value) else { return prefix };
        if shows_value && text.len() <= MAX_SNIPPET_BYTES && !text.contains('\n') {
            let quote = if self.value().shape == Shape::Quoted { "\"" } else { "" };
            return format!("{prefix} {quote}{text}{quote}").trim_end().to_owned();
        }
        let is_flag = self.key().is_none() && text.starts_with('-');
        if !is_flag {
            return format!("{prefix} ...");
        }
        let flag_name = leading_flag_name(text);
        if flag_name == text { format!("- {flag_name}") } else { format!("- {flag_name}...") }
    }

    /// Returns each field of this map whose value is lost, because a later field has the same key.
    ///
    /// Nothing is lost if the earlier value is empty, or equals the later value.
    pub(crate) fn repeated_keys(self) -> Vec<RepeatedKey<'a>> {
        let mut last_field_by_key = HashMap::new();
        let mut repeated_keys = Vec::new();
        for later in self.children() {
            let Some(key) = later.key() else { continue };
            // A repeated merge key adds fields, and does not replace the earlier merge key.
            if key == "<<" {
                continue;
            }
            let Some(earlier) = last_field_by_key.insert(key, later) else { continue };
            if !earlier.is_empty() && !earlier.has_same_content(later) {
                repeated_keys.push(RepeatedKey { earlier, later });
            }
        }
        repeated_keys
    }

    fn value(self) -> Entry {
        self.outline.entries[self.id.value]
    }

    /// Returns the field of a map whose key is `step`, or the list entry whose index is `step`.
    fn child(self, step: &str) -> Option<Self> {
        if self.value().shape == Shape::Map {
            return self.field(step);
        }
        self.children().nth(step.parse().ok()?)
    }

    /// Returns the text of a scalar node, or the empty string for any other node.
    fn scalar_text(self) -> &'a str {
        self.outline.scalar(self.id.value).unwrap_or_default()
    }

    /// Whether the node has no children, and its value is empty or null.
    fn is_empty(self) -> bool {
        !self.has_children() && ["", "~", "null"].contains(&self.scalar_text())
    }

    /// Whether two nodes have the same key, value and children. Lines and quotes may differ.
    fn has_same_content(self, other: Self) -> bool {
        let mut child_pairs = self.children().zip(other.children());
        self.key() == other.key()
            && self.scalar_text() == other.scalar_text()
            && self.children().count() == other.children().count()
            && child_pairs.all(|(child, other_child)| child.has_same_content(other_child))
    }
}
