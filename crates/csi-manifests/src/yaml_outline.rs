//! Parses a YAML document into a tree that keeps line numbers and repeated keys.
//!
//! The `serde_json::Value` of a document has lost both, but messages for the user need them.

use std::borrow::Cow;
use std::collections::HashMap;

use serde_saphyr::granit_parser::{Event, Parser, ScalarStyle};

use crate::sidecars::go::leading_name;

/// The length of the longest YAML value that a message quotes.
const MAX_SNIPPET_BYTES: usize = 160;

/// A field of a YAML map, or an entry of a YAML list, with its line number.
#[derive(Debug, Default)]
pub(crate) struct OutlineNode<'a> {
    /// The key of a map field, or `None` for a list entry and for the root of a document.
    pub(crate) key: Option<Cow<'a, str>>,
    /// The line number within the parsed text, which starts with line 1.
    pub(crate) line: usize,
    /// The fields of a map or the entries of a list. A repeated key occurs several times.
    pub(crate) children: Vec<OutlineNode<'a>>,
    /// The value of the node, or `None` if the node is a map, a list or an alias.
    scalar: Option<(Cow<'a, str>, bool)>,
    is_map: bool,
}

/// Parses YAML text, and returns the root node of each document that is a map.
///
/// The text must already have passed `objects::parse`, because only that parser limits the depth.
pub(crate) fn parse_outline(text: &str) -> Vec<OutlineNode<'_>> {
    let mut open = vec![OutlineNode::default()];
    for (event, span) in Parser::new_from_str(text).map_while(Result::ok) {
        let mut node = OutlineNode { line: span.start.line(), ..OutlineNode::default() };
        match event {
            Event::MappingStart { .. } | Event::SequenceStart { .. } => {
                open.push(OutlineNode {
                    is_map: matches!(event, Event::MappingStart { .. }),
                    ..node
                });
                continue;
            }
            Event::MappingEnd { .. } => node = open.pop().unwrap_or_default().with_paired_fields(),
            Event::SequenceEnd { .. } => node = open.pop().unwrap_or_default(),
            Event::Scalar { value, style, .. } => {
                node.scalar = Some((value, !matches!(style, ScalarStyle::Plain { .. })));
            }
            Event::Alias { .. } => {}
            _ => continue,
        }
        if let Some(parent) = open.last_mut() {
            parent.children.push(node);
        }
    }
    open.into_iter().take(1).flat_map(|stream| stream.children).filter(|root| root.is_map).collect()
}

impl OutlineNode<'_> {
    /// Returns the node at a path of keys and list indexes below this node.
    ///
    /// If the text has only the start of the path, for example because of a YAML alias, the result
    /// is the last node on the path that exists.
    pub(crate) fn descend(&self, path: &[String]) -> &Self {
        let child = path.first().and_then(|step| match self.is_map {
            true => self.field(step),
            false => self.children.get(step.parse::<usize>().ok()?),
        });
        child.map_or(self, |child| child.descend(&path[1..]))
    }

    /// Returns the node to which a message about this node should point.
    ///
    /// The result is `metadata.name` for an object, `name` for a list entry that has a name, and
    /// the node itself otherwise.
    pub(crate) fn identifying_field(&self) -> &Self {
        let owner = self.field("metadata").unwrap_or(self);
        owner.field("name").filter(|_| self.key.is_none()).unwrap_or(self)
    }

    /// Formats the node as one short line of YAML for a message, such as `replicas: 2`.
    ///
    /// The value becomes `...` if it is long, has several lines, or `shows_value` is false. A
    /// command-line flag keeps its name in that case.
    pub(crate) fn snippet(&self, shows_value: bool) -> String {
        let start = self.key.as_ref().map_or("-".to_owned(), |key| format!("{key}:"));
        let Some((value, is_quoted)) = &self.scalar else { return start };
        if shows_value && value.len() <= MAX_SNIPPET_BYTES && !value.contains('\n') {
            let quote = if *is_quoted { "\"" } else { "" };
            return format!("{start} {quote}{value}{quote}").trim_end().to_owned();
        }
        let is_flag = self.key.is_none() && value.starts_with('-');
        match leading_name(value) {
            name if is_flag && name == value => format!("- {name}"),
            name if is_flag => format!("- {name}..."),
            _ => format!("{start} ..."),
        }
    }

    /// Returns each field of this map whose value is lost, because a later field has the same key.
    ///
    /// Nothing is lost if the earlier value is empty, or equals the later value.
    pub(crate) fn repeated_keys(&self) -> Vec<(&Self, &Self)> {
        let mut seen = HashMap::new();
        let fields =
            self.children.iter().filter(|field| field.key.as_ref().is_some_and(|key| key != "<<"));
        let pairs = fields.filter_map(|field| Some((seen.insert(&field.key, field)?, field)));
        pairs.filter(|(old, new)| !old.is_empty() && !old.has_same_content(new)).collect()
    }

    /// Returns the last field with this key, because the last value of a repeated key applies.
    fn field(&self, key: &str) -> Option<&Self> {
        self.children.iter().rfind(|child| child.key.as_deref() == Some(key))
    }

    /// Returns the text of a scalar node, or the empty string for any other node.
    fn scalar_text(&self) -> &str {
        self.scalar.as_ref().map_or("", |(value, _)| value)
    }

    /// Whether the node has no children, and its value is empty or null.
    fn is_empty(&self) -> bool {
        self.children.is_empty() && ["", "~", "null"].contains(&self.scalar_text())
    }

    /// Whether two nodes have the same key, value and children. Lines and quotes may differ.
    fn has_same_content(&self, other: &Self) -> bool {
        (&self.key, self.scalar_text(), self.children.len())
            == (&other.key, other.scalar_text(), other.children.len())
            && self
                .children
                .iter()
                .zip(&other.children)
                .all(|(one, other)| one.has_same_content(other))
    }

    /// Joins the children of a map into fields. The parser emits each key and each value as a
    /// separate node.
    fn with_paired_fields(mut self) -> Self {
        let mut parts = std::mem::take(&mut self.children).into_iter();
        while let (Some(OutlineNode { scalar, line, .. }), Some(value)) =
            (parts.next(), parts.next())
        {
            self.children.push(OutlineNode { key: scalar.map(|(key, _)| key), line, ..value });
        }
        self
    }
}
