//! Recognizes the containers that do the job of a CSI sidecar.

use crate::flags::Flags;
use crate::image::{Image, job_named};
use crate::sidecars::go::Syntax;
pub use crate::sidecars::{CONTROLLERS, Job};
use crate::sidecars::{Flag, Version};

/// The environment variable in which `switch` records the images that a container replaces.
///
/// The variable marks the container as a csi-identity container, whatever name a registry gives to
/// our image.
pub const REPLACES: &str = "CSI_IDENTITY_REPLACES";

/// The software that does a sidecar's job in a container.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Origin {
    /// An upstream sidecar of this version. A version that is newer than all known versions is
    /// treated like the newest known version.
    Upstream(Version),
    /// An upstream sidecar whose image does not show its version.
    Unversioned,
    /// An upstream sidecar that is older than all known versions, or a vendor's own software.
    Other,
    /// The csi-identity binary, which runs under the name of an upstream sidecar and takes that
    /// sidecar's flags.
    StandIn,
    /// The command `csi-identity agent`, which can do the jobs of several sidecars.
    Agent,
    /// A driver that links the csi-identity libraries, and does the sidecars' jobs itself.
    BuiltIn,
}

/// The jobs, software and flags of a container that acts as a CSI sidecar.
#[derive(Debug)]
pub struct Sidecar {
    /// The jobs that the container does. The list is empty for a sidecar that this crate does not
    /// model, such as the health monitor.
    pub jobs: Vec<Job>,
    pub origin: Origin,
    pub flags: Flags,
    /// Whether it is a driver for shared storage, which always elects a leader and has no flag for that.
    is_shared: bool,
}

impl Sidecar {
    /// Recognizes a sidecar by the name, image and command line of its container.
    ///
    /// `binary` is the first word of the container's `command`, and `arguments` are the remaining
    /// words with the `args`. Returns `None` if the container is not a sidecar.
    pub fn recognize(
        container: &str,
        image: Image<'_>,
        binary: Option<&str>,
        arguments: &[String],
        is_switched: bool,
    ) -> Option<Self> {
        let binary = binary.and_then(|path| path.rsplit(['/', '\\']).next());
        let flags = Flags::parse(arguments, Syntax::Gnu);
        if let Some(ours) = Self::recognize_agent_or_built_in(image, arguments, &flags) {
            return Some(ours);
        }
        let has_address = flags.all("csi-address").next().is_some();
        let of_image = job_named(image.name).or(image.renamed_job().filter(|_| has_address));
        let of_binary = binary.and_then(job_named);
        // All images of an OpenShift release have the same name, and differ only in their digest.
        let of_container = job_named(&container.replace("liveness-probe", "livenessprobe"))
            .filter(|_| has_address && image.tag.is_empty() && binary.is_none());
        if let Some(job) = of_binary.or(of_image).or(of_container) {
            let origin = match image.version().filter(|_| of_image == Some(job)) {
                _ if is_switched || image.is_ours() => Origin::StandIn,
                Some(version) if version < job.known_versions().0 => Origin::Other,
                version => version.map_or(Origin::Unversioned, Origin::Upstream),
            };
            let flags = match job {
                // A shell or another wrapper starts the sidecar.
                _ if binary.is_some() && of_binary.is_none() => Flags::hidden(),
                _ => Flags::parse(arguments, Syntax::of(job)),
            };
            return Some(Self { jobs: vec![job], origin, flags, is_shared: false });
        }

        // A vendor's image. Its name may tell the job, but nothing tells how it reads its flags.
        let is_in_script = |job: &Job| {
            let mut words = arguments.iter().flat_map(|script| script.split([' ', '/', '\n']));
            binary.is_some_and(|shell| shell.ends_with("sh"))
                && words.any(|word| job_named(word) == Some(*job))
        };
        let jobs: Vec<_> = Job::all()
            .filter(|job| {
                let is_in_name = image.name.contains(job.name()) || container.contains(job.name());
                job_named(container) == Some(*job)
                    || is_in_script(job)
                    || (has_address && (is_in_name || listed_controllers(&flags).contains(job)))
                    || (*job == Job::Registrar && has_registration_path(&flags))
            })
            .collect();
        if !jobs.is_empty() {
            return Some(Self {
                jobs,
                origin: Origin::Other,
                flags: Flags::hidden(),
                is_shared: false,
            });
        }
        let is_other =
            ["health-monitor", "snapshot-metadata"].iter().any(|name| image.name.contains(name));
        (has_address && is_other).then_some(Self {
            jobs,
            origin: Origin::Other,
            flags,
            is_shared: false,
        })
    }

