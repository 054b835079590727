//! Builds the JSON value of a YAML document from the parser's events, as Kubernetes does.
//!
//! Maps and lists get no spare capacity, because the input can be the export of a whole cluster.

use std::collections::HashMap;

use serde_json::{Map, Value};
use serde_saphyr::granit_parser::{Event, StructureStyle};

use super::scalar;

/// The part of a document that the parser has read so far.
#[derive(Default)]
pub(super) struct ValueBuilder {
    /// The maps and lists that have started but not ended, outermost first, with their anchors.
    open: Vec<(Collection, Option<usize>)>,
    /// The number of entries in `open` that are written in brackets.
    open_brackets: usize,
    value_by_anchor: HashMap<usize, Value>,
    /// The value of the document, once it is complete.
    pub(super) root: Option<Value>,
}

enum Collection {
    List(Vec<Value>),
    /// The complete fields of a map, and the key whose value follows.
    Map(Vec<(Key, Value)>, Option<Key>),
}

enum Key {
    Name(String),
    /// The key `<<`, whose value has further fields of the map.
    Merge,
}

impl ValueBuilder {
    /// Adds the next event of the parser, after which the text continues with `rest`. An error says
    /// why Kubernetes would refuse the text, or read it differently.
    pub(super) fn push(&mut self, event: &Event<'_>, rest: &str) -> Result<(), &'static str> {
        self.check_syntax(event, rest)?;
        let mut anchor = event.anchor_id();
        let mut is_merge_key = false;
        let value = match event {
            Event::MappingStart { .. } => {
                self.open.push((Collection::Map(Vec::new(), None), anchor));
                return Ok(());
            }
            Event::SequenceStart { .. } => {
                self.open.push((Collection::List(Vec::new()), anchor));
                return Ok(());
            }
            Event::MappingEnd { .. } | Event::SequenceEnd { .. } => {
                let Some((collection, its_anchor)) = self.open.pop() else { return Ok(()) };
                anchor = its_anchor;
                collection.into_value()
            }
            Event::Alias { anchor_id, .. } => {
                let value = self.value_by_anchor.get(anchor_id);
                value.ok_or("an alias is inside its own anchor")?.clone()
            }
            Event::Scalar { value, style, tag, .. } => {
                is_merge_key = value == "<<"
                    && tag.as_ref().map_or(style.is_plain(), |tag| {
                        ["!", "!!merge"].contains(&&*tag.original())
                    });
                scalar::resolve(value, style.is_plain(), tag.as_deref())?
            }
            _ => return Ok(()),
        };
        if let Some(anchor) = anchor {
            self.value_by_anchor.insert(anchor, value.clone());
        }
        match self.open.last_mut() {
            None => self.root = Some(value),
            Some((Collection::List(entries), _)) => entries.push(value),
            Some((Collection::Map(fields, next_key), _)) => match next_key.take() {
                None if is_merge_key => *next_key = Some(Key::Merge),
                None => *next_key = Some(Key::Name(scalar::key_text(value)?)),
                Some(Key::Merge) => fields.push((Key::Merge, fields_to_merge(value)?)),
                Some(key) => fields.push((key, value)),
            },
        }
        Ok(())
    }

    /// Fails for syntax that our parser, which follows YAML 1.2, reads differently than Kubernetes.
    fn check_syntax(&mut self, event: &Event<'_>, rest: &str) -> Result<(), &'static str> {
        match event {
            Event::DocumentStart { .. } if self.root.is_some() => {
                return Err("Kubernetes ignores this document; start it with a line `---`, and \
                    end each line with LF or CRLF");
            }
            Event::MappingStart { style, .. } | Event::SequenceStart { style, .. } => {
                let is_in_brackets = *style == StructureStyle::Flow || self.open_brackets > 0;
                self.open_brackets += usize::from(is_in_brackets);
            }
            Event::MappingEnd { .. } | Event::SequenceEnd { .. } => {
                self.open_brackets = self.open_brackets.saturating_sub(1);
            }
            Event::Anchor { name, .. }
                if name.contains(|c: char| !c.is_ascii_alphanumeric() && !"-_".contains(c)) =>
            {
                return Err("expected only letters, digits, - and _ in the name of an anchor");
            }
            Event::Scalar { value, style, .. }
                if style.is_plain() && !style.is_omitted() && self.open_brackets > 0 =>
            {
                let after_colon = rest.trim_ascii_start().strip_prefix(':').unwrap_or_default();
                if value.starts_with(['?', ':']) || after_colon.starts_with([',', ']', '}']) {
                    return Err("parsers disagree about ? and : at the edge of a value in \
                        brackets; put the value in quotes");
                }
            }
            _ => {}
        }
        Ok(())
    }
}

impl Collection {
    fn into_value(self) -> Value {
        match self {
            Self::List(mut entries) => {
                entries.shrink_to_fit();
                entries.into()
            }
            Self::Map(fields, _) => build_map(fields).into(),
        }
    }
}

/// Builds a map in which the last value of a key applies, even if that value comes from `<<`.
fn build_map(fields: Vec<(Key, Value)>) -> Map<String, Value> {
    let mut map = Map::with_capacity(fields.len());
    if fields.iter().any(|(key, _)| matches!(key, Key::Merge)) {
        // The map's own keys are written first.
        for (key, _) in &fields {
            if let Key::Name(name) = key {
                map.insert(name.clone(), Value::Null);
            }
        }
    }
    for field in fields {
        match field {
            (Key::Name(name), value) => drop(map.insert(name, value)),
            (Key::Merge, Value::Object(merged)) => map.extend(merged),
            (Key::Merge, _) => {}
        }
    }
    map
}

/// Returns the value of `<<` as one map. In a list of maps, the first value of a key applies.
fn fields_to_merge(value: Value) -> Result<Value, &'static str> {
    let maps = if let Value::Array(maps) = value { maps } else { vec![value] };
    let mut merged = Map::new();
    for map in maps {
        let Value::Object(map) = map else {
            return Err("expected a map or a list of maps after <<, or that key in quotes");
        };
        for (key, value) in map {
            merged.entry(key).or_insert(value);
        }
    }
    Ok(merged.into())
}
