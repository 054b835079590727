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

use self::classes::Classes;
use self::unfinished::Unfinished;
use crate::Controller;
use crate::config::Config;
use crate::runtime::context::Context;
use crate::runtime::watch::Watches;
use crate::volumes::topology::Locations;

/// In the directory of the provisioner. Nothing else may write there.
const UNFINISHED_VOLUMES: &str = "unfinished-volumes";

/// What the provisioner keeps while it does not run.
pub(crate) struct Provisioner {
    unfinished: Unfinished,
    capacity_client: Client,
}

impl Provisioner {
    pub(crate) fn open(config: &Config, capacity_client: Client) -> io::Result<Self> {
        let dir =
            config.options.state_dir.as_ref().filter(|_| config.runs(Controller::Provisioner));
        let unfinished = Unfinished::open(dir.map(|dir| dir.join(UNFINISHED_VOLUMES)))?;
        Ok(Self { unfinished, capacity_client })
    }

    /// What this replica had begun, another one may have finished long ago.
    pub(crate) fn forget_unfinished(&self) {
        self.unfinished.forget_all();
    }

    /// Whether a volume may exist that no other replica would find, because its claim is gone.
    pub(crate) async fn has_orphans(&self, client: &Client) -> bool {
        for id in self.unfinished.claims() {
            let claim = id.read::<PersistentVolumeClaim>(client).await;
            if !claim.is_ok_and(|claim| claim.metadata.deletion_timestamp.is_none()) {
                return true;
            }
        }
        false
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
