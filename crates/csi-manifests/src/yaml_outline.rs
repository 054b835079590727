//! Parses a YAML document into a tree that keeps line numbers and repeated keys.
//!
//! The `serde_json::Value` of a document has lost both, but messages for the user need them.

use std::borrow::Cow;
use std::collections::HashMap;

use serde_saphyr::granit_parser::{Event, Parser, ScalarStyle};

use crate::sidecars::go::leading_flag_name;

/// The maximum length in bytes of a YAML value that is quoted in a message for the user.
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
    scalar: Option<YamlScalar<'a>>,
    is_map: bool,
}

/// A YAML value that is neither a map nor a list, such as a string or a number.
#[derive(Debug)]
struct YamlScalar<'a> {
    text: Cow<'a, str>,
    /// Whether the value is written in quotes or as a block, and not as plain text.
    is_quoted: bool,
}

/// Two fields of one YAML map that have the same key. The later value replaces the earlier value.
pub(crate) struct RepeatedKey<'a> {
    pub(crate) earlier: &'a OutlineNode<'a>,
    pub(crate) later: &'a OutlineNode<'a>,
}

/// Parses YAML text, and returns the root node of each document that is a map.
///
/// Call `objects::parse_documents` on the text first. That function rejects too deeply nested YAML,
/// whereas this function has no depth limit.
pub(crate) fn parse_outline(text: &str) -> Vec<OutlineNode<'_>> {
    // The stack holds the maps and lists that have started but not ended. Its first node collects
    // the documents.
    let mut stack = vec![OutlineNode::default()];
    for (event, span) in Parser::new_from_str(text).map_while(Result::ok) {
        let new_node = OutlineNode { line: span.start.line(), ..OutlineNode::default() };
        let finished_node = match event {
            Event::MappingStart { .. } => {
                stack.push(OutlineNode { is_map: true, ..new_node });
                continue;
            }
            Event::SequenceStart { .. } => {
                stack.push(new_node);
                continue;
            }
            Event::MappingEnd { .. } => stack.pop().unwrap_or_default().with_paired_fields(),
            Event::SequenceEnd { .. } => stack.pop().unwrap_or_default(),
            Event::Scalar { value, style, .. } => {
                let is_quoted = !matches!(style, ScalarStyle::Plain { .. });
                OutlineNode { scalar: Some(YamlScalar { text: value, is_quoted }), ..new_node }
            }
            Event::Alias { .. } => new_node,
            _ => continue,
        };
        if let Some(parent) = stack.last_mut() {
            parent.children.push(finished_node);
        }
    }
    let documents = stack.into_iter().next().unwrap_or_default().children;
    documents.into_iter().filter(|root| root.is_map).collect()
}

impl OutlineNode<'_> {
    /// Returns the node at a path of keys and list indexes below this node.
    ///
    /// If the text has only the start of the path, for example because of a YAML alias, the result
    /// is the last node on the path that exists.
    pub(crate) fn descend(&self, path: &[String]) -> &Self {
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
    pub(crate) fn identifying_field(&self) -> &Self {
        if self.key.is_some() {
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
    pub(crate) fn snippet(&self, shows_value: bool) -> String {
        let prefix = match &self.key {
            Some(key) => format!("{key}:"),
            None => "-".to_owned(),
        };
        let Some(YamlScalar { text, is_quoted }) = &self.scalar else { return prefix };
        if shows_value && text.len() <= MAX_SNIPPET_BYTES && !text.contains('\n') {
            let quote = if *is_quoted { "\"" } else { "" };
            return format!("{prefix} {quote}{text}{quote}").trim_end().to_owned();
        }
        let is_flag = self.key.is_none() && text.starts_with('-');
        if !is_flag {
            return format!("{prefix} ...");
        }
        let flag_name = leading_flag_name(text);
        if flag_name == text { format!("- {flag_name}") } else { format!("- {flag_name}...") }
    }

    /// Returns each field of this map whose value is lost, because a later field has the same key.
    ///
    /// Nothing is lost if the earlier value is empty, or equals the later value.
    pub(crate) fn repeated_keys(&self) -> Vec<RepeatedKey<'_>> {
        let mut last_field_by_key = HashMap::new();
        let mut repeated_keys = Vec::new();
        for later in &self.children {
            let Some(key) = &later.key else { continue };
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

    /// Returns the field of a map whose key is `step`, or the list entry whose index is `step`.
    fn child(&self, step: &str) -> Option<&Self> {
        if self.is_map {
            return self.field(step);
        }
        let index: usize = step.parse().ok()?;
        self.children.get(index)
    }

    /// Returns the last field with this key, because the last value of a repeated key applies.
    fn field(&self, key: &str) -> Option<&Self> {
        self.children.iter().rfind(|child| child.key.as_deref() == Some(key))
    }

    /// Returns the text of a scalar node, or the empty string for any other node.
    fn scalar_text(&self) -> &str {
        self.scalar.as_ref().map_or("", |scalar| &scalar.text)
    }

    /// Whether the node has no children, and its value is empty or null.
    fn is_empty(&self) -> bool {
        self.children.is_empty() && ["", "~", "null"].contains(&self.scalar_text())
    }

    /// Whether two nodes have the same key, value and children. Lines and quotes may differ.
    fn has_same_content(&self, other: &Self) -> bool {
        let mut child_pairs = self.children.iter().zip(&other.children);
        self.key == other.key
            && self.scalar_text() == other.scalar_text()
            && self.children.len() == other.children.len()
            && child_pairs.all(|(child, other_child)| child.has_same_content(other_child))
    }

    /// Returns this YAML map with each key node and the following value node joined into one child.
    /// The YAML parser emits keys and values as separate nodes.
    fn with_paired_fields(mut self) -> Self {
        let mut nodes = std::mem::take(&mut self.children).into_iter();
        while let Some(key_node) = nodes.next() {
            let Some(value_node) = nodes.next() else { break };
            let key = key_node.scalar.map(|scalar| scalar.text);
            self.children.push(OutlineNode { key, line: key_node.line, ..value_node });
        }
        self
    }
}
