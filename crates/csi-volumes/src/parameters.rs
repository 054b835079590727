//! Parses the parameters of a StorageClass, VolumeSnapshotClass or VolumeAttributesClass into the
//! driver's own type.
//!
//! All parameters are strings. A serde deserializer converts them to the types of the driver's
//! fields.

use std::collections::HashMap;
use std::fmt::{self, Display};

use serde::de::{self, DeserializeOwned, Deserializer, IntoDeserializer, Visitor};
use serde::forward_to_deserialize_any;
use tonic::Status;

/// The prefix of the StorageClass parameter keys that Kubernetes reserves, such as the key for the
/// name of the PVC.
const RESERVED_PREFIX: &str = "csi.storage.k8s.io/";
/// The StorageClass parameter that names the filesystem type.
pub(crate) const FS_TYPE_KEY: &str = "csi.storage.k8s.io/fstype";

/// Parses the parameters of a StorageClass, VolumeSnapshotClass or VolumeAttributesClass into the
/// driver's type `T`. Fails with an INVALID_ARGUMENT error that names the wrong key.
///
/// `extra_keys` are keys that the service handles itself. The error for an unknown key lists them
/// as valid too.
pub(crate) fn parse<T: DeserializeOwned>(
    parameters: &HashMap<String, String>,
    extra_keys: &[&str],
) -> Result<T, Status> {
    let mut entries: Vec<_> =
        parameters.iter().map(|(key, text)| Parameter { key, text }).collect();
    // The entries are sorted, so that a class with several mistakes always gives the same error.
    entries.sort_unstable_by_key(|entry| entry.key);
    T::deserialize(ParametersDeserializer { entries, extra_keys })
        .map_err(|ParameterError(reason)| Status::invalid_argument(reason))
}

/// Returns the filesystem type in the parameters of a StorageClass, or an empty string.
///
/// The key can be `fstype` or `csi.storage.k8s.io/fstype`. external-provisioner passes only the
/// first key to CreateVolume, but passes the second key to GetCapacity.
pub(crate) fn fs_type(parameters: &HashMap<String, String>) -> &str {
    parameters.iter().find(|(key, _)| is_fs_type_key(key)).map_or("", |(_, name)| name)
}

/// Joins names for an error message, as in `a, b or c`. Returns `none` for an empty list.
pub(crate) fn join_with_or(names: &[impl AsRef<str>]) -> String {
    let names: Vec<_> = names.iter().map(AsRef::as_ref).collect();
    match names.split_last() {
        None => "none".to_owned(),
        Some((only, [])) => (*only).to_owned(),
        Some((last, others)) => format!("{} or {last}", others.join(", ")),
    }
}

fn is_fs_type_key(key: &str) -> bool {
    key.strip_prefix(RESERVED_PREFIX).unwrap_or(key).eq_ignore_ascii_case("fstype")
}

/// The message of an error in the parameters of a StorageClass, VolumeSnapshotClass or
/// VolumeAttributesClass.
#[derive(Debug)]
struct ParameterError(String);

impl de::Error for ParameterError {
    fn custom<T: Display>(reason: T) -> Self {
        Self(reason.to_string())
    }

    fn missing_field(key: &'static str) -> Self {
        Self(format!("parameter {key:?} is missing"))
    }

    fn unknown_variant(_: &str, expected: &'static [&'static str]) -> Self {
        Self(format!("expected {}", join_with_or(expected)))
    }
}

impl std::error::Error for ParameterError {}

impl Display for ParameterError {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(formatter)
    }
}

/// A serde deserializer for the whole parameter map of a StorageClass, VolumeSnapshotClass or
/// VolumeAttributesClass.
struct ParametersDeserializer<'a> {
    entries: Vec<Parameter<'a>>,
    /// The parameter keys that the Controller service handles instead of the driver. The error for
    /// an unknown key lists them among the valid keys.
    extra_keys: &'a [&'a str],
}

