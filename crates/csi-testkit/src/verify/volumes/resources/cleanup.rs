//! Removes all that a case has created, as Kubernetes would, and by force where that fails.

use std::mem::take;

use super::{StorageResource, Testbed};
use crate::verify::volumes::case_error::{CaseError, CaseResult, ensure};

impl Testbed {
    /// Returns the first step that has failed. It also runs after the user has stopped the run.
    pub(in super::super) fn clean_up(&self) -> CaseResult {
        let entries = take(&mut *self.entries.lock()).into_iter();
        // A restore or clone comes after its source, and has to be deleted before it.
        let mut resources: Vec<_> =
            entries.rev().map(|entry| StorageResource { testbed: self, entry }).collect();
        self.driver.during_cleanup(|| {
            let mut result = self.expect_running();
            result = result.and(self.driver.start());
            for resource in &resources {
                result = result.and(resource.unmount());
            }
            result = result.and(self.expect_no_mounts());
            if result.is_err() {
                self.host.unmount_all();
                resources.iter().for_each(|resource| drop(resource.unmount()));
                self.host.detach_devices();
            }
            resources.retain(|resource| !resource.entry.state.lock().has_unrelated_content);
            let mut deleted: Vec<_> =
                resources.iter().map(StorageResource::delete_even_without_id).collect();
            self.host.wait_for_detach();
            let devices = self.host.detach_devices();
            // A device may have been in the way, or a clone that the driver deletes last.
            for (resource, deleted) in resources.iter().zip(&mut deleted) {
                let is_deleted = resource.ids().iter().all(|id| resource.delete_id(id).is_ok());
                if is_deleted
                    && !resource.entry.state.lock().may_exist_without_id
                    && devices.is_empty()
                {
                    *deleted = Ok(());
                }
            }
            deleted.into_iter().fold(result, Result::and)?;
            ensure!(devices.is_empty(), "{} stays attached after DeleteVolume", devices.join(", "));
            Ok(())
        })
    }

    fn expect_running(&self) -> CaseResult {
        // After a stop, the driver may be between two containers.
        ensure!(self.driver.is_running() || self.driver.was_killed(), "the driver has exited");
        Ok(())
    }

    fn expect_no_mounts(&self) -> CaseResult {
        let mounts = self.host.mounts(&self.host.root);
        let Some(first) = mounts.first() else { return Ok(()) };
        let path = first.strip_prefix(&self.host.root).unwrap_or(first).display();
        Err(CaseError::failed(format!("a mount is left at {path}")))
    }
}

impl StorageResource<'_> {
    fn delete_even_without_id(&self) -> CaseResult {
        // Only a retry returns the ID.
        if self.entry.state.lock().may_exist_without_id {
            self.create_with_retries()?;
        }
        self.delete()
    }
}
