//! The lines and the repeated keys of a YAML document, which its parsed value does not have.

use std::borrow::Cow;
use std::collections::HashMap;

use serde_saphyr::granit_parser::{Event, Parser, ScalarStyle};

use crate::sidecars::go::leading_name;

const MAX_SNIPPET_BYTES: usize = 160;

/// A field of a map, or an entry of a list.
#[derive(Debug, Default)]
pub(crate) struct OutlineNode<'a> {
    pub(crate) key: Option<Cow<'a, str>>,
    pub(crate) line: usize,
    pub(crate) children: Vec<OutlineNode<'a>>,
    /// The value, and whether it has quotes.
    scalar: Option<(Cow<'a, str>, bool)>,
    is_map: bool,
}

/// Returns the documents that are maps. The text must have been parsed, which limits its depth.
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
    /// Follows keys and indexes as far as the text has them. An alias ends the path.
    pub(crate) fn descend(&self, path: &[String]) -> &Self {
        let child = path.first().and_then(|step| match self.is_map {
            true => self.field(step),
            false => self.children.get(step.parse::<usize>().ok()?),
        });
        child.map_or(self, |child| child.descend(&path[1..]))
    }

    /// Returns the field that stands for an object, or for an entry of a list.
    pub(crate) fn identifying_field(&self) -> &Self {
        let owner = self.field("metadata").unwrap_or(self);
        owner.field("name").filter(|_| self.key.is_none()).unwrap_or(self)
    }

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

    /// Returns each field whose value is lost, and the later field that replaces it.
    pub(crate) fn repeated_keys(&self) -> Vec<(&Self, &Self)> {
        let mut seen = HashMap::new();
        let fields =
            self.children.iter().filter(|field| field.key.as_ref().is_some_and(|key| key != "<<"));
        let pairs = fields.filter_map(|field| Some((seen.insert(&field.key, field)?, field)));
        pairs.filter(|(old, new)| !old.is_empty() && !old.has_same_content(new)).collect()
    }

    fn field(&self, key: &str) -> Option<&Self> {
        self.children.iter().rfind(|child| child.key.as_deref() == Some(key))
    }

    fn scalar_text(&self) -> &str {
        self.scalar.as_ref().map_or("", |(value, _)| value)
    }

    fn is_empty(&self) -> bool {
        self.children.is_empty() && ["", "~", "null"].contains(&self.scalar_text())
    }

    fn has_same_content(&self, other: &Self) -> bool {
        (&self.key, self.scalar_text(), self.children.len())
            == (&other.key, other.scalar_text(), other.children.len())
            && self
                .children
                .iter()
                .zip(&other.children)
                .all(|(one, other)| one.has_same_content(other))
    }

    /// The parser gives the keys and values of a map in turns.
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