impl ParametersDeserializer<'_> {
    /// Keeps only the parameters whose key is in `fields`, the field names of the driver's struct.
    /// Fails for any other key, except `fstype` and the keys that Kubernetes reserves.
    fn retain_fields(&mut self, fields: &[&str]) -> Result<(), ParameterError> {
        let is_known = |key: &str| {
            fields.contains(&key) || key.starts_with(RESERVED_PREFIX) || is_fs_type_key(key)
        };
        if let Some(Parameter { key, .. }) = self.entries.iter().find(|entry| !is_known(entry.key))
        {
            let driver_keys = fields.iter().filter(|field| !field.starts_with(RESERVED_PREFIX));
            let expected = join_with_or(&Vec::from_iter(self.extra_keys.iter().chain(driver_keys)));
            return Err(ParameterError(format!("unknown parameter {key:?}; expected {expected}")));
        }
        self.entries.retain(|entry| fields.contains(&entry.key));
        Ok(())
    }
}

impl<'de> Deserializer<'de> for ParametersDeserializer<'_> {
    type Error = ParameterError;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, ParameterError> {
        visitor.visit_map(ParameterMapAccess { remaining: self.entries.into_iter(), current: None })
    }

    fn deserialize_struct<V: Visitor<'de>>(
        mut self,
        _: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, ParameterError> {
        self.retain_fields(fields)?;
        self.deserialize_any(visitor)
    }

    fn deserialize_unit<V: Visitor<'de>>(mut self, visitor: V) -> Result<V::Value, ParameterError> {
        self.retain_fields(&[])?;
        visitor.visit_unit()
    }

    fn deserialize_unit_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, ParameterError> {
        self.deserialize_unit(visitor)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, ParameterError> {
        visitor.visit_newtype_struct(self)
    }

    forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf option seq
        tuple tuple_struct map enum identifier ignored_any
    }
}

/// Passes the parameters to serde one at a time, and adds the key to each error about a value. This
/// includes the errors of the driver's own types.
struct ParameterMapAccess<'a> {
    remaining: std::vec::IntoIter<Parameter<'a>>,
    /// The parameter whose key serde has just read, and whose value serde reads next.
    current: Option<Parameter<'a>>,
}

impl<'de> de::MapAccess<'de> for ParameterMapAccess<'_> {
    type Error = ParameterError;

    fn next_key_seed<K: de::DeserializeSeed<'de>>(
        &mut self,
        seed: K,
    ) -> Result<Option<K::Value>, ParameterError> {
        self.current = self.remaining.next();
        let Some(entry) = self.current else { return Ok(None) };
        seed.deserialize(entry.key.into_deserializer()).map(Some)
    }

    fn next_value_seed<V: de::DeserializeSeed<'de>>(
        &mut self,
        seed: V,
    ) -> Result<V::Value, ParameterError> {
        let entry = self.current.ok_or_else(|| ParameterError("a value has no key".to_owned()))?;
        let Parameter { key, text } = entry;
        seed.deserialize(entry)
            .map_err(|error| ParameterError(format!("invalid {key} {text:?}: {error}")))
    }
}

/// The key and the string value of one StorageClass parameter. As a serde deserializer, it converts
/// the string to the type of the driver's field.
#[derive(Clone, Copy)]
struct Parameter<'a> {
    key: &'a str,
    text: &'a str,
}

/// Implements the deserializer methods that parse the text of a parameter as an integer.
macro_rules! deserialize_integers {
    ($($method:ident $visit:ident $type:ident;)*) => {$(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, ParameterError> {
            let expected = || format!("expected a whole number from {} to {}", $type::MIN, $type::MAX);
            visitor.$visit(self.text.trim().parse().map_err(|_| ParameterError(expected()))?)
        }
    )*};
}

