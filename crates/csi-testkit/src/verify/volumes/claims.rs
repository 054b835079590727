//! Claims and snapshots, with the calls, names and paths of the sidecars and the kubelet.

mod cleanup;
mod controller;
mod kubelet;

use std::collections::{BTreeSet, HashMap};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, mpsc};
use std::thread;

use csi_identity::ControllerCapability::CreateDeleteVolume;
use csi_proto::csi::v1::volume_capability::access_mode::Mode;
use csi_proto::csi::v1::{Snapshot, Volume};
use parking_lot::Mutex;
use tonic::Code;

use super::data::{self, CONTENT, Data};
use super::driver::{Capability, Driver};
use super::machine::Machine;
use super::outcome::{Step, Stop, not_tested};

/// A plugin on its node, and all that the running rule has made there.
pub(super) struct Cluster {
    // First, so that its container ends before the mounts do.
    pub(super) driver: Driver,
    pub(super) machine: Machine,
    /// What all names begin with.
    pub(super) prefix: String,
    /// What the running rule is about.
    pub(super) subjects: Mutex<BTreeSet<Capability>>,
    /// What could not be deleted.
    pub(super) left: Mutex<Vec<String>>,
    objects: Mutex<Vec<Arc<Object>>>,
    count: AtomicU32,
}

/// What a claim asks for.
#[derive(Clone, Default)]
pub(super) struct Spec {
    pub(super) is_block: bool,
    pub(super) is_inline: bool,
    /// None for the size of the options.
    pub(super) size: Option<u64>,
    /// None for ReadWriteOnce.
    pub(super) mode: Option<Mode>,
    /// One more than the class has.
    pub(super) mount_option: Option<&'static str>,
}

/// A claim or a snapshot.
#[derive(Clone)]
pub(super) struct Claim<'a> {
    cluster: &'a Cluster,
    object: Arc<Object>,
}

struct Object {
    name: String,
    spec: Spec,
    is_snapshot: bool,
    source: Option<Arc<Object>>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The last answer for a claim, or for a snapshot.
    volume: Volume,
    snapshot: Snapshot,
    /// Each that the plugin has answered with, and that is not deleted.
    ids: BTreeSet<String>,
    /// Whether a call may have created something without telling us its ID.
    is_uncertain: bool,
    /// Whether a pod has had it, and the file of its loop device then.
    was_seen: bool,
    image: Option<PathBuf>,
    /// The plugin has answered with a volume that has content. It may belong to somebody else.
    is_foreign: bool,
    /// Set from the first call on, whatever it answers.
    is_attached: bool,
    is_staged: bool,
    publish_context: Option<HashMap<String, String>>,
    pods: BTreeSet<u8>,
}

impl Cluster {
    pub(super) fn new(driver: Driver, machine: Machine, prefix: String) -> Self {
        let (subjects, left, objects, count) = Default::default();
        Self { driver, machine, prefix, subjects, left, objects, count }
    }

    /// Says that the rule is about a capability, and ends it if the plugin lacks that.
    pub(super) fn needs(&self, capability: impl Into<Capability> + Copy) -> Step {
        if self.uses(capability) {
            return Ok(());
        }
        not_tested(format!("{} is not declared", capability.into()))
    }

    /// Whether the plugin has a capability. If so, the rule is about it.
    pub(super) fn uses(&self, capability: impl Into<Capability> + Copy) -> bool {
        self.subjects.lock().extend(self.driver.has(capability).then(|| capability.into()));
        self.driver.has(capability)
    }

    /// A claim that has no volume yet.
    pub(super) fn claim(&self, spec: Spec) -> Claim<'_> {
        self.add(spec, false, None)
    }

    /// A new volume that pod 0 has. `is_block` ends the rule if the plugin has no such volumes.
    pub(super) fn mounted(&self, is_block: bool) -> Step<Claim<'_>> {
        if !self.driver.has(CreateDeleteVolume) {
            return not_tested(
                "the plugin creates no volumes; if its Controller service has another socket, name it",
            );
        }
        let claim = self.claim(Spec { is_block, ..Spec::default() });
        if is_block {
            self.subjects.lock().insert(Capability::RawBlock);
            if let Some(refusal) = claim.refusal()? {
                return not_tested(format!("no raw block volumes: {}", self.general(&refusal)));
            }
        }
        claim.provide()?;
        claim.mount(0)?;
        Ok(claim)
    }

    /// The same, with a few files.
    pub(super) fn filled(&self, is_block: bool) -> Step<(Claim<'_>, Data)> {
        let claim = self.mounted(is_block)?;
        claim.write(0).map(|data| (claim, data))
    }

    /// Without the number of the claim, so that a report can count equal reasons.
    fn general(&self, text: &str) -> String {
        let name = format!("{}-{}", self.prefix, self.count.load(Ordering::SeqCst));
        text.replace(&name, "NAME")
    }

    fn add(&self, spec: Spec, is_snapshot: bool, source: Option<Arc<Object>>) -> Claim<'_> {
        let name = format!("{}-{}", self.prefix, self.count.fetch_add(1, Ordering::SeqCst) + 1);
        let object = Arc::new(Object { name, spec, is_snapshot, source, state: Mutex::default() });
        self.objects.lock().push(Arc::clone(&object));
        Claim { cluster: self, object }
    }

    /// Does what a pod would. A frozen or dead file system never answers, so it has a time limit.
    pub(super) fn as_pod<T: Send + 'static>(
        &self,
        path: &Path,
        access: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
    ) -> Step<T> {
        self.driver.go_on()?;
        let ((sender, answer), path, limit) =
            (mpsc::channel(), path.to_owned(), self.driver.options.timeout);
        let thread =
            thread::Builder::new().name("pod".into()).spawn(move || _ = sender.send(access(&path)));
        thread.map_err(|error| Stop::NotTested(format!("cannot start a thread: {error}")))?;
        let hangs = |_| Stop::Failed(format!("a pod's access to its volume hangs for {limit:?}"));
        Ok(answer.recv_timeout(limit).map_err(hangs)??)
    }
}

