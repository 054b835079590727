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

use self::ledger::Object;
pub(super) use self::ledger::{Ledger, Spec};
use super::capability::Capability;
use super::case_error::{Step, Stop, not_tested};
use super::driver::Driver;
use super::evidence::Shown;
use super::host::Machine;
use super::pod_data::{self, CONTENT, Data};

/// A driver on its node, and all that the running case has created there.
pub(super) struct Testbed {
    // First, so that its container terminates before the mounts are removed.
    pub(super) driver: Driver,
    pub(super) machine: Machine,
    /// The part that all our names share, such as `verify-1a2b3c4d`.
    pub(super) tag: String,
    pub(super) ledger: Arc<Ledger>,
    /// What the running case says about capabilities.
    pub(super) shown: Mutex<Shown>,
    objects: Mutex<Vec<Arc<Object>>>,
    /// The last error of CreateSnapshot, until one call succeeds.
    snapshots: Mutex<Option<Step>>,
    count: AtomicU32,
}

/// A volume or a snapshot.
#[derive(Clone)]
pub(super) struct Resource<'a> {
    testbed: &'a Testbed,
    object: Arc<Object>,
}

impl Testbed {
    pub(super) fn new(driver: Driver, machine: Machine, tag: String, ledger: Arc<Ledger>) -> Self {
        Self {
            driver,
            machine,
            tag,
            ledger,
            shown: Mutex::default(),
            objects: Mutex::default(),
            snapshots: Mutex::default(),
            count: 0.into(),
        }
    }

    /// Says that the case is about a capability, and ends the case if the driver lacks it.
    pub(super) fn needs(&self, capability: impl Into<Capability> + Copy) -> Step {
        if self.uses(capability) {
            return Ok(());
        }
        not_tested(format!("{} is not declared", capability.into()))
    }

    /// Whether the driver declares a capability. If so, the case is about it.
    pub(super) fn uses(&self, capability: impl Into<Capability> + Copy) -> bool {
        let is_declared = self.driver.has(capability);
        if is_declared {
            self.is_about(capability.into());
        }
        is_declared
    }

    /// Says that the case is about the calls that each volume goes through.
    pub(super) fn uses_lifecycle(&self) {
        self.uses(CreateDeleteVolume);
        self.uses(PublishUnpublishVolume);
        self.uses(StageUnstageVolume);
    }

    /// Says that the case is about a capability, even one that a driver cannot declare.
    pub(super) fn is_about(&self, capability: Capability) {
        self.shown.lock().subjects.insert(capability);
    }

    /// Records that the case has seen something which a driver that only returns OK cannot show.
    pub(super) fn prove(&self, capability: impl Into<Capability>) {
        self.shown.lock().effects.insert(capability.into(), Ok(()));
    }

    /// Proves a capability if its effect was seen. Otherwise the table shows the reason.
    pub(super) fn prove_if(&self, was_seen: bool, capability: impl Into<Capability>, reason: &str) {
        let effect = if was_seen { Ok(()) } else { Err(reason.to_owned()) };
        self.shown.lock().effects.insert(capability.into(), effect);
    }

    /// Runs a test that proves a capability or fails it, if the driver declares the capability. A
    /// later failure of the case is not about this capability.
    pub(super) fn judge(
        &self,
        capability: impl Into<Capability> + Copy,
        test: impl FnOnce() -> Step,
    ) -> Step {
        if self.uses(capability) {
            test()?;
            self.shown.lock().subjects.remove(&capability.into());
            self.prove(capability);
        }
        Ok(())
    }

    /// A volume that is not created yet.
    pub(super) fn volume(&self, spec: Spec) -> Resource<'_> {
        self.add(spec, false, None)
    }

    /// A new volume that pod 0 has. `is_block` ends the case if the driver has no such volumes.
    pub(super) fn mounted(&self, is_block: bool) -> Step<Resource<'_>> {
        if !self.driver.has(CreateDeleteVolume) {
            return not_tested(
                "the driver does not declare CREATE_DELETE_VOLUME on this socket; use \
                 --controller-endpoint for a second socket, or --inline for inline volumes",
            );
        }
        let volume = self.volume(Spec { is_block, ..Spec::default() });
        if is_block {
            self.is_about(Capability::RawBlock);
            if let Some(refusal) = volume.refusal()? {
                return not_tested(format!("the driver has no raw block volumes: {refusal}"));
            }
        }
        let is_first = self.count.load(Ordering::SeqCst) == 1;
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
    pub(super) fn filled(&self, is_block: bool) -> Step<(Resource<'_>, Data)> {
        let volume = self.mounted(is_block)?;
        volume.write(0).map(|data| (volume, data))
    }

    /// Ends a case if the driver has rejected every snapshot, probably for lack of a class.
    pub(super) fn needs_snapshot_class(&self) -> Step {
        let settings = &self.driver.settings;
        let Some(Err(error)) = &*self.snapshots.lock() else { return Ok(()) };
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
    fn add(&self, spec: Spec, is_snapshot: bool, source: Option<Arc<Object>>) -> Resource<'_> {
        let prefix = match is_snapshot {
            true => "snapshot",
            false if spec.is_inline => "csi",
            false => "pvc",
        };
        let name =
            format!("{prefix}-{}-{}", self.tag, self.count.fetch_add(1, Ordering::SeqCst) + 1);
        let object =
            self.ledger.add(Object { name, spec, is_snapshot, source, state: Mutex::default() });
        self.objects.lock().push(Arc::clone(&object));
        Resource { testbed: self, object }
    }

    /// Does what a pod would. A frozen or dead filesystem never responds, so it has a time limit.
    pub(super) fn as_pod<T: Send + 'static>(
        &self,
        path: &Path,
        access: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
    ) -> Step<T> {
        self.driver.go_on()?;
        let path = path.to_owned();
        let limit = self.driver.options.timeout;
        match run_with_timeout("pod", limit, move || access(&path)) {
            Ok(accessed) => Ok(accessed?),
            Err(error) if error.kind() == io::ErrorKind::TimedOut => {
                Err(Stop::failed(format!("a pod's access to its volume hangs for {limit:?}")))
            }
            Err(error) => not_tested(format!("cannot act as a pod: {error}")),
        }
    }
}

