//! Gives the rules volumes and snapshots to work with, using the calls, names and paths of the
//! sidecars and the kubelet.
//!
//! A [`StorageResource`] starts as only a name. A volume is then created, attached, staged and
//! published, and the cleanup undoes these steps in reverse order. Pods are identified by small
//! numbers, and most rules start with pod 0.
//!
//! The ledger is the run's record of all its volumes and snapshots. Every resource is in the ledger
//! before the first call, and a step is recorded as to be undone before its call is made. The
//! cleanup and the report therefore miss nothing, even if a call times out or the driver is killed.

mod cleanup;
mod controller;
mod kubelet;
mod ledger;

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use csi_identity::ControllerCapability::{CreateDeleteVolume, PublishUnpublishVolume};
use csi_identity::NodeCapability::StageUnstageVolume;
use csi_identity::run_with_timeout;
use csi_proto::csi::v1::Volume;
use parking_lot::Mutex;
use tonic::Code;

use self::ledger::LedgerEntry;
pub(super) use self::ledger::{ResourceLedger, VolumeSpec};
use super::capability::Capability;
use super::case_error::{CaseError, CaseResult, not_tested};
use super::driver::TestedDriver;
use super::evidence::CaseEvidence;
use super::host::HostNode;
use super::pod_data::{self, CONTENT, VolumeData};

/// The environment in which the test cases run: the driver, its host, and the volumes and snapshots
/// of the running case.
pub(super) struct Testbed {
    // This field is dropped first, so that the driver's container terminates before the mounts are
    // removed.
    pub(super) driver: TestedDriver,
    pub(super) host: HostNode,
    /// The random string that is in the name of every volume and snapshot of this test run, such as
    /// `verify-1a2b3c4d`.
    pub(super) tag: String,
    pub(super) ledger: Arc<ResourceLedger>,
    /// The capabilities that the running test case has tested so far, and which of them have
    /// worked.
    pub(super) evidence: Mutex<CaseEvidence>,
    /// The volumes and snapshots of the running test case, which the next cleanup deletes.
    entries: Mutex<Vec<Arc<LedgerEntry>>>,
    /// The result of CreateSnapshot in this test run: `None` before the first call, the last error
    /// while all calls have failed, and `Ok` once any call has succeeded.
    snapshot_result: Mutex<Option<CaseResult>>,
    /// The counter that makes the names of volumes and files, and the sizes of files, unique.
    counter: AtomicU32,
}

/// A volume or snapshot of a test case, with methods that call the driver for it. The resource may
/// not be created yet.
#[derive(Clone)]
pub(super) struct StorageResource<'a> {
    testbed: &'a Testbed,
    entry: Arc<LedgerEntry>,
}

impl Testbed {
    pub(super) fn new(
        driver: TestedDriver,
        host: HostNode,
        tag: String,
        ledger: Arc<ResourceLedger>,
    ) -> Self {
        Self {
            driver,
            host,
            tag,
            ledger,
            evidence: Mutex::default(),
            entries: Mutex::default(),
            snapshot_result: Mutex::default(),
            counter: 0.into(),
        }
    }

    /// Records that the running test case tests a capability. Skips the case if the driver does not
    /// declare the capability.
    pub(super) fn require_capability(
        &self,
        capability: impl Into<Capability> + Copy,
    ) -> CaseResult {
        if self.mark_tested_if_declared(capability) {
            return Ok(());
        }
        not_tested(format!("{} is not declared", capability.into()))
    }

    /// Records that the running test case tests a capability, if the driver declares the
    /// capability. Returns whether the driver declares it.
    pub(super) fn mark_tested_if_declared(&self, capability: impl Into<Capability> + Copy) -> bool {
        let is_declared = self.driver.declares(capability);
        if is_declared {
            self.mark_tested(capability.into());
        }
        is_declared
    }

    /// Records that the running test case tests creating, attaching and staging, as far as the
    /// driver declares these capabilities.
    pub(super) fn mark_lifecycle_tested(&self) {
        self.mark_tested_if_declared(CreateDeleteVolume);
        self.mark_tested_if_declared(PublishUnpublishVolume);
        self.mark_tested_if_declared(StageUnstageVolume);
    }

