//! Creates and deletes volumes, and publishes the free capacity: the job of external-provisioner.

mod capacity;
mod claims;
mod classes;
mod deletion;
mod nodes;
mod placement;
mod protection;
mod references;
mod request;
mod shortage;
mod source;
mod unfinished;

use std::io;
use std::sync::Arc;

use kube::Client;

use self::classes::Classes;
use self::protection::Protection;
use self::unfinished::Unfinished;
use crate::Controller;
use crate::config::Config;
use crate::runtime::context::Context;
use crate::runtime::watch::Watches;
use crate::volumes::topology::Locations;

/// The provisioner's private directory inside `--state-dir`. Nothing else may write there.
#[doc(hidden)]
pub const PROVISIONER_STATE_DIR: &str = "unfinished-volumes";

/// What the provisioner keeps while it does not run.
pub(crate) struct Provisioner {
    unfinished: Unfinished,
    capacity_client: Client,
}

impl Provisioner {
    pub(crate) fn open(config: &Config, capacity_client: Client) -> io::Result<Self> {
        let dir = config.state_dir.as_ref().filter(|_| config.runs(Controller::Provisioner));
        let unfinished = Unfinished::open(dir.map(|dir| dir.join(PROVISIONER_STATE_DIR)))?;
        Ok(Self { unfinished, capacity_client })
    }

    /// Another replica may work on the pending PVCs from now on.
    pub(crate) fn on_handover(&self) {
        self.unfinished.stop_watching();
    }

    /// Whether a PVC was deleted while its CreateVolume was unfinished. No other replica knows that PVC.
    pub(crate) fn has_orphans(&self) -> bool {
        !self.unfinished.deleted_claims().is_empty()
    }

    /// Creates PVs for such volumes, so that the leader deletes them. This needs no Lease.
    pub(crate) fn finish_orphans(&self, context: &Context, watches: &mut Watches) {
        let protection = Protection::new(context, &self.unfinished, false);
        claims::finish_orphans(context, watches, &self.unfinished, protection);
    }

    pub(crate) fn start(&self, context: &Context, watches: &mut Watches) {
        let (classes, locations) = (Classes::watch(context, watches), Arc::<Locations>::default());
        let protection = protection::start(context, watches, &self.unfinished);
        claims::start(context, watches, &self.unfinished, &classes, &locations, protection);
        placement::start(context, watches, &classes);
        shortage::start(context, watches, &classes);
        deletion::start(context, watches);
        capacity::start(context, watches, self.capacity_client.clone(), classes, locations);
    }
}

impl Drop for Provisioner {
    fn drop(&mut self) {
        self.unfinished.on_exit();
    }
}
