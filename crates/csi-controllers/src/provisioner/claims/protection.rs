//! Lets the sources of copies go when nothing needs them any more.
//!
//! Usually the end of a copy does that. It is missing if this process or external-provisioner was
//! stopped meanwhile.

use std::time::Duration;

use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use kube::api::ListParams;
use kube::{Api, ResourceExt};

use super::Claims;
use super::source::{DataSource, Kind, protect};
use crate::api::error::Error;
use crate::api::key::Key;
use crate::api::names::{BIND_COMPLETED, CLONE_FINALIZER, RESTORE_FINALIZER};
use crate::api::pages;
use crate::api::snapshots::{VolumeSnapshot, VolumeSnapshotContent};
use crate::runtime::queue::Attempts;
use crate::volumes::driver::Driver;
use crate::volumes::ownership::Owner;

/// How often to look for VolumeSnapshots, which are not watched.
pub(super) const INTERVAL: Duration = Duration::from_secs(5 * 60);
/// Until it is looked at again whether claims wait for a copy.
const PAUSE: Duration = Duration::from_secs(30);

/// Whether a claim of this driver is kept from being deleted.
pub(super) fn needs_release(claim: &PersistentVolumeClaim, driver: &Driver) -> bool {
    claim.metadata.deletion_timestamp.is_some()
        && claim.finalizers().iter().any(|it| it == CLONE_FINALIZER)
        && matches!(driver.owner_of_claim(claim), None | Some(Owner::Us | Owner::SomeNode))
}

impl Claims {
    /// Lets a claim go as soon as no other one waits for a copy of its volume.
    pub(super) async fn release_claim(
        &self,
        claim: &PersistentVolumeClaim,
        attempts: &mut Attempts,
    ) -> Result<(), Error> {
        let (key, uid) = (Key::of(claim), claim.metadata.uid.as_deref());
        if self.is_needed(Kind::Claim, &key).await? {
            attempts.pause_for(PAUSE);
            return Err(Error::Paused);
        }
        protect(&self.context.client, Kind::Claim, &key, uid, false).await
    }

    /// Lets the VolumeSnapshots of this driver go that nothing needs.
    pub(super) async fn release_snapshots(&self) -> Result<(), Error> {
        let client = &self.context.client;
        let mut kept = Vec::new();
        let snapshots = Api::<VolumeSnapshot>::all(client.clone());
        let find = pages::for_each(&snapshots, ListParams::default(), |snapshot| {
            if snapshot.metadata.deletion_timestamp.is_some()
                && snapshot.finalizers().iter().any(|it| it == RESTORE_FINALIZER)
            {
                kept.push(snapshot);
            }
        });
        find.await?;
        for snapshot in kept {
            let (key, uid) = (Key::of(&snapshot), snapshot.metadata.uid.as_deref());
            let status = snapshot.status.as_ref();
            let Some(content) =
                status.and_then(|it| it.bound_volume_snapshot_content_name.as_ref())
            else {
                continue;
            };
            let contents = Api::<VolumeSnapshotContent>::all(client.clone());
            let content = contents.get_opt(content).await?;
            if content.is_some_and(|it| {
                self.context.driver.owner_of_content(&it.spec.driver, &it) == Owner::Us
            }) && !self.is_needed(Kind::Snapshot, &key).await?
            {
                protect(client, Kind::Snapshot, &key, uid, false).await?;
            }
        }
        Ok(())
    }

    /// Whether a claim waits for a copy of this, or a copy is being made for one that is gone.
    async fn is_needed(&self, kind: Kind, source: &Key) -> Result<bool, Error> {
        let client = self.context.client.clone();
        let claims = Api::<PersistentVolumeClaim>::namespaced(client, &source.namespace);
        let wish = Ok(DataSource::Copy(kind, source.name.clone()));
        let mut is_needed = self.unfinished.is_copied(|_, it| it.is(kind, source));
        let look = pages::for_each(&claims, ListParams::default(), |claim| {
            let is_bound = claim.annotations().contains_key(BIND_COMPLETED);
            is_needed |=
                !is_bound && claim.spec.as_ref().is_some_and(|it| DataSource::of(it) == wish);
        });
        look.await?;
        Ok(is_needed)
    }
}
