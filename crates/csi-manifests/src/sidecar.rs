//! Recognizes the containers that do the job of a CSI sidecar.

use crate::flags::Flags;
use crate::image::{Image, job_named};
use crate::sidecars::go::Syntax;
pub use crate::sidecars::{CONTROLLERS, Job};
use crate::sidecars::{Flag, Version};

/// `switch` sets this variable to the images that a container replaces. It marks the container as
/// ours, whatever name a registry gives to our image.
pub const REPLACES: &str = "CSI_IDENTITY_REPLACES";

/// Whose code does the job.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Origin {
    /// An upstream sidecar. A version after the newest known version is treated like that version.
    Upstream(Version),
    /// An upstream sidecar whose image does not show its version.
    Unversioned,
    /// A version that is too old for the rules, or a vendor's own software.
    Other,
    /// csi-identity under the name of a sidecar.
    StandIn,
    /// `csi-identity agent`
    Agent,
    /// A driver that contains our libraries.
    BuiltIn,
}

#[derive(Debug)]
pub struct Sidecar {
    /// Empty for a sidecar that no rule knows, such as the health monitor.
    pub jobs: Vec<Job>,
    pub origin: Origin,
    pub flags: Flags,
    /// Whether it is a driver for shared storage, which always elects a leader and has no flag for that.
    is_shared: bool,
}

impl Sidecar {
    /// Returns `None` for any other container. `arguments` is what follows the binary.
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

    pub fn does(&self, job: Job) -> bool {
        self.jobs.contains(&job)
    }

    pub fn is_controller(&self) -> bool {
        CONTROLLERS.iter().any(|job| self.does(*job))
    }

    pub fn is_ours(&self) -> bool {
        matches!(self.origin, Origin::StandIn | Origin::Agent | Origin::BuiltIn)
    }

    /// Whether its version may have flags and needs that the rules do not know.
    pub fn has_unknown_version(&self) -> bool {
        match self.origin {
            Origin::Upstream(version) => {
                self.jobs.iter().any(|job| version > job.known_versions().1)
            }
            _ => !self.is_ours(),
        }
    }

    /// Whether its controllers manage only the volumes of their own node.
    pub fn is_per_node(&self) -> Option<bool> {
        match self.origin {
            Origin::Agent | Origin::BuiltIn => {
                Some(!self.elects_leader()? && !self.flags.switch("single-replica", false)?)
            }
            _ => self.flags.switch("node-deployment", false),
        }
    }

    pub fn elects_leader(&self) -> Option<bool> {
        self.flags.switch("leader-election", self.is_shared)
    }

    /// Notes that the container runs on every node. A driver there is considered to be for local volumes.
    pub fn in_daemon_set(self) -> Self {
        Self { is_shared: false, ..self }
    }

    /// Whether its provisioner publishes CSIStorageCapacities, if the driver declares GET_CAPACITY.
    pub fn publishes_capacity(&self) -> Option<bool> {
        let is_automatic =
            matches!(self.origin, Origin::Agent | Origin::BuiltIn) && self.is_per_node()?;
        self.flags.switch("enable-capacity", is_automatic)
    }

    /// Whether a feature gate is on, if the sidecar has this version.
    pub fn gate_in(&self, version: Version, name: &str) -> Option<bool> {
        let gate = self.jobs.iter().find_map(|job| Flag::gate(*job, name))?;
        self.flags.gate(name, gate.default_in(version) == Some("true"))
    }

    /// Whether its provisioner uses the topology of a driver that declares one.
    pub fn uses_topology(&self) -> Option<bool> {
        match self.origin {
            Origin::Upstream(version) => self.gate_in(version, "Topology"),
            Origin::Unversioned | Origin::Other => None,
            _ => self.flags.gate("Topology", true),
        }
    }
}

fn has_registration_path(flags: &Flags) -> bool {
    flags.all("kubelet-registration-path").next().is_some()
}

/// Reads `--controllers`. Other software has such a flag too, with other values.
fn listed_controllers(flags: &Flags) -> Vec<Job> {
    let names = flags.all("controllers").flat_map(|list| list.split(','));
    let jobs = names.map(|name| CONTROLLERS.into_iter().find(|job| job.name() == name));
    jobs.collect::<Option<_>>().unwrap_or_default()
}
