//! Tells the scheduler how much space is left, with one CSIStorageCapacity for each StorageClass.

mod owner;

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use csi_identity::ControllerCapability;
use csi_proto::csi::v1::{GetCapacityRequest, GetCapacityResponse, Topology};
use k8s_openapi::api::storage::v1::{CSINode, CSIStorageCapacity, StorageClass};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, ObjectMeta, OwnerReference};
use kube::api::{DeleteParams, ListParams, PostParams};
use kube::core::PartialObjectMeta;
use kube::runtime::watcher::Event;
use kube::{Api, ResourceExt};
use tokio::time::{sleep, timeout};

use crate::api::error::Error;
use crate::api::quantity;
use crate::runtime::context::Context;
use crate::runtime::plugin::describe;
use crate::runtime::watch::{Watches, watch};
use crate::volumes::driver::Driver;
use crate::volumes::parameters::driver_parameters;
use crate::volumes::topology::Locations;

/// The disk may fill up without us.
const INTERVAL: Duration = Duration::from_secs(60);
/// Many volumes at once need no more than some updates a second.
const PAUSE: Duration = Duration::from_millis(200);
const PAUSE_AFTER_FAILURE: Duration = Duration::from_secs(2);

/// Keeps the objects right: after each change of a volume or a StorageClass, and once a minute.
///
/// They go with their owner. On a node that is the pod of the driver, and so they go with the node.
pub(crate) fn start(context: &Context, watches: &mut Watches, pod: Option<OwnerReference>) {
    let is_wanted = context.driver.node().is_some() || context.settings.enable_capacity;
    if !is_wanted || !context.driver.can(ControllerCapability::GetCapacity) {
        return;
    }
    let space_changed = Arc::clone(&context.space_changed);
    watches.classes.push(Box::new(move |_| space_changed.notify_one()));

    let objects = Api::default_namespaced(context.client.clone());
    // When the driver's pod is replaced, the objects of the old one go with it.
    let space_changed = Arc::clone(&context.space_changed);
    let listener = move |event: &Event<_>| {
        if let Event::Delete(_) = event {
            space_changed.notify_one();
        }
    };
    let metadata =
        Api::<PartialObjectMeta<CSIStorageCapacity>>::default_namespaced(context.client.clone());
    let labels = Some(context.driver.selector());
    watches.others.push(Box::pin(watch(metadata, labels, vec![Box::new(listener)])));
    let locations = Arc::new(Locations::default());
    if context.driver.node().is_none() {
        let (known, space_changed) = (Arc::clone(&locations), Arc::clone(&context.space_changed));
        let listener = move |event: &Event<_>| {
            if let Event::Apply(_) | Event::Delete(_) = event {
                known.forget();
                space_changed.notify_one();
            }
        };
        let nodes = Api::<PartialObjectMeta<CSINode>>::all(context.client.clone());
        watches.others.push(Box::pin(watch(nodes, None, vec![Box::new(listener)])));
    }
    let context = context.clone();
    watches.others.push(Box::pin(async move {
        let owner = owner::find(&context.client, pod, context.settings.capacity_owner).await;
        run(&context, &objects, owner.as_ref(), &locations).await
    }));
}

async fn run(
    context: &Context,
    objects: &Api<CSIStorageCapacity>,
    owner: Option<&OwnerReference>,
    locations: &Locations,
) -> Infallible {
    loop {
        match refresh(context, objects, owner, locations).await {
            Ok(()) => {
                sleep(PAUSE).await;
                _ = timeout(INTERVAL, context.space_changed.notified()).await;
            }
            // Somebody else has changed an object.
            Err(Error::Conflict | Error::Gone) => sleep(PAUSE).await,
            Err(error) => {
                tracing::warn!("cannot tell the scheduler about free space: {error}");
                sleep(PAUSE_AFTER_FAILURE).await;
            }
        }
    }
}

