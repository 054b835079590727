//! Volumes and snapshots, with the calls, names and paths of the sidecars and the kubelet.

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

/// A driver on its node, and all that the running case has created there.
pub(super) struct Testbed {
    // First, so that its container terminates before the mounts are removed.
    pub(super) driver: TestedDriver,
    pub(super) host: HostNode,
    /// The part that all our names share, such as `verify-1a2b3c4d`.
    pub(super) tag: String,
    pub(super) ledger: Arc<ResourceLedger>,
    /// What the running case says about capabilities.
    pub(super) evidence: Mutex<CaseEvidence>,
    entries: Mutex<Vec<Arc<LedgerEntry>>>,
    /// The last error of CreateSnapshot, until one call succeeds.
    snapshot_result: Mutex<Option<CaseResult>>,
    counter: AtomicU32,
}

/// A volume or a snapshot.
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

    /// Says that the case is about a capability, and ends the case if the driver lacks it.
    pub(super) fn require_capability(
        &self,
        capability: impl Into<Capability> + Copy,
    ) -> CaseResult {
        if self.mark_tested_if_declared(capability) {
            return Ok(());
        }
        not_tested(format!("{} is not declared", capability.into()))
    }

    /// Whether the driver declares a capability. If so, the case is about it.
    pub(super) fn mark_tested_if_declared(&self, capability: impl Into<Capability> + Copy) -> bool {
        let is_declared = self.driver.declares(capability);
        if is_declared {
            self.mark_tested(capability.into());
        }
        is_declared
    }

    /// Says that the case is about the calls that each volume goes through.
    pub(super) fn mark_lifecycle_tested(&self) {
        self.mark_tested_if_declared(CreateDeleteVolume);
        self.mark_tested_if_declared(PublishUnpublishVolume);
        self.mark_tested_if_declared(StageUnstageVolume);
    }

    /// Says that the case is about a capability, even one that a driver cannot declare.
    pub(super) fn mark_tested(&self, capability: Capability) {
        self.evidence.lock().subjects.insert(capability);
    }

    /// Records that the case has seen something which a driver that only returns OK cannot show.
    pub(super) fn mark_proved(&self, capability: impl Into<Capability>) {
        self.evidence.lock().effects.insert(capability.into(), Ok(()));
    }

    /// Proves a capability if its effect was seen. Otherwise the table shows the reason.
    pub(super) fn mark_proved_if(
        &self,
        was_seen: bool,
        capability: impl Into<Capability>,
        reason: &str,
    ) {
        let effect = if was_seen { Ok(()) } else { Err(reason.to_owned()) };
        self.evidence.lock().effects.insert(capability.into(), effect);
    }

    /// Runs a test that proves a capability or fails it, if the driver declares the capability. A
    /// later failure of the case is not about this capability.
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

    /// A volume that is not created yet.
    pub(super) fn new_volume(&self, spec: VolumeSpec) -> StorageResource<'_> {
        self.add(spec, false, None)
    }

    /// A new volume that pod 0 has. `is_block` ends the case if the driver has no such volumes.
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

    /// Like `mounted`, with a few files in the volume.
    pub(super) fn create_filled_volume(
        &self,
        is_block: bool,
    ) -> CaseResult<(StorageResource<'_>, VolumeData)> {
        let volume = self.create_mounted_volume(is_block)?;
        volume.write(0).map(|data| (volume, data))
    }

    /// Ends a case if the driver has rejected every snapshot, probably for lack of a class.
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

    /// An ID that no volume or snapshot has.
    pub(super) fn unknown_id(&self) -> String {
        format!("pvc-{}-0", self.tag)
    }

    /// The names are those of Kubernetes. A driver may take an ID that begins with `csi-` for an
    /// inline volume, and delete it with its pod.
    fn add(
        &self,
        spec: VolumeSpec,
        is_snapshot: bool,
        source: Option<Arc<LedgerEntry>>,
    ) -> StorageResource<'_> {
        let prefix = match is_snapshot {
            true => "snapshot",
            false if spec.is_inline => "csi",
            false => "pvc",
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

    /// Does what a pod would. A frozen or dead filesystem never responds, so it has a time limit.
    pub(super) fn access_as_pod<T: Send + 'static>(
        &self,
        path: &Path,
        access: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
    ) -> CaseResult<T> {
        self.driver.fail_if_stopped()?;
        let path = path.to_owned();
        let limit = self.driver.options.timeout;
        match run_with_timeout("pod", limit, move || access(&path)) {
            Ok(accessed) => Ok(accessed?),
            Err(error) if error.kind() == io::ErrorKind::TimedOut => {
                Err(CaseError::failed(format!("a pod's access to its volume hangs for {limit:?}")))
            }
            Err(error) => not_tested(format!("cannot act as a pod: {error}")),
        }
    }
}

