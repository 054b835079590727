//! Holds JSON values in little memory, because the input can be the export of a whole cluster.

use std::fmt;

use serde::de::{Deserialize, Deserializer, Error, MapAccess, SeqAccess, Visitor};
use serde_json::Value;

/// A JSON value that is deserialized without spare capacity in its maps and lists.
///
/// `Value` itself reserves room for several entries, and most maps and lists of Kubernetes objects
/// have only one or two.
pub(super) struct CompactValue(pub(super) Value);

/// A JSON value that is put aside as text, which takes a tenth of the memory.
pub(crate) struct PackedValue(Box<str>);

struct CompactVisitor;

impl PackedValue {
    pub(crate) fn new(value: &Value) -> Self {
        Self(value.to_string().into())
    }

    pub(crate) fn unpack(&self) -> Value {
        let value: CompactValue = serde_json::from_str(&self.0)
            .expect("serde_json wrote the text, and allows twice the nesting of our input");
        value.0
    }
}

impl<'de> Deserialize<'de> for CompactValue {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(CompactVisitor).map(Self)
    }
}

impl<'de> Visitor<'de> for CompactVisitor {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON value")
    }

    fn visit_unit<E: Error>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_bool<E: Error>(self, value: bool) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_i64<E: Error>(self, value: i64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_u64<E: Error>(self, value: u64) -> Result<Value, E> {
        Ok(value.into())
    }

    // Kubernetes reads an integer of more than 64 bits as a float.
    fn visit_i128<E: Error>(self, value: i128) -> Result<Value, E> {
        self.visit_f64(value as f64)
    }

    fn visit_u128<E: Error>(self, value: u128) -> Result<Value, E> {
        self.visit_f64(value as f64)
    }

    fn visit_f64<E: Error>(self, value: f64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_str<E: Error>(self, value: &str) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Value, A::Error> {
        let mut entries = Vec::new();
        while let Some(CompactValue(entry)) = list.next_element()? {
            entries.push(entry);
        }
        entries.shrink_to_fit();
        Ok(Value::Array(entries))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Value, A::Error> {
        let mut fields: Vec<(String, Value)> = Vec::new();
        while let Some((key, CompactValue(value))) = map.next_entry()? {
            fields.push((key, value));
        }
        Ok(Value::Object(fields.into_iter().collect()))
    }
}
