//! Identifies Kubernetes objects by namespace, name and UID.

use std::fmt;

use k8s_openapi::NamespaceResourceScope;
use k8s_openapi::api::core::v1::ObjectReference;
use kube::{Client, Resource, ResourceExt};
use serde::{Deserialize, Serialize};

use crate::api::error::ReconcileError;
use crate::api::objects::{Api, ApiObject};

/// The namespace and name of an object. The namespace is empty for a cluster-scoped object.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Deserialize, Serialize)]
pub(crate) struct ObjectKey {
    pub(crate) namespace: String,
    pub(crate) name: String,
}

impl ObjectKey {
    pub(crate) fn from_object(object: &impl Resource) -> Self {
        Self { namespace: object.namespace().unwrap_or_default(), name: object.name_any() }
    }
}

impl fmt::Display for ObjectKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !self.namespace.is_empty() {
            write!(f, "{}/", self.namespace)?;
        }
        f.write_str(&self.name)
    }
}

/// The namespace, name and UID of an object. The UID distinguishes the object from a later object
/// with the same name.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct ObjectId {
    pub(crate) key: ObjectKey,
    pub(crate) uid: Option<String>,
}

impl ObjectId {
    pub(crate) fn from_object(object: &impl Resource) -> Self {
        Self { key: ObjectKey::from_object(object), uid: object.uid() }
    }

    /// Returns the ID of a cluster-scoped object with this name, without a UID.
    pub(crate) fn from_name(name: &str) -> Self {
        Self { key: ObjectKey { namespace: String::new(), name: name.to_owned() }, uid: None }
    }

    /// Reads this namespaced object from the API server. Fails with `ObjectDeleted` if the object
    /// does not exist or has another UID.
    pub(crate) async fn read_object<K>(&self, client: &Client) -> Result<K, ReconcileError>
    where
        K: ApiObject<DynamicType = (), Scope = NamespaceResourceScope>,
    {
        let object =
            Api::<K>::namespaced(client.clone(), &self.key.namespace).get(&self.key.name).await?;
        if object.meta().uid == self.uid { Ok(object) } else { Err(ReconcileError::ObjectDeleted) }
    }

    /// Returns a reference to this object, for the `involvedObject` of an Event.
    pub(crate) fn object_reference<K: Resource>(&self, kind: &K::DynamicType) -> ObjectReference {
        ObjectReference {
            api_version: Some(K::api_version(kind).into()),
            kind: Some(K::kind(kind).into()),
            namespace: Some(self.key.namespace.clone()).filter(|namespace| !namespace.is_empty()),
            name: Some(self.key.name.clone()),
            uid: self.uid.clone(),
            ..ObjectReference::default()
        }
    }
}

impl From<&ObjectReference> for ObjectId {
    fn from(reference: &ObjectReference) -> Self {
        let namespace = reference.namespace.clone().unwrap_or_default();
        let name = reference.name.clone().unwrap_or_default();
        Self { key: ObjectKey { namespace, name }, uid: reference.uid.clone() }
    }
}
