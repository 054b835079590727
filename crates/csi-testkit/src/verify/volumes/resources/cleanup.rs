//! Removes everything that a test case has created. The cleanup makes the calls that Kubernetes
//! would make, and unmounts by force if those calls fail.

use std::mem::take;

use super::{StorageResource, Testbed};
use crate::verify::volumes::case_error::{CaseError, CaseResult, ensure};

impl Testbed {
    /// Unmounts and deletes all volumes and snapshots of the running test case. All steps run even
    /// if one fails or the user has stopped the run, and the first error is returned.
    ///
    /// A volume that may belong to somebody else is unmounted, but not deleted.
    pub(in super::super) fn clean_up(&self) -> CaseResult {
        let entries = take(&mut *self.entries.lock()).into_iter();
        // A restore or clone comes after its source, and has to be deleted before it.
        let mut resources: Vec<_> =
            entries.rev().map(|entry| StorageResource { testbed: self, entry }).collect();
        self.driver.during_cleanup(|| {
            let mut result = self.driver.start();
            for resource in &resources {
                result = result.and(resource.unmount());
            }
            result = result.and(self.expect_no_mounts());
            if result.is_err() {
                self.host.unmount_all();
                for resource in &resources {
                    let _ = resource.unmount();
                }
                self.host.detach_devices();
            }
            resources.retain(|resource| !resource.entry.state.lock().has_unrelated_content);
            let mut deleted: Vec<_> =
                resources.iter().map(StorageResource::delete_even_without_id).collect();
            self.host.wait_for_detach();
            let devices = self.host.detach_devices();
            // Failed deletions are tried again. A loop device may have blocked a deletion, or the
            // driver may have needed a clone to be deleted first.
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

    /// Fails if a mount is left in the test run's directory.
    fn expect_no_mounts(&self) -> CaseResult {
        let mounts = self.host.mounts(&self.host.root);
        let Some(first) = mounts.first() else { return Ok(()) };
        let path = first.strip_prefix(&self.host.root).unwrap_or(first).display();
        let hint = self.driver.mount_helper_hint();
        Err(CaseError::failed(format!("a mount is left at {path}{hint}")))
    }
}

impl StorageResource<'_> {
    /// Deletes the volume or snapshot. If its create call has ended without a result, as after a
    /// timeout, this first repeats the create call to learn the ID.
    fn delete_even_without_id(&self) -> CaseResult {
        // Only a successful retry returns the ID that the deletion needs.
        if self.entry.state.lock().may_exist_without_id {
            self.create_with_retries()?;
        }
        self.delete()
    }
}
