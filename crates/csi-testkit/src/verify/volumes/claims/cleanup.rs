//! Ends all that a rule has made, as callers would, and by force where that fails.

use std::mem::take;

use super::{Claim, Cluster};
use crate::verify::volumes::outcome::{Step, Stop, ensure};

impl Cluster {
    /// Returns the first step that has failed. It goes on also if the user has stopped the run.
    pub(in super::super) fn clean_up(&self) -> Step {
        let objects = take(&mut *self.objects.lock()).into_iter();
        // A copy comes after its source, and has to go before it.
        let claims: Vec<_> = objects.rev().map(|object| Claim { cluster: self, object }).collect();
        self.driver.cleaning(|| {
            let mut result = self.expect_running();
            result = result.and(self.driver.start());
            for claim in &claims {
                result = result.and(claim.unmount());
            }
            result = result.and(self.expect_no_mounts());
            if result.is_err() {
                self.machine.unmount_all();
                for claim in claims.iter().filter(|claim| claim.unmount().is_err()) {
                    let name = &claim.object.name;
                    self.left.lock().extend(
                        claim.object.spec.is_inline.then(|| format!("inline volume {name}")),
                    );
                }
                self.machine.detach_devices();
            }
            let (foreign, claims): (Vec<_>, Vec<_>) =
                claims.into_iter().partition(|claim| claim.object.state.lock().is_foreign);
            self.left.lock().extend(foreign.iter().flat_map(Claim::describe));
            let mut deleted: Vec<_> = claims.iter().map(Claim::remove).collect();
            let devices = self.machine.detach_devices();
            // A device may have been in the way, or a copy that the plugin deletes last.
            for (claim, deleted) in claims.iter().zip(&mut deleted).filter(|(_, it)| it.is_err()) {
                let is_gone = claim.ids().iter().all(|id| claim.delete_id(id).is_ok());
                if !is_gone || claim.object.state.lock().is_uncertain {
                    self.left.lock().extend(claim.describe());
                } else if devices.is_empty() {
                    *deleted = Ok(());
                }
            }
            deleted.into_iter().fold(result, Result::and)?;
            ensure!(devices.is_empty(), "{} stays attached after DeleteVolume", devices.join(", "));
            Ok(())
        })
    }

    fn expect_running(&self) -> Step {
        // After a stop, it may be between two containers.
        let is_expected = self.driver.is_running() || self.driver.was_killed();
        ensure!(is_expected, "the plugin has ended{}", self.driver.last_words());
        Ok(())
    }

    fn expect_no_mounts(&self) -> Step {
        let mounts = self.machine.mounts(&self.machine.root);
        let Some(first) = mounts.first() else { return Ok(()) };
        let path = first.strip_prefix(&self.machine.root).unwrap_or(first).display();
        Err(Stop::Failed(format!("a mount is left at {path}")))
    }
}

impl Claim<'_> {
    fn remove(&self) -> Step {
        // Only a repeated call tells the ID.
        if self.object.state.lock().is_uncertain {
            self.provide()?;
        }
        self.delete()
    }

    fn describe(&self) -> Vec<String> {
        let (kind, ids) = (if self.object.is_snapshot { "snapshot" } else { "volume" }, self.ids());
        if ids.is_empty() {
            return vec![format!("{kind} with the name {}, if it was created", self.object.name)];
        }
        ids.iter()
            .map(|id| format!("{kind} {}", self.cluster.driver.options.classes.hide_secrets(id)))
            .collect()
    }
}