impl<'de> Deserializer<'de> for Parameter<'_> {
    type Error = ParameterError;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, ParameterError> {
        visitor.visit_str(self.text)
    }

    fn deserialize_bool<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, ParameterError> {
        let value = self.text.trim().to_lowercase().parse();
        visitor.visit_bool(
            value.map_err(|_| ParameterError("expected \"true\" or \"false\"".to_owned()))?,
        )
    }

    deserialize_integers! {
        deserialize_i8 visit_i8 i8; deserialize_i16 visit_i16 i16; deserialize_i32 visit_i32 i32;
        deserialize_i64 visit_i64 i64; deserialize_u8 visit_u8 u8; deserialize_u16 visit_u16 u16;
        deserialize_u32 visit_u32 u32; deserialize_u64 visit_u64 u64;
    }

    fn deserialize_f32<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, ParameterError> {
        self.deserialize_f64(visitor)
    }

    fn deserialize_f64<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, ParameterError> {
        let number = self.text.trim().parse().ok().filter(|number: &f64| number.is_finite());
        visitor.visit_f64(number.ok_or_else(|| ParameterError("expected a number".to_owned()))?)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, ParameterError> {
        visitor.visit_some(self)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, ParameterError> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &'static str,
        _: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, ParameterError> {
        visitor.visit_enum(self.text.into_deserializer())
    }

    forward_to_deserialize_any! {
        i128 u128 char str string bytes byte_buf unit unit_struct seq tuple tuple_struct map struct
        identifier ignored_any
    }
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;
    use serde::Deserialize;

    use super::*;

    #[derive(Debug, Default, PartialEq, Deserialize)]
    #[serde(rename_all = "camelCase", deny_unknown_fields)]
    struct Disk {
        pool: String,
        #[serde(default)]
        thin: bool,
        #[serde(alias = "iops")]
        max_iops: Option<u16>,
        tier: Option<Tier>,
        server: Option<IpAddr>,
        #[serde(rename = "csi.storage.k8s.io/pvc/name")]
        pvc_name: Option<String>,
    }

    #[derive(Debug, PartialEq, Deserialize)]
    #[serde(rename_all = "lowercase")]
    enum Tier {
        Fast,
        Slow,
    }

    /// Parses `key=value` pairs that are separated by spaces as StorageClass parameters. On
    /// failure, returns the message of the gRPC error.
    fn read<T: DeserializeOwned>(text: &str) -> Result<T, String> {
        let entries = text.split_whitespace().filter_map(|entry| entry.split_once('='));
        let parameters = entries.map(|(key, value)| (key.into(), value.into())).collect();
        parse(&parameters, &[]).map_err(|error| error.message().to_owned())
    }

    #[test]
    fn storage_class_parameters_are_parsed_into_the_field_types_of_the_drivers_struct() {
        let disk = || Disk { pool: "1".into(), ..Disk::default() };
        for (text, expected) in [
            ("fsType=xfs csi.storage.k8s.io/pv/name=pv", disk()),
            ("thin=True iops=7", Disk { thin: true, max_iops: Some(7), ..disk() }),
            ("tier=slow", Disk { tier: Some(Tier::Slow), ..disk() }),
            ("csi.storage.k8s.io/pvc/name=data", Disk { pvc_name: Some("data".into()), ..disk() }),
        ] {
            assert_eq!(read(&format!("pool=1 {text}")), Ok(expected));
        }
        assert_eq!(read("csi.storage.k8s.io/pv/name=pv"), Ok(()));
        assert_eq!(read("any=1"), Ok(HashMap::from([("any".to_owned(), 1)])));
    }

    #[test]
    fn invalid_storage_class_parameters_are_rejected_with_a_message_that_names_the_key() {
        for (text, expected) in [
            ("", r#"parameter "pool" is missing"#),
            (
                "pol=a",
                r#"unknown parameter "pol"; expected pool, thin, iops, maxIops, tier or server"#,
            ),
            ("thin=yes", r#"invalid thin "yes": expected "true" or "false""#),
            ("maxIops=-1", r#"invalid maxIops "-1": expected a whole number from 0 to 65535"#),
            ("tier=Fast", r#"invalid tier "Fast": expected fast or slow"#),
            ("server=nas", r#"invalid server "nas": invalid IP address syntax"#),
        ] {
            assert_eq!(read::<Disk>(text).unwrap_err(), expected);
        }
        assert_eq!(read::<()>("a=b").unwrap_err(), r#"unknown parameter "a"; expected none"#);
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn a_random_storage_class_parameter_is_either_parsed_into_a_field_or_named_in_the_error(
            key in "thin|tier|server|maxIops|\\PC{0,8}",
            value in "true|fast|[0-9]{1,6}|\\PC{0,8}",
        ) {
            let parameters = [("pool".into(), "a".into()), (key.clone(), value.clone())].into();
            match parse::<Disk>(&parameters, &[]) {
                Ok(disk) => prop_assert_ne!(disk, Disk { pool: "a".into(), ..Disk::default() }),
                Err(error) => {
                    let names = [format!("{key:?};"), format!("{key} {value:?}")];
                    prop_assert!(names.iter().any(|name| error.message().contains(name)));
                }
            }
        }
    }
}