impl<'a> Claim<'a> {
    /// A snapshot of this volume that is not taken yet.
    pub(super) fn snapshot(&self) -> Claim<'a> {
        self.cluster.add(self.object.spec.clone(), true, Some(Arc::clone(&self.object)))
    }

    /// A claim for a copy of this volume or snapshot, so many times its size.
    pub(super) fn copy(&self, times: u64) -> Claim<'a> {
        let spec = Spec { size: Some(self.size() * times), ..self.object.spec.clone() };
        self.cluster.add(spec, false, Some(Arc::clone(&self.object)))
    }

    pub(super) fn id(&self) -> String {
        let state = self.object.state.lock();
        match self.object.is_snapshot {
            _ if self.object.spec.is_inline => self.object.name.clone(),
            true => state.snapshot.snapshot_id.clone(),
            false => state.volume.volume_id.clone(),
        }
    }

    /// All IDs that the plugin has answered with for this name.
    pub(super) fn ids(&self) -> Vec<String> {
        self.object.state.lock().ids.iter().cloned().collect()
    }

    /// The last answer to CreateVolume.
    pub(super) fn volume(&self) -> Volume {
        self.object.state.lock().volume.clone()
    }

    /// The size that it has got, or else the one that it asks for.
    pub(super) fn size(&self) -> u64 {
        let wanted = self.object.spec.size.unwrap_or(self.cluster.driver.options.size);
        match self.source().filter(|_| self.object.is_snapshot) {
            Some(volume) => volume.size(),
            None => wanted.max(self.volume().capacity_bytes.max(0).cast_unsigned()),
        }
    }

    /// Writes a few files, or overwrites them.
    pub(super) fn write(&self, pod: u8) -> Step<Data> {
        // Within one second, rsync would skip a file that keeps its size.
        let each = (64 << 10) + self.cluster.count.fetch_add(1, Ordering::SeqCst) as usize;
        self.cluster.as_pod(&self.target(pod), move |path| data::write(path, 4, each))
    }

    /// Fails unless a pod finds this content.
    pub(super) fn expect_data(&self, pod: u8, data: &Data, situation: &str) -> Step {
        self.expect_facts(pod, data, CONTENT).map_err(|stop| stop.when(situation))
    }

    pub(super) fn expect_facts(&self, pod: u8, data: &Data, kinds: &[&str]) -> Step {
        let found = self.cluster.as_pod(&self.target(pod), data::read)?;
        data.difference(&found, kinds).map_or(Ok(()), |difference| Err(Stop::Failed(difference)))
    }

    /// Creates the volume and gives it to pod 0 without patience, to see whether the plugin says that it
    /// has no such volumes. Other errors are for a repeated call to show.
    pub(super) fn refusal(&self) -> Step<Option<String>> {
        let created = self.create();
        let is_clear = |error: &Stop| match error.code() {
            Some(Code::InvalidArgument | Code::Unimplemented | Code::FailedPrecondition) => true,
            Some(Code::ResourceExhausted) => false,
            _ => created.is_err() && error.is_refusal(),
        };
        let steps = created.clone().and_then(|()| self.attach()).and_then(|()| self.stage());
        match steps.and_then(|()| self.publish(0, false)) {
            Err(error) if is_clear(&error) => Ok(Some(error.to_string())),
            Ok(()) | Err(Stop::Call { .. }) => Ok(None),
            Err(other) => Err(other),
        }
    }

    fn source(&self) -> Option<Claim<'a>> {
        self.object.source.clone().map(|object| Claim { cluster: self.cluster, object })
    }
}
