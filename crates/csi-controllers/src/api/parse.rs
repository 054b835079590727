//! Parses the responses of the API server.
//!
//! An object that cannot be parsed never affects other objects, and no error quotes a response,
//! which could contain secrets.

use std::borrow::Cow;

use csi_identity::printable_line;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ListMeta;
use kube::Resource;
use serde::Deserialize;
use serde::de::{DeserializeOwned, Error as _};
use serde_json::json;
use serde_json::value::RawValue;

use crate::api::managed_fields::WithoutManagedFields;

/// One page of the response to a list request.
pub(crate) struct ListPage<K> {
    pub(crate) metadata: ListMeta,
    pub(crate) items: Vec<K>,
    pub(crate) unparsable: Vec<UnparsableObject>,
}

/// An object that the API server has accepted, but that our types cannot represent. An example is
/// an object with a date at the end of the year 9999.
#[derive(Debug, thiserror::Error)]
#[error("cannot parse {} at or after its field {field:?}", printable_line(&self.full_name()))]
pub(crate) struct UnparsableObject {
    pub(crate) metadata: MinimalMetadata,
    /// The name of the last JSON field that was read before the parse error.
    field: String,
}

/// The metadata fields that can be parsed from every object.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct MinimalMetadata {
    namespace: Option<String>,
    name: String,
    uid: Option<String>,
    pub(crate) resource_version: Option<String>,
}

/// One line in the response to a watch request, which holds one event.
#[derive(Deserialize)]
pub(crate) struct WatchLine<'a, T> {
    /// The type of the event: `ADDED`, `MODIFIED`, `DELETED`, `BOOKMARK` or `ERROR`.
    #[serde(rename = "type", borrow)]
    pub(crate) event_type: Cow<'a, str>,
    pub(crate) object: T,
}

/// Parses the response to a request for one object.
pub(crate) fn parse_object<K: Resource + DeserializeOwned>(text: &str) -> kube::Result<K> {
    match parse_item::<K>(text) {
        Ok(object) if object.meta().name.is_some() => Ok(object),
        Err(unparsable) if !unparsable.metadata.name.is_empty() => Err(unparsable.into()),
        _ => Err(unexpected_response_error()),
    }
}

/// Parses the response to a list request. Objects that cannot be parsed are returned separately.
pub(crate) fn parse_list_page<K: DeserializeOwned>(text: &str) -> kube::Result<ListPage<K>> {
    #[derive(Deserialize)]
    struct RawList<'a> {
        metadata: ListMeta,
        #[serde(borrow, default)]
        items: Option<Vec<&'a RawValue>>,
    }
    let list: RawList<'_> = serde_json::from_str(text).map_err(|_| unexpected_response_error())?;
    let mut page = ListPage { metadata: list.metadata, items: Vec::new(), unparsable: Vec::new() };
    for text in list.items.unwrap_or_default() {
        match parse_item(text.get()) {
            Ok(object) => page.items.push(object),
            Err(unparsable) => page.unparsable.push(unparsable),
        }
    }
    Ok(page)
}

pub(crate) fn parse_watch_line<'a, T: Deserialize<'a>>(
    text: &'a str,
) -> kube::Result<WatchLine<'a, T>> {
    serde_json::from_str(text).map_err(|_| unexpected_response_error())
}

/// Parses one object from a list or a watch, without its `managedFields`.
pub(crate) fn parse_item<K: DeserializeOwned>(text: &str) -> Result<K, UnparsableObject> {
    match serde_json::from_str(text) {
        Ok(WithoutManagedFields(object)) => Ok(object),
        // serde's own message is dropped, because it can quote a value.
        Err(error) => Err(UnparsableObject {
            metadata: parse_minimal_metadata(text),
            field: field_before_error(text, &error),
        }),
    }
}

/// Parses only the name, namespace, UID and resourceVersion of an object. All fields are empty if
/// `text` is not an object.
pub(crate) fn parse_minimal_metadata(text: &str) -> MinimalMetadata {
    #[derive(Deserialize)]
    struct MetadataOnly {
        metadata: MinimalMetadata,
    }
    serde_json::from_str::<MetadataOnly>(text).map(|object| object.metadata).unwrap_or_default()
}

/// Returns the error for a response that is truncated or not in the API server's format, such as a
/// proxy's HTML page.
pub(crate) fn unexpected_response_error() -> kube::Error {
    kube::Error::Service("the response is incomplete, or comes from a proxy or gateway".into())
}