    /// Recognizes `csi-identity agent`, and drivers with our libraries, by their flags.
    fn recognize_agent_or_built_in(
        image: Image<'_>,
        arguments: &[String],
        flags: &Flags,
    ) -> Option<Self> {
        let mut jobs = listed_controllers(flags);
        let has = |flag| flags.all(flag).next().is_some();
        let is_agent = arguments.first().is_some_and(|command| command == "agent");
        let has_register = flags.switch("register", false) == Some(true);
        // Other software may have --register or --kubelet-registration-path, but not both.
        let is_recognized =
            is_agent || !jobs.is_empty() || (has_register && has_registration_path(flags));
        if is_recognized && (has_register || has_registration_path(flags)) {
            jobs.push(Job::Registrar);
        }
        let origin = if is_agent { Origin::Agent } else { Origin::BuiltIn };
        if is_agent && has("http-endpoint") && (!jobs.is_empty() || image.name == "csi-identity") {
            jobs.push(Job::LivenessProbe);
        }
        // Upstream's combined sidecar has --controllers too.
        let is_ours = !jobs.is_empty() && (is_agent || !has("csi-address"));
        let is_shared = !is_agent && !jobs.contains(&Job::Registrar) && !has("state-dir");
        is_ours.then(|| Self { jobs, origin, flags: flags.clone(), is_shared })
    }

    /// Whether the container does this job, such as provisioning.
    pub fn does(&self, job: Job) -> bool {
        self.jobs.contains(&job)
    }

    /// Whether the container runs a provisioner, attacher, resizer or snapshotter.
    pub fn is_controller(&self) -> bool {
        CONTROLLERS.iter().any(|job| self.does(*job))
    }

    /// Whether the container runs the csi-identity binary or links its libraries.
    pub fn is_ours(&self) -> bool {
        matches!(self.origin, Origin::StandIn | Origin::Agent | Origin::BuiltIn)
    }

    /// Whether the sidecar's version is not among the known versions, so that the sidecar may have
    /// unknown flags and may need unknown RBAC permissions.
    pub fn has_unknown_version(&self) -> bool {
        match self.origin {
            Origin::Upstream(version) => {
                self.jobs.iter().any(|job| version > job.known_versions().1)
            }
            _ => !self.is_ours(),
        }
    }

    /// Whether the container's controllers manage only the volumes of their own node.
    ///
    /// Returns `None` if the manifests do not show the flags that decide this.
    pub fn is_per_node(&self) -> Option<bool> {
        match self.origin {
            Origin::Agent | Origin::BuiltIn => {
                Some(!self.elects_leader()? && !self.flags.switch("single-replica", false)?)
            }
            _ => self.flags.switch("node-deployment", false),
        }
    }

    /// Whether the container uses leader election, or `None` if the manifests do not show the flag.
    pub fn elects_leader(&self) -> Option<bool> {
        self.flags.switch("leader-election", self.is_shared)
    }

    /// Adjusts the sidecar for a container in a DaemonSet.
    ///
    /// A driver that runs on every node is assumed to manage local volumes, so the driver does not
    /// elect a leader by default.
    pub fn in_daemon_set(self) -> Self {
        Self { is_shared: false, ..self }
    }

    /// Whether the provisioner publishes CSIStorageCapacity objects for a driver that declares
    /// GET_CAPACITY. Returns `None` if the manifests do not show the flags that decide this.
    pub fn publishes_capacity(&self) -> Option<bool> {
        let is_automatic =
            matches!(self.origin, Origin::Agent | Origin::BuiltIn) && self.is_per_node()?;
        self.flags.switch("enable-capacity", is_automatic)
    }

    /// Whether a feature gate is on. If the flags do not set the gate, the default of the given
    /// upstream version applies.
    ///
    /// Returns `None` if the sidecar has no gate of this name, or if the manifests do not show the
    /// value.
    pub fn gate_in(&self, version: Version, name: &str) -> Option<bool> {
        let gate = self.jobs.iter().find_map(|job| Flag::gate(*job, name))?;
        self.flags.gate(name, gate.default_in(version) == Some("true"))
    }

    /// Whether the provisioner has the feature gate `Topology` on, and so uses a driver's topology.
    ///
    /// Returns `None` if the version or the value of the gate is unknown.
    pub fn uses_topology(&self) -> Option<bool> {
        match self.origin {
            Origin::Upstream(version) => self.gate_in(version, "Topology"),
            Origin::Unversioned | Origin::Other => None,
            _ => self.flags.gate("Topology", true),
        }
    }
}

/// Whether the flags include `--kubelet-registration-path`.
fn has_registration_path(flags: &Flags) -> bool {
    flags.all("kubelet-registration-path").next().is_some()
}

/// Returns the controllers that the flag `--controllers` lists.
///
/// The result is empty if any entry is not a CSI controller, because other software has a flag of
/// the same name.
fn listed_controllers(flags: &Flags) -> Vec<Job> {
    let names = flags.all("controllers").flat_map(|list| list.split(','));
    let jobs = names.map(|name| CONTROLLERS.into_iter().find(|job| job.name() == name));
    jobs.collect::<Option<_>>().unwrap_or_default()
}
