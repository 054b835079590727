//! Removes all that a case has created, as Kubernetes would, and by force where that fails.

use std::mem::take;

use super::{Resource, Testbed};
use crate::verify::volumes::case_error::{Step, Stop, ensure};

impl Testbed {
    /// Returns the first step that has failed. It also runs after the user has stopped the run.
    pub(in super::super) fn clean_up(&self) -> Step {
        let objects = take(&mut *self.objects.lock()).into_iter();
        // A restore or clone comes after its source, and has to be deleted before it.
        let mut resources: Vec<_> =
            objects.rev().map(|object| Resource { testbed: self, object }).collect();
        self.driver.cleaning(|| {
            let mut result = self.expect_running();
            result = result.and(self.driver.start());
            for resource in &resources {
                result = result.and(resource.unmount());
            }
            result = result.and(self.expect_no_mounts());
            if result.is_err() {
                self.machine.unmount_all();
                resources.iter().for_each(|resource| drop(resource.unmount()));
                self.machine.detach_devices();
            }
            resources.retain(|resource| !resource.object.state.lock().is_foreign);
            let mut deleted: Vec<_> = resources.iter().map(Resource::remove).collect();
            self.machine.wait_for_detach();
            let devices = self.machine.detach_devices();
            // A device may have been in the way, or a clone that the driver deletes last.
            for (resource, deleted) in resources.iter().zip(&mut deleted) {
                let is_deleted = resource.ids().iter().all(|id| resource.delete_id(id).is_ok());
                if is_deleted && !resource.object.state.lock().is_uncertain && devices.is_empty() {
                    *deleted = Ok(());
                }
            }
            deleted.into_iter().fold(result, Result::and)?;
            ensure!(devices.is_empty(), "{} stays attached after DeleteVolume", devices.join(", "));
            Ok(())
        })
    }

    fn expect_running(&self) -> Step {
        // After a stop, the driver may be between two containers.
        ensure!(self.driver.is_running() || self.driver.was_killed(), "the driver has exited");
        Ok(())
    }

    fn expect_no_mounts(&self) -> Step {
        let mounts = self.machine.mounts(&self.machine.root);
        let Some(first) = mounts.first() else { return Ok(()) };
        let path = first.strip_prefix(&self.machine.root).unwrap_or(first).display();
        Err(Stop::failed(format!("a mount is left at {path}")))
    }
}

impl Resource<'_> {
    fn remove(&self) -> Step {
        // Only a retry returns the ID.
        if self.object.state.lock().is_uncertain {
            self.provide()?;
        }
        self.delete()
    }
}