impl UnparsableObject {
    /// Returns a placeholder for the unparsable object, with only its namespace, name and UID.
    /// These fields are enough to tell a controller that the object was deleted.
    pub(crate) fn to_stub_object<K: DeserializeOwned>(&self) -> Option<K> {
        let MinimalMetadata { namespace, name, uid, .. } = &self.metadata;
        let metadata = json!({"namespace": namespace, "name": name, "uid": uid});
        parse_item(&json!({"metadata": metadata}).to_string()).ok()
    }

    /// Returns `namespace/name`, or only the name for a cluster-scoped object.
    fn full_name(&self) -> String {
        let MinimalMetadata { namespace, name, .. } = &self.metadata;
        match namespace {
            Some(namespace) => format!("{namespace}/{name}"),
            None => name.clone(),
        }
    }
}

impl From<UnparsableObject> for kube::Error {
    fn from(unparsable: UnparsableObject) -> Self {
        Self::SerdeError(serde_json::Error::custom(unparsable))
    }
}

/// Returns the name of the last JSON field before a parse error, for an error message.
///
/// A name that is long or not alphanumeric could be a user's secret data. In that case, the fixed
/// text `metadata` is returned.
fn field_before_error(text: &str, error: &serde_json::Error) -> String {
    let earlier_lines = text.split_inclusive('\n').take(error.line().saturating_sub(1));
    let position = earlier_lines.map(str::len).sum::<usize>() + error.column();
    let text_before_error = &text[..text.floor_char_boundary(position)];
    let field = text_before_error
        .rsplit_once("\":")
        .and_then(|(up_to_key, _)| up_to_key.rsplit('"').next());
    let is_api_field = |field: &&str| field.len() < 64 && field.chars().all(char::is_alphanumeric);
    field.filter(is_api_field).unwrap_or("metadata").to_owned()
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::PersistentVolumeClaim as Pvc;
    use proptest::prelude::*;

    use super::*;

    const UNPARSABLE_TIME: &str = "9999-12-31T23:59:59Z";

    #[test]
    fn parsing_a_list_with_one_unparsable_object_still_returns_the_other_objects() {
        let deep = format!("{}{{}}{}", r#"{"f:a":"#.repeat(500), "}".repeat(500));
        let fields = format!(r#"[{{"time": "{UNPARSABLE_TIME}", "fieldsV1": {deep}}}]"#);
        let good = format!(r#"{{"metadata": {{"name": "good", "managedFields": {fields}}}}}"#);
        let bad = json!({
            "metadata": {"namespace": "team", "name": "bad", "annotations": {"a": "secret"}},
            "status": {"conditions": [{"lastProbeTime": UNPARSABLE_TIME}]},
        });
        let page: ListPage<Pvc> =
            parse_list_page(&format!(r#"{{"metadata": {{}}, "items": [{bad}, {good}]}}"#)).unwrap();
        assert_eq!(page.items[0].metadata.name.as_deref(), Some("good"));
        let expected = r#"cannot parse team/bad at or after its field "lastProbeTime""#;
        assert_eq!(page.unparsable[0].to_string(), expected);
        let stub = page.unparsable[0].to_stub_object::<Pvc>().unwrap();
        assert_eq!(stub.metadata.name.as_deref(), Some("bad"));
    }

    #[test]
    fn parsing_an_html_page_or_unrelated_json_as_a_kubernetes_object_or_list_returns_an_error() {
        for text in ["", "{}", "[]", "<html>secret</html>", r#"{"status": "secret"}"#] {
            for error in [parse_object::<Pvc>(text).err(), parse_list_page::<Pvc>(text).err()] {
                assert_eq!(
                    error.unwrap().to_string(),
                    unexpected_response_error().to_string(),
                    "{text}"
                );
            }
        }
    }

    proptest! {
        #[test]
        fn the_error_for_an_unparsable_kubernetes_object_never_quotes_the_invalid_value(value in "(?s).{0,30}", is_pretty: bool) {
            let bad = json!({"metadata": {"name": "a"}, "spec": {"accessModes": value + "secret"}});
            let text = if is_pretty { format!("{bad:#}") } else { bad.to_string() };
            prop_assert!(!parse_object::<Pvc>(&text).unwrap_err().to_string().contains("secret"));
        }
    }
}
