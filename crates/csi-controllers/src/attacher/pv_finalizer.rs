//! Removes the finalizer from a deleted PersistentVolume when its last VolumeAttachment has gone.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::PersistentVolume;
use kube::ResourceExt;
use kube::api::ObjectMeta;
use kube::runtime::watcher::Event;

use super::finalizer;
use crate::api::error::Error;
use crate::api::metadata::merge_finalizer;
use crate::api::object_id::Id;
use crate::api::objects::Api;
use crate::runtime::context::Context;
use crate::runtime::queue::{Attempts, Queue, Worker};
use crate::runtime::shared_watches::Watches;
use crate::volumes::attached_pvs::AttachedVolumes;
use crate::volumes::driver_info::Driver;

/// Usually a change comes first.
const POLL_INTERVAL: Duration = Duration::from_secs(5 * 60);

pub(super) fn start(context: &Context, watches: &mut Watches) {
    let worker = Release { context: context.clone(), attached: watches.attached() };
    let queue = Queue::start(context, watches, Arc::new(worker));
    queue.wake_detached_volumes(watches);
    let driver = Arc::clone(&context.driver);
    watches.volumes.push(Box::new(move |event| match event {
        Event::Apply(volume) | Event::InitApply(volume) => {
            queue.see(volume, is_held(volume, &driver));
        }
        Event::Delete(volume) => queue.set(Id::of(volume), false),
        Event::Init | Event::InitDone => {}
    }));
}

struct Release {
    context: Context,
    attached: AttachedVolumes,
}

fn is_held(volume: &PersistentVolume, driver: &Driver) -> bool {
    volume.metadata.deletion_timestamp.is_some() && volume.finalizers().contains(&finalizer(driver))
}

impl Worker for Release {
    const NAME: &str = "detached_volumes";

    async fn work(&self, id: &Id, attempts: &mut Attempts) -> Result<(), Error> {
        let Context { client, driver, events, .. } = &self.context;
        if self.attached.has(client, &id.key.name).await? {
            events.normal(
                id.reference::<PersistentVolume>(&()),
                "VolumeDelete",
                "Waiting until the volume is detached",
            );
            return Err(attempts.wait(POLL_INTERVAL));
        }
        // A deletion cannot be taken back, so the PV need not be read. The UID protects a new PV.
        let metadata = ObjectMeta {
            name: Some(id.key.name.clone()),
            uid: id.uid.clone(),
            finalizers: Some(vec![finalizer(driver)]),
            ..ObjectMeta::default()
        };
        let volume = PersistentVolume { metadata, ..PersistentVolume::default() };
        let Err(error) = merge_finalizer(client, &volume, &finalizer(driver), false).await else {
            return Ok(());
        };
        let current = Api::<PersistentVolume>::all(client.clone()).get(&id.key.name).await?;
        if current.metadata.uid == id.uid { Err(error) } else { Ok(()) }
    }

    async fn report(&self, id: &Id, _: &'static str, error: &Error) {
        self.context.events.warning(
            id.reference::<PersistentVolume>(&()),
            "VolumeFailedDelete",
            error,
        );
    }
}
