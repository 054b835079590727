//! Creates and deletes volumes, and publishes the free capacity: the job of external-provisioner.

mod capacity;
mod claims;
mod classes;
mod deletion;
mod nodes;
mod request;
mod orphans;
mod placement;
mod protection;
mod shortage;
mod source;
mod unfinished;

use std::convert::Infallible;
use std::io;
use std::sync::Arc;

use kube::Client;
use tokio::time::Instant;

use self::classes::Classes;
use self::orphans::Orphans;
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
    orphans: Orphans,
    capacity_client: Client,
}

impl Provisioner {
    pub(crate) fn open(config: &Config, capacity_client: Client) -> io::Result<Self> {
        let dir = config.state_dir.as_ref().filter(|_| config.runs(Controller::Provisioner));
        let unfinished = Unfinished::open(dir.map(|dir| dir.join(PROVISIONER_STATE_DIR)))?;
        Ok(Self { unfinished, orphans: Orphans::default(), capacity_client })
    }

    pub(crate) fn on_lead(&self, has_other_led: bool) {
        let pending = self.orphans.end();
        // What this replica had begun, the other one may have finished long ago.
        if has_other_led {
            let deleted = self.unfinished.deleted_claims();
            self.unfinished.forget_except(&[pending, deleted].concat());
        }
    }

    /// No other replica has led until the time `led_until`.
    pub(crate) fn on_handover(&self, led_until: Instant) {
        self.orphans.begin(&self.unfinished, led_until);
    }

    /// Notices the PVCs that go after a handover.
    pub(crate) async fn follow_orphans(&self, client: &Client) -> Infallible {
        self.orphans.follow(client, |claim| self.unfinished.mark_deleted(claim)).await
    }

    pub(crate) fn may_have_orphans(&self) -> bool {
        let is_orphan = |claim| self.orphans.has(claim) || self.unfinished.is_deleted(claim);
        let claims = self.unfinished.claims();
        claims.iter().any(is_orphan)
    }

    /// Saves the volumes of those PVCs, so that the leader deletes them. This needs no Lease.
    pub(crate) fn finish_orphans(&self, context: &Context, watches: &mut Watches) {
        let protection = Protection::new(context, &self.unfinished, false);
        claims::finish_orphans(context, watches, &self.unfinished, protection, &self.orphans);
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
        self.unfinished.forget_except(&[]);
    }
}
