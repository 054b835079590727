//! Creates and deletes volumes, and publishes the free capacity: the job of external-provisioner.

mod capacity;
mod claims;
mod classes;
mod deletion;
mod nodes;
mod order;
mod placement;
mod protection;
mod source;
mod unfinished;

use std::io;
use std::sync::Arc;

use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use kube::Client;
use parking_lot::Mutex;

use self::classes::Classes;
use self::protection::Protection;
use self::unfinished::Unfinished;
use crate::Controller;
use crate::api::error::Error;
use crate::api::key::Id;
use crate::config::Config;
use crate::runtime::context::Context;
use crate::runtime::watch::Watches;
use crate::volumes::topology::Locations;

/// In the directory of the provisioner. Nothing else may write there.
const UNFINISHED_VOLUMES: &str = "unfinished-volumes";

/// What the provisioner keeps while it does not run.
pub(crate) struct Provisioner {
    unfinished: Unfinished,
    /// Those whose claim was gone while this replica still led. No other replica will see them.
    orphans: Mutex<Vec<Id>>,
    capacity_client: Client,
}

impl Provisioner {
    pub(crate) fn open(config: &Config, capacity_client: Client) -> io::Result<Self> {
        let dir =
            config.options.state_dir.as_ref().filter(|_| config.runs(Controller::Provisioner));
        let unfinished = Unfinished::open(dir.map(|dir| dir.join(UNFINISHED_VOLUMES)))?;
        Ok(Self { unfinished, orphans: Mutex::default(), capacity_client })
    }

    /// What this replica had begun, another one may have finished long ago.
    pub(crate) fn forget_unfinished(&self) {
        self.unfinished.forget_except(&self.orphans.lock());
    }

    /// Must be called before the Lease is released.
    pub(crate) async fn find_orphans(&self, client: &Client) {
        let mut orphans = Vec::new();
        for id in self.unfinished.claims() {
            match id.read::<PersistentVolumeClaim>(client).await {
                Ok(claim) if claim.metadata.deletion_timestamp.is_none() => {}
                Ok(_) | Err(Error::Gone) => orphans.push(id),
                Err(_) if self.orphans.lock().contains(&id) => orphans.push(id),
                Err(error) => {
                    tracing::warn!(claim = %id.key, "its volume stays if it is gone: {error}");
                }
            }
        }
        *self.orphans.lock() = orphans;
    }

    pub(crate) fn has_orphans(&self) -> bool {
        self.orphans.lock().iter().any(|id| self.unfinished.has(id))
    }

    /// Saves their volumes, so that the leader deletes them. This needs no Lease.
    pub(crate) fn finish_orphans(&self, context: &Context, watches: &mut Watches) {
        let protection = Protection::new(context, &self.unfinished);
        claims::resume(context, watches, &self.unfinished, protection, &self.orphans.lock());
    }

    pub(crate) fn start(&self, context: &Context, watches: &mut Watches) {
        let (classes, locations) = (Classes::watch(context, watches), Arc::<Locations>::default());
        let protection = protection::start(context, watches, &self.unfinished);
        claims::start(context, watches, &self.unfinished, &classes, &locations, protection);
        placement::start(context, watches, &classes);
        deletion::start(context, watches);
        capacity::start(context, watches, self.capacity_client.clone(), classes, locations);
    }
}