    /// Records that the running test case tests a capability, whether or not the driver declares
    /// the capability.
    pub(super) fn mark_tested(&self, capability: Capability) {
        self.evidence.lock().subjects.insert(capability);
    }

    /// Records that the test case has seen a capability work, such as data in a clone. Call this
    /// only for an effect that a driver cannot fake by returning OK.
    pub(super) fn mark_proved(&self, capability: impl Into<Capability>) {
        self.evidence.lock().effects.insert(capability.into(), Ok(()));
    }

    /// Records that a capability works if `was_observed` is true. Otherwise, this records `reason`,
    /// with which the report explains why the capability could not be confirmed.
    pub(super) fn mark_proved_if(
        &self,
        was_observed: bool,
        capability: impl Into<Capability>,
        reason: &str,
    ) {
        let effect = if was_observed { Ok(()) } else { Err(reason.to_owned()) };
        self.evidence.lock().effects.insert(capability.into(), effect);
    }

    /// Runs `test` if the driver declares the capability, and records that the capability works if
    /// `test` succeeds. A later failure in the same test case then does not mark this capability as
    /// failed.
    pub(super) fn prove_if_declared(
        &self,
        capability: impl Into<Capability> + Copy,
        test: impl FnOnce() -> CaseResult,
    ) -> CaseResult {
        if self.mark_tested_if_declared(capability) {
            test()?;
            self.evidence.lock().subjects.remove(&capability.into());
            self.mark_proved(capability);
        }
        Ok(())
    }

    /// Returns a new volume with a unique name, without calling the driver yet.
    pub(super) fn new_volume(&self, spec: VolumeSpec) -> StorageResource<'_> {
        self.add(spec, false, None)
    }

    /// Creates a volume, and mounts it for the first pod (number 0). If `is_block` is true, the
    /// volume is a raw block volume, and the test case is skipped if the driver has no such
    /// volumes.
    pub(super) fn create_mounted_volume(&self, is_block: bool) -> CaseResult<StorageResource<'_>> {
        if !self.driver.declares(CreateDeleteVolume) {
            return not_tested(
                "the driver does not declare CREATE_DELETE_VOLUME on this socket; use \
                 --controller-endpoint for a second socket, or --inline for inline volumes",
            );
        }
        let volume = self.new_volume(VolumeSpec { is_block, ..VolumeSpec::default() });
        if is_block {
            self.mark_tested(Capability::RawBlock);
            if let Some(refusal) = volume.find_refusal()? {
                return not_tested(format!("the driver has no raw block volumes: {refusal}"));
            }
        }
        let is_first = self.counter.load(Ordering::SeqCst) == 1;
        match volume.ensure_created() {
            Err(error) if is_first && error.is_rejection() => {
                return not_tested(format!(
                    "the driver rejects the first volume, so it may need other --class or --secrets, \
                     or a real PVC, which verify does not create: {error}"
                ));
            }
            created => created?,
        }
        volume.mount(0)?;
        Ok(volume)
    }

    /// Creates a volume like [`create_mounted_volume`](Self::create_mounted_volume), and writes
    /// test data to it. Returns the volume and the fingerprint of its data.
    pub(super) fn create_filled_volume(
        &self,
        is_block: bool,
    ) -> CaseResult<(StorageResource<'_>, VolumeData)> {
        let volume = self.create_mounted_volume(is_block)?;
        volume.write(0).map(|data| (volume, data))
    }

    /// Creates a volume with a filesystem, and mounts it for the first pod (number 0).
    pub(super) fn create_mounted_filesystem(&self) -> CaseResult<StorageResource<'_>> {
        self.create_mounted_volume(false)
    }

    /// Creates a volume with a filesystem, mounts it for the first pod (number 0), and writes a few
    /// files to it. Returns the volume and the fingerprint of its data.
    pub(super) fn create_filled_filesystem(&self) -> CaseResult<(StorageResource<'_>, VolumeData)> {
        self.create_filled_volume(false)
    }

    /// Skips the test case if the driver has rejected every snapshot so far, and the likely reason
    /// is that the user gave no VolumeSnapshotClass.
    pub(super) fn skip_if_snapshot_class_is_missing(&self) -> CaseResult {
        let settings = &self.driver.settings;
        let Some(Err(error)) = &*self.snapshot_result.lock() else { return Ok(()) };
        let needs_settings = settings.secrets("CreateVolume") != settings.secrets("CreateSnapshot")
            || matches!(
                error.code(),
                Some(Code::InvalidArgument | Code::Unauthenticated | Code::PermissionDenied)
            );
        if settings.has_snapshot_class || !needs_settings || !error.is_rejection() {
            return Ok(());
        }
        not_tested(format!("needs a VolumeSnapshotClass in --class, because {error}"))
    }

    /// Returns an ID that no volume or snapshot has.
    pub(super) fn unknown_id(&self) -> String {
        format!("pvc-{}-0", self.tag)
    }

    /// Registers a new volume or snapshot with a unique name, so that the running test case cleans
    /// it up. This does not call the driver.
    ///
    /// The names have the same prefixes as in Kubernetes. That matters, because a driver may treat
    /// an ID that begins with `csi-` as an inline volume, and delete the volume with its pod.
    fn add(
        &self,
        spec: VolumeSpec,
        is_snapshot: bool,
        source: Option<Arc<LedgerEntry>>,
    ) -> StorageResource<'_> {
        let prefix = if is_snapshot {
            "snapshot"
        } else if spec.is_inline {
            "csi"
        } else {
            "pvc"
        };
        let name =
            format!("{prefix}-{}-{}", self.tag, self.counter.fetch_add(1, Ordering::SeqCst) + 1);
        let entry = self.ledger.add(LedgerEntry {
            name,
            spec,
            is_snapshot,
            source,
            state: Mutex::default(),
        });
        self.entries.lock().push(Arc::clone(&entry));
        StorageResource { testbed: self, entry }
    }

    /// Runs `access` on the path of a volume, as a pod would. The access has a timeout, because a
    /// frozen or dead filesystem never responds.
    pub(super) fn access_as_pod<T: Send + 'static>(
        &self,
        path: &Path,
        access: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
    ) -> CaseResult<T> {
        self.driver.fail_if_stopped()?;
        let path = path.to_owned();
        let timeout = self.driver.options.timeout;
        match run_with_timeout("pod", timeout, move || access(&path)) {
            Ok(accessed) => Ok(accessed?),
            Err(error) if error.kind() == io::ErrorKind::TimedOut => Err(CaseError::failed(
                format!("a pod's access to its volume hangs for {timeout:?}"),
            )),
            Err(error) => not_tested(format!("cannot act as a pod: {error}")),
        }
    }
}

