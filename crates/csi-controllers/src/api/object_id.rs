//! Names objects.

use std::fmt;

use k8s_openapi::NamespaceResourceScope;
use k8s_openapi::api::core::v1::ObjectReference;
use kube::{Client, Resource, ResourceExt};
use serde::{Deserialize, Serialize};

use crate::api::error::ReconcileError;
use crate::api::objects::{Api, ApiObject};

/// Where an object is. Objects that belong to no namespace have an empty one.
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

/// An object, as opposed to a later one with the same name.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct ObjectId {
    pub(crate) key: ObjectKey,
    pub(crate) uid: Option<String>,
}

impl ObjectId {
    pub(crate) fn from_object(object: &impl Resource) -> Self {
        Self { key: ObjectKey::from_object(object), uid: object.uid() }
    }

    /// Any object with this name and no namespace.
    pub(crate) fn from_name(name: &str) -> Self {
        Self { key: ObjectKey { namespace: String::new(), name: name.to_owned() }, uid: None }
    }

    /// Reads the object, which has a namespace. It is gone too if another one has its name now.
    pub(crate) async fn read_object<K>(&self, client: &Client) -> Result<K, ReconcileError>
    where
        K: ApiObject<DynamicType = (), Scope = NamespaceResourceScope>,
    {
        let object =
            Api::<K>::namespaced(client.clone(), &self.key.namespace).get(&self.key.name).await?;
        if object.meta().uid == self.uid { Ok(object) } else { Err(ReconcileError::ObjectDeleted) }
    }

    /// What an event about the object refers to.
    pub(crate) fn object_reference<K: Resource>(&self, kind: &K::DynamicType) -> ObjectReference {
        ObjectReference {
            api_version: Some(K::api_version(kind).into()),
            kind: Some(K::kind(kind).into()),
            namespace: Some(self.key.namespace.clone()).filter(|it| !it.is_empty()),
            name: Some(self.key.name.clone()),
            uid: self.uid.clone(),
            ..ObjectReference::default()
        }
    }
}

impl From<&ObjectReference> for ObjectId {
    fn from(reference: &ObjectReference) -> Self {
        let [namespace, name] =
            [&reference.namespace, &reference.name].map(|it| it.clone().unwrap_or_default());
        Self { key: ObjectKey { namespace, name }, uid: reference.uid.clone() }
    }
}