impl<'a> Resource<'a> {
    /// A snapshot of this volume that is not taken yet.
    pub(super) fn snapshot(&self) -> Resource<'a> {
        self.testbed.add(self.object.spec.clone(), true, Some(Arc::clone(&self.object)))
    }

    /// A clone of this volume or a restore of this snapshot, not created yet, so many times its size.
    pub(super) fn copy(&self, times: u64) -> Resource<'a> {
        let spec = Spec { size: Some(self.size() * times), ..self.object.spec.clone() };
        self.testbed.add(spec, false, Some(Arc::clone(&self.object)))
    }

    pub(super) fn id(&self) -> String {
        let state = self.object.state.lock();
        match self.object.is_snapshot {
            _ if self.object.spec.is_inline => self.object.name.clone(),
            true => state.snapshot.snapshot_id.clone(),
            false => state.volume.volume_id.clone(),
        }
    }

    pub(super) fn name(&self) -> &str {
        &self.object.name
    }

    /// Whether the backend may give its ID to somebody else after a deletion, as it may with the
    /// number of a LUN. It does not with our names or with long random numbers.
    pub(super) fn can_be_reused(&self) -> bool {
        !self.id().split(|c: char| !c.is_ascii_hexdigit()).any(|digits| digits.len() >= 8)
    }

    /// From now on, the report lists all deleted volumes, or all deleted snapshots, as left.
    pub(super) fn distrust_deletions(&self) {
        self.testbed.ledger.distrust_deletions(self.object.is_snapshot);
    }

    /// All IDs that the driver has returned for this name.
    pub(super) fn ids(&self) -> Vec<String> {
        self.object.state.lock().ids.iter().cloned().collect()
    }

    /// The last response to CreateVolume.
    pub(super) fn volume(&self) -> Volume {
        self.object.state.lock().volume.clone()
    }

    /// The size that it has got, or else the one that it asks for.
    pub(super) fn size(&self) -> u64 {
        let wanted = self.object.spec.size.unwrap_or(self.testbed.driver.options.size);
        match self.source().filter(|_| self.object.is_snapshot) {
            Some(volume) => volume.size(),
            None => wanted.max(self.volume().capacity_bytes.max(0).cast_unsigned()),
        }
    }

    /// Writes a few files, or overwrites them.
    pub(super) fn write(&self, pod: u8) -> Step<Data> {
        // Within one second, rsync would skip a file that keeps its size.
        let each = (64 << 10) + self.testbed.count.fetch_add(1, Ordering::SeqCst) as usize;
        self.testbed.as_pod(&self.target(pod), move |path| pod_data::write(path, "file", 4, each))
    }

    /// Writes a few new files, which even an object store allows.
    pub(super) fn add_files(&self, pod: u8) -> Step<Data> {
        let name = format!("new-{}", self.testbed.count.fetch_add(1, Ordering::SeqCst));
        self.testbed
            .as_pod(&self.target(pod), move |path| pod_data::write(path, &name, 2, 64 << 10))
    }

    /// Fails with a loss of data unless a pod finds this content.
    pub(super) fn expect_data(&self, pod: u8, data: &Data, situation: &str) -> Step {
        let found = self.read(pod).map_err(|stop| stop.when(situation))?;
        let difference = data.difference(&found, CONTENT);
        difference.map_or(Ok(()), |text| Err(Stop::lost_data(text).when(situation)))
    }

    pub(super) fn read(&self, pod: u8) -> Step<Data> {
        self.testbed.as_pod(&self.target(pod), pod_data::read)
    }

    /// Creates the volume and gives it to pod 0 without retries, to see whether the driver says that
    /// it has no such volumes. Other errors will show again in a retry.
    pub(super) fn refusal(&self) -> Step<Option<String>> {
        let created = self.create();
        let is_clear = |error: &Stop| match error.code() {
            Some(Code::InvalidArgument | Code::Unimplemented | Code::FailedPrecondition) => true,
            Some(Code::ResourceExhausted) => false,
            _ => created.is_err() && error.is_final(),
        };
        let steps = created.clone().and_then(|()| self.attach()).and_then(|()| self.stage());
        match steps.and_then(|()| self.publish(0, false)) {
            // Without the name, a report can group equal reasons.
            Err(error) if is_clear(&error) => {
                Ok(Some(error.to_string().replace(&self.object.name, "NAME")))
            }
            Ok(()) | Err(Stop::Call { .. }) => Ok(None),
            Err(other) => Err(other),
        }
    }

    fn source(&self) -> Option<Resource<'a>> {
        self.object.source.clone().map(|object| Resource { testbed: self.testbed, object })
    }
}
