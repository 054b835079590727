//! Deserializes Kubernetes objects without their `managedFields`.
//!
//! No controller needs these fields, each of their keys costs several allocations, and any user can
//! write values there that cannot be parsed.

use std::borrow::Cow;
use std::fmt;

use serde::de::{DeserializeSeed, IgnoredAny, IntoDeserializer, MapAccess, Visitor};
use serde::{Deserialize, Deserializer, forward_to_deserialize_any};

/// A Kubernetes object that is deserialized without `metadata.managedFields`.
pub(crate) struct WithoutManagedFields<K>(pub(crate) K);

impl<'de, K: Deserialize<'de>> Deserialize<'de> for WithoutManagedFields<K> {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        K::deserialize(ManagedFieldsFilter(input)).map(Self)
    }
}

/// A wrapper for a serde deserializer, visitor or seed that skips `managedFields` while a
/// Kubernetes object is parsed. [`FilteredMapAccess`] does the skipping.
struct ManagedFieldsFilter<T>(T);

impl<'de, D: Deserializer<'de>> Deserializer<'de> for ManagedFieldsFilter<D> {
    type Error = D::Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, D::Error> {
        self.0.deserialize_map(ManagedFieldsFilter(visitor))
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, D::Error> {
        visitor.visit_some(self)
    }

    forward_to_deserialize_any! {
        bool i8 i16 i32 i64 u8 u16 u32 u64 f32 f64 char str string bytes byte_buf unit unit_struct
        newtype_struct seq tuple tuple_struct map struct enum identifier ignored_any
    }
}

impl<'de, V: Visitor<'de>> Visitor<'de> for ManagedFieldsFilter<V> {
    type Value = V::Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.expecting(f)
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<V::Value, A::Error> {
        self.0.visit_map(FilteredMapAccess { map, is_metadata: false })
    }
}

impl<'de, S: DeserializeSeed<'de>> DeserializeSeed<'de> for ManagedFieldsFilter<S> {
    type Value = S::Value;

    fn deserialize<D: Deserializer<'de>>(self, input: D) -> Result<S::Value, D::Error> {
        self.0.deserialize(ManagedFieldsFilter(input))
    }
}

/// A map key that borrows from the input where possible. A plain `Cow` would always allocate.
#[derive(Deserialize)]
#[serde(transparent)]
struct FieldName<'a>(#[serde(borrow)] Cow<'a, str>);

/// Reads the entries of a map, and skips the entry `managedFields`.
struct FilteredMapAccess<A> {
    map: A,
    /// Whether the key that was just read is `metadata`. If so, `managedFields` has to be skipped
    /// inside the next value.
    is_metadata: bool,
}

impl<'de, A: MapAccess<'de>> MapAccess<'de> for FilteredMapAccess<A> {
    type Error = A::Error;

    fn next_key_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, A::Error> {
        while let Some(FieldName(key)) = self.map.next_key()? {
            if key != "managedFields" {
                self.is_metadata = key == "metadata";
                return seed.deserialize(key.into_deserializer()).map(Some);
            }
            self.map.next_value::<IgnoredAny>()?;
        }
        Ok(None)
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, A::Error> {
        if self.is_metadata {
            self.map.next_value_seed(ManagedFieldsFilter(seed))
        } else {
            self.map.next_value_seed(seed)
        }
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::storage::v1::StorageClass;
    use serde_json::{from_str, json};

    use super::*;

    #[test]
    fn removing_managed_fields_from_metadata_keeps_a_label_or_parameter_whose_key_is_managed_fields()
     {
        let same_names = json!({"managedFields": "a", "metadata": "b"});
        let metadata = json!({"name": "disk", "managedFields": [{}], "labels": same_names});
        let text = json!({"metadata": metadata, "parameters": same_names}).to_string();
        let mut expected: StorageClass = from_str(&text).unwrap();
        expected.metadata.managed_fields.take().unwrap();
        assert_eq!(from_str::<WithoutManagedFields<StorageClass>>(&text).unwrap().0, expected);
    }
}