impl<'a> StorageResource<'a> {
    /// Returns a new snapshot of this volume, without calling the driver yet.
    pub(super) fn new_snapshot(&self) -> StorageResource<'a> {
        self.testbed.add(self.entry.spec.clone(), true, Some(Arc::clone(&self.entry)))
    }

    /// Returns a new clone of this volume, or a new restore of this snapshot, without calling the
    /// driver yet. Its size is `size_factor` times the size of the source.
    pub(super) fn new_copy(&self, size_factor: u64) -> StorageResource<'a> {
        let spec = VolumeSpec { size: Some(self.size() * size_factor), ..self.entry.spec.clone() };
        self.testbed.add(spec, false, Some(Arc::clone(&self.entry)))
    }

    /// Returns the ID from the driver's last response, or an empty string before the volume or
    /// snapshot is created. The ID of an inline volume is its name.
    pub(super) fn id(&self) -> String {
        let state = self.entry.state.lock();
        if self.entry.spec.is_inline {
            self.entry.name.clone()
        } else if self.entry.is_snapshot {
            state.snapshot.snapshot_id.clone()
        } else {
            state.volume.volume_id.clone()
        }
    }

    pub(super) fn name(&self) -> &str {
        &self.entry.name
    }

    /// Whether the ID of this volume or snapshot looks as if the storage system could reuse it
    /// after a deletion, like the number of a LUN. An ID with eight hex digits in a row counts as
    /// unique.
    pub(super) fn id_can_be_reused(&self) -> bool {
        !self
            .id()
            .split(|character: char| !character.is_ascii_hexdigit())
            .any(|digits| digits.len() >= 8)
    }

    /// Records that the driver's delete calls return OK but delete nothing. The report then lists
    /// all volumes deleted so far as left in the storage system, or all snapshots if `self` is a
    /// snapshot.
    pub(super) fn distrust_deletions(&self) {
        self.testbed.ledger.distrust_deletions(self.entry.is_snapshot);
    }

    /// Returns the IDs that the driver has returned for this volume or snapshot, and that are not
    /// deleted yet. A correct driver returns only one ID.
    pub(super) fn ids(&self) -> Vec<String> {
        self.entry.state.lock().ids.iter().cloned().collect()
    }

    /// Returns the volume from the driver's last response to CreateVolume.
    pub(super) fn csi_volume(&self) -> Volume {
        self.entry.state.lock().volume.clone()
    }

    /// Returns the size in bytes, which is the requested size or the larger size that the driver
    /// has returned. A snapshot has the size of its volume.
    pub(super) fn size(&self) -> u64 {
        if self.entry.is_snapshot
            && let Some(volume) = self.source()
        {
            return volume.size();
        }
        let requested = self.entry.spec.size.unwrap_or(self.testbed.driver.options.size);
        requested.max(self.csi_volume().capacity_bytes.max(0).cast_unsigned())
    }

    /// Writes or overwrites a few files as the pod with the number `pod`, and returns the
    /// fingerprint of the volume's data.
    pub(super) fn write(&self, pod: u8) -> CaseResult<VolumeData> {
        // Each write has another file size, because rsync skips a file whose size and time in
        // seconds are unchanged.
        let file_size = (64 << 10) + self.testbed.counter.fetch_add(1, Ordering::SeqCst) as usize;
        self.testbed.access_as_pod(&self.target_path(pod), move |path| {
            pod_data::write(path, "file", 4, file_size)
        })
    }

    /// Writes a few new files as the pod with the number `pod`, and returns the fingerprint of the
    /// volume's data. Unlike overwriting, this works even on an object store.
    pub(super) fn add_files(&self, pod: u8) -> CaseResult<VolumeData> {
        let name = format!("new-{}", self.testbed.counter.fetch_add(1, Ordering::SeqCst));
        self.testbed.access_as_pod(&self.target_path(pod), move |path| {
            pod_data::write(path, &name, 2, 64 << 10)
        })
    }

    /// Reads the volume as the pod with the number `pod`, and reports a loss of data unless the
    /// content matches `data`.
    pub(super) fn expect_data(&self, pod: u8, data: &VolumeData, situation: &str) -> CaseResult {
        let found = self.read(pod).map_err(|error| error.in_situation(situation))?;
        match data.difference(&found, CONTENT) {
            Some(difference) => Err(CaseError::lost_data(difference).in_situation(situation)),
            None => Ok(()),
        }
    }

    /// Reads the volume as the pod with the number `pod`, and returns the fingerprint of its data.
    pub(super) fn read(&self, pod: u8) -> CaseResult<VolumeData> {
        self.testbed.access_as_pod(&self.target_path(pod), pod_data::read)
    }

    /// Tests whether the driver supports this kind of volume, by trying once to create and mount
    /// it. Returns the driver's error message if the error means "not supported". Returns `None`
    /// after a success or any other failed call, which a later retry will show again.
    pub(super) fn find_refusal(&self) -> CaseResult<Option<String>> {
        let created = self.create();
        let is_refusal = |error: &CaseError| match error.code() {
            Some(Code::InvalidArgument | Code::Unimplemented | Code::FailedPrecondition) => true,
            Some(Code::ResourceExhausted) => false,
            _ => created.is_err() && error.is_final(),
        };
        let steps = created.clone().and_then(|()| self.attach()).and_then(|()| self.stage());
        match steps.and_then(|()| self.publish(0, false)) {
            // The volume's name is replaced, so that a report can group equal reasons.
            Err(error) if is_refusal(&error) => {
                Ok(Some(error.to_string().replace(&self.entry.name, "NAME")))
            }
            Ok(()) | Err(CaseError::CallFailed { .. }) => Ok(None),
            Err(other) => Err(other),
        }
    }

    /// Returns the volume or snapshot that this clone, restore or snapshot is made from, or `None`
    /// for an empty volume.
    fn source(&self) -> Option<StorageResource<'a>> {
        self.entry.source.clone().map(|entry| StorageResource { testbed: self.testbed, entry })
    }
}