async fn refresh(
    context: &Context,
    objects: &Api<CSIStorageCapacity>,
    owner: Option<&OwnerReference>,
    locations: &Locations,
) -> Result<(), Error> {
    let Context { client, driver, .. } = context;
    let places = match driver.node() {
        None if driver.has_topology() => {
            let places = locations.places(client, &driver.name).await?;
            places.into_iter().map(Some).collect()
        }
        _ => vec![driver.topology().cloned()],
    };
    let classes = Api::<StorageClass>::all(client.clone()).list(&ListParams::default()).await?;
    let mut sizes = Vec::new();
    for class in classes.items.iter().filter(|class| needs_object(class, driver)) {
        for place in &places {
            let size = ask(context, class, place.as_ref()).await.inspect_err(|reason| {
                let class = class.name_any();
                tracing::warn!(class, "cannot find out the free space: {reason}");
            });
            sizes.push((class.name_any(), place.clone(), size.ok()));
        }
    }
    context.stats.capacities.set(i64::try_from(sizes.len()).unwrap_or_default());
    let existing = objects.list(&ListParams::default().labels(&driver.selector())).await?.items;
    let mut result = Ok(());
    for change in changes(driver, owner, sizes, existing) {
        // One class that cannot be written must not hide the others.
        if let Err(error) = apply(objects, change).await {
            result = Err(error.into());
        }
    }
    result
}

async fn apply(objects: &Api<CSIStorageCapacity>, change: Change) -> kube::Result<()> {
    match change {
        Change::Create(object) => objects.create(&PostParams::default(), &object).await.map(drop),
        Change::Replace(object) => {
            objects.replace(&object.name_any(), &PostParams::default(), &object).await.map(drop)
        }
        Change::Delete(name) => objects.delete(&name, &DeleteParams::default()).await.map(drop),
    }
}

/// The scheduler does not look if volumes are created at once.
fn needs_object(class: &StorageClass, driver: &Driver) -> bool {
    driver.owns_class(class) && class.volume_binding_mode.as_deref() == Some("WaitForFirstConsumer")
}

/// Asks the driver how much room it has in a place for volumes of a class.
pub(crate) async fn ask(
    context: &Context,
    class: &StorageClass,
    place: Option<&Topology>,
) -> Result<GetCapacityResponse, String> {
    let plugin = &context.plugin;
    let request = GetCapacityRequest {
        parameters: driver_parameters(class)?,
        accessible_topology: place.cloned(),
        ..GetCapacityRequest::default()
    };
    let answer = plugin.call(plugin.controller().get_capacity(request)).await;
    answer.map_err(|status| describe(&status))
}

#[derive(Debug, PartialEq)]
enum Change {
    Create(CSIStorageCapacity),
    Replace(CSIStorageCapacity),
    Delete(String),
}

/// What has to change so that there is one object with the right size for each StorageClass and place.
///
/// Objects for which the size is unknown stay as they are.
fn changes(
    driver: &Driver,
    owner: Option<&OwnerReference>,
    sizes: Vec<(String, Option<Topology>, Option<GetCapacityResponse>)>,
    mut existing: Vec<CSIStorageCapacity>,
) -> Vec<Change> {
    let mut changes = Vec::new();
    for (class, place, size) in sizes {
        let match_labels = place.map(|place| place.segments);
        let topology = LabelSelector { match_labels, match_expressions: None };
        let is_same = |object: &CSIStorageCapacity| {
            object.storage_class_name == class && object.node_topology.as_ref() == Some(&topology)
        };
        let found = existing.iter().position(is_same).map(|index| existing.swap_remove(index));
        let Some(size) = size else { continue };
        let new = CSIStorageCapacity {
            metadata: ObjectMeta {
                generate_name: Some("csisc-".to_owned()),
                labels: Some(driver.labels()),
                owner_references: owner.map(|owner| vec![owner.clone()]),
                ..ObjectMeta::default()
            },
            storage_class_name: class,
            node_topology: Some(topology),
            capacity: Some(quantity::from_bytes(size.available_capacity)),
            maximum_volume_size: size.maximum_volume_size.map(quantity::from_bytes),
        };
        let Some(old) = found else {
            changes.push(Change::Create(new));
            continue;
        };
        let owner_references =
            new.metadata.owner_references.or_else(|| old.metadata.owner_references.clone());
        let metadata = ObjectMeta { owner_references, ..old.metadata.clone() };
        let new = CSIStorageCapacity { metadata, ..new };
        if !is_equal(&old, &new) {
            changes.push(Change::Replace(new));
        }
    }
    changes.extend(existing.into_iter().map(|object| Change::Delete(object.name_any())));
    changes
}