impl<'a> StorageResource<'a> {
    /// A snapshot of this volume that is not taken yet.
    pub(super) fn new_snapshot(&self) -> StorageResource<'a> {
        self.testbed.add(self.entry.spec.clone(), true, Some(Arc::clone(&self.entry)))
    }

    /// A clone of this volume or a restore of this snapshot, not created yet, so many times its size.
    pub(super) fn new_copy(&self, times: u64) -> StorageResource<'a> {
        let spec = VolumeSpec { size: Some(self.size() * times), ..self.entry.spec.clone() };
        self.testbed.add(spec, false, Some(Arc::clone(&self.entry)))
    }

    pub(super) fn id(&self) -> String {
        let state = self.entry.state.lock();
        match self.entry.is_snapshot {
            _ if self.entry.spec.is_inline => self.entry.name.clone(),
            true => state.snapshot.snapshot_id.clone(),
            false => state.volume.volume_id.clone(),
        }
    }

    pub(super) fn name(&self) -> &str {
        &self.entry.name
    }

    /// Whether the backend may give its ID to somebody else after a deletion, as it may with the
    /// number of a LUN. It does not with our names or with long random numbers.
    pub(super) fn id_can_be_reused(&self) -> bool {
        !self.id().split(|c: char| !c.is_ascii_hexdigit()).any(|digits| digits.len() >= 8)
    }

    /// From now on, the report lists all deleted volumes, or all deleted snapshots, as left.
    pub(super) fn distrust_deletions(&self) {
        self.testbed.ledger.distrust_deletions(self.entry.is_snapshot);
    }

    /// All IDs that the driver has returned for this name.
    pub(super) fn ids(&self) -> Vec<String> {
        self.entry.state.lock().ids.iter().cloned().collect()
    }

    /// The last response to CreateVolume.
    pub(super) fn csi_volume(&self) -> Volume {
        self.entry.state.lock().volume.clone()
    }

    /// The size that it has got, or else the one that it asks for.
    pub(super) fn size(&self) -> u64 {
        let wanted = self.entry.spec.size.unwrap_or(self.testbed.driver.options.size);
        match self.source().filter(|_| self.entry.is_snapshot) {
            Some(volume) => volume.size(),
            None => wanted.max(self.csi_volume().capacity_bytes.max(0).cast_unsigned()),
        }
    }

    /// Writes a few files, or overwrites them.
    pub(super) fn write(&self, pod: u8) -> CaseResult<VolumeData> {
        // Within one second, rsync would skip a file that keeps its size.
        let each = (64 << 10) + self.testbed.counter.fetch_add(1, Ordering::SeqCst) as usize;
        self.testbed.access_as_pod(&self.target_path(pod), move |path| {
            pod_data::write(path, "file", 4, each)
        })
    }

    /// Writes a few new files, which even an object store allows.
    pub(super) fn add_files(&self, pod: u8) -> CaseResult<VolumeData> {
        let name = format!("new-{}", self.testbed.counter.fetch_add(1, Ordering::SeqCst));
        self.testbed.access_as_pod(&self.target_path(pod), move |path| {
            pod_data::write(path, &name, 2, 64 << 10)
        })
    }

    /// Fails with a loss of data unless a pod finds this content.
    pub(super) fn expect_data(&self, pod: u8, data: &VolumeData, situation: &str) -> CaseResult {
        let found = self.read(pod).map_err(|stop| stop.in_situation(situation))?;
        let difference = data.difference(&found, CONTENT);
        difference.map_or(Ok(()), |text| Err(CaseError::lost_data(text).in_situation(situation)))
    }

    pub(super) fn read(&self, pod: u8) -> CaseResult<VolumeData> {
        self.testbed.access_as_pod(&self.target_path(pod), pod_data::read)
    }

    /// Creates the volume and gives it to pod 0 without retries, to see whether the driver says that
    /// it has no such volumes. Other errors will show again in a retry.
    pub(super) fn find_refusal(&self) -> CaseResult<Option<String>> {
        let created = self.create();
        let is_clear = |error: &CaseError| match error.code() {
            Some(Code::InvalidArgument | Code::Unimplemented | Code::FailedPrecondition) => true,
            Some(Code::ResourceExhausted) => false,
            _ => created.is_err() && error.is_final(),
        };
        let steps = created.clone().and_then(|()| self.attach()).and_then(|()| self.stage());
        match steps.and_then(|()| self.publish(0, false)) {
            // Without the name, a report can group equal reasons.
            Err(error) if is_clear(&error) => {
                Ok(Some(error.to_string().replace(&self.entry.name, "NAME")))
            }
            Ok(()) | Err(CaseError::CallFailed { .. }) => Ok(None),
            Err(other) => Err(other),
        }
    }

    fn source(&self) -> Option<StorageResource<'a>> {
        self.entry.source.clone().map(|entry| StorageResource { testbed: self.testbed, entry })
    }
}