/// Compares what can change. The API server may write the same size differently.
fn is_equal(a: &CSIStorageCapacity, b: &CSIStorageCapacity) -> bool {
    let sizes = |it: &CSIStorageCapacity| {
        [&it.capacity, &it.maximum_volume_size].map(|size| size.as_ref().map(quantity::to_bytes))
    };
    sizes(a) == sizes(b) && a.metadata.owner_references == b.metadata.owner_references
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json, to_value};

    use super::*;

    fn changes_of(size: Option<i64>, existing: &[Value]) -> Vec<Value> {
        let driver = Driver::example();
        let owner: OwnerReference = from_value(owner("new")).unwrap();
        let size = size.map(|size| GetCapacityResponse {
            available_capacity: size,
            maximum_volume_size: Some(size / 2),
            ..Default::default()
        });
        let existing = existing.iter().map(|it| from_value(it.clone()).unwrap()).collect();
        let sizes = vec![("loop".into(), driver.topology().cloned(), size)];
        let changes = changes(&driver, Some(&owner), sizes, existing);
        changes
            .into_iter()
            .map(|change| match change {
                Change::Create(object) => json!({"create": to_value(object).unwrap()}),
                Change::Replace(object) => json!({"replace": to_value(object).unwrap()}),
                Change::Delete(name) => json!({"delete": name}),
            })
            .collect()
    }

    fn owner(pod: &str) -> Value {
        json!({"apiVersion": "v1", "kind": "Pod", "name": pod, "uid": pod, "controller": true})
    }

    fn object(name: &str, pod: &str, size: &str, max_size: &str) -> Value {
        json!({
            "apiVersion": "storage.k8s.io/v1",
            "kind": "CSIStorageCapacity",
            "metadata": {
                "name": name,
                "labels": {
                    "csi.storage.k8s.io/drivername": "loop.csi.internal",
                    "csi.storage.k8s.io/managed-by": "external-provisioner-node-1",
                },
                "ownerReferences": [owner(pod)],
            },
            "storageClassName": "loop",
            "nodeTopology": {"matchLabels": {"node": "node-1"}},
            "capacity": size,
            "maximumVolumeSize": max_size,
        })
    }

    #[test]
    fn one_object_for_each_class() {
        let mut new = object("", "new", "2Gi", "1Gi");
        let metadata = new["metadata"].as_object_mut().unwrap();
        metadata.shift_remove("name");
        metadata.insert("generateName".into(), json!("csisc-"));
        assert_eq!(changes_of(Some(2 << 30), &[]), [json!({"create": new})]);

        let right = object("a", "new", "2Gi", "1Gi");
        assert_eq!(changes_of(Some(2 << 30), std::slice::from_ref(&right)), [json!(null); 0]);
        // The API server writes this size in its own way.
        let decimal = object("a", "new", "2G", "1G");
        assert_eq!(changes_of(Some(2_000_000_000), &[decimal]), [json!(null); 0]);

        for wrong in [
            object("a", "new", "3Gi", "1Gi"),
            object("a", "new", "2Gi", "3Gi"),
            object("a", "old", "2Gi", "1Gi"),
        ] {
            assert_eq!(changes_of(Some(2 << 30), &[wrong]), [json!({"replace": right})]);
        }

        let mut other_class = object("c", "new", "2Gi", "1Gi");
        other_class["storageClassName"] = json!("gone");
        let others = [right, object("b", "new", "2Gi", "1Gi"), other_class];
        let mut deleted = changes_of(Some(2 << 30), &others);
        deleted.sort_by_key(ToString::to_string);
        assert_eq!(deleted, [json!({"delete": "b"}), json!({"delete": "c"})]);
    }

    #[test]
    fn a_replica_without_an_owner_keeps_the_old_one() {
        let class = from_value(object("a", "old", "1Gi", "1Gi")).unwrap();
        let response = GetCapacityResponse { available_capacity: 2 << 30, ..Default::default() };
        let driver = Driver::example();
        let sizes = vec![("loop".to_owned(), driver.topology().cloned(), Some(response))];
        let changes = changes(&driver, None, sizes, vec![class]);
        let [Change::Replace(object)] = &*changes else { panic!("{changes:?}") };
        assert_eq!(object.metadata.owner_references.as_ref().unwrap()[0].name, "old");
    }

    #[test]
    fn an_unknown_size_changes_nothing() {
        assert_eq!(changes_of(None, &[object("a", "old", "2Gi", "1Gi")]), [json!(null); 0]);
        assert_eq!(changes_of(None, &[]), [json!(null); 0]);
    }
}
