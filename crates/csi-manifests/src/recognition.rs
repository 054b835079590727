//! Recognizes the containers that do the job of a CSI sidecar.
//!
//! A *job* is the role of a sidecar, such as provisioner. The *upstream* sidecars are those of the
//! kubernetes-csi project. The *agent* is the command `csi-identity agent`, which can do several
//! jobs. A container is *switched* if `csi-identity switch` has given it the csi-identity image.

use crate::command_line::ContainerFlags;
use crate::image::{Image, job_named};
use crate::sidecars::go::Syntax;
pub use crate::sidecars::{CONTROLLERS, Job};
use crate::sidecars::{Flag, Version};

/// The environment variable in which `csi-identity switch` records a container's previous image,
/// when it gives the container the csi-identity image.
///
/// The variable identifies the container as a csi-identity container, even if a registry mirror has
/// renamed the image.
pub const REPLACED_IMAGE_VARIABLE: &str = "CSI_IDENTITY_REPLACES";

/// The software that a CSI sidecar container runs: an upstream (kubernetes-csi) sidecar,
/// csi-identity, or something else.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Implementation {
    /// An upstream sidecar of this version. A version that is newer than all known versions is
    /// treated like the newest known version.
    Upstream(Version),
    /// An upstream sidecar whose image does not show its version.
    Unversioned,
    /// An upstream sidecar that is older than all known versions, or a vendor's own software.
    Unsupported,
    /// The csi-identity binary, which runs under the name of an upstream sidecar and takes that
    /// sidecar's flags.
    ReplacementImage,
    /// The container runs the command `csi-identity agent`, which can replace several sidecars at
    /// once.
    Agent,
    /// The container runs a driver that links the csi-identity libraries, and so needs no separate
    /// sidecars.
    LinkedLibraries,
}

/// The roles (such as provisioner), the software and the flags of a container that acts as a CSI
/// sidecar.
#[derive(Debug)]
pub struct Sidecar {
    /// The sidecar roles that the container has, such as provisioner. The list is empty for a
    /// sidecar that this crate does not model, such as the health monitor.
    pub jobs: Vec<Job>,
    pub origin: Implementation,
    pub flags: ContainerFlags,
    /// Whether the container is a driver that links the csi-identity libraries and manages storage
    /// that all nodes share. That kind of driver always uses leader election, without a flag.
    is_shared_storage_driver: bool,
}

impl Sidecar {
    /// Recognizes a sidecar by the name, image and command line of its container.
    ///
    /// `binary` is the first word of the container's `command`, and `arguments` are the remaining
    /// words with the `args`. `is_switched` says whether `csi-identity switch` has replaced the
    /// container's image. Returns `None` if the container is not a sidecar.
    pub fn recognize(
        container_name: &str,
        image: Image<'_>,
        binary: Option<&str>,
        arguments: &[String],
        is_switched: bool,
    ) -> Option<Self> {
        let flags = ContainerFlags::parse(arguments, Syntax::Gnu);
        let has_csi_address = flags.all_values("csi-address").next().is_some();
        let candidate = SidecarCandidate {
            container_name,
            image,
            binary_name: binary.and_then(|path| path.rsplit(['/', '\\']).next()),
            arguments,
            flags,
            has_csi_address,
            is_switched,
        };
        candidate
            .recognize_agent_or_built_in()
            .or_else(|| candidate.recognize_by_upstream_name())
            .or_else(|| candidate.recognize_vendor_sidecar())
            .or_else(|| candidate.recognize_sidecar_without_job())
    }

    /// Whether the container has this sidecar role, such as provisioner.
    pub fn has_job(&self, job: Job) -> bool {
        self.jobs.contains(&job)
    }

    /// Whether the container runs a provisioner, attacher, resizer or snapshotter.
    pub fn is_controller(&self) -> bool {
        CONTROLLERS.iter().any(|job| self.has_job(*job))
    }

    /// Whether the container runs the csi-identity binary or links its libraries.
    pub fn is_csi_identity(&self) -> bool {
        matches!(
            self.origin,
            Implementation::ReplacementImage
                | Implementation::Agent
                | Implementation::LinkedLibraries
        )
    }

    /// Whether the sidecar's version is not among the versions that this crate knows, so that the
    /// sidecar may have unknown flags and may need unknown RBAC permissions.
    pub fn has_unknown_version(&self) -> bool {
        match self.origin {
            Implementation::Upstream(version) => self.jobs.iter().any(|job| {
                let (_, newest) = job.known_versions();
                version > newest
            }),
            Implementation::Unversioned | Implementation::Unsupported => true,
            Implementation::ReplacementImage
            | Implementation::Agent
            | Implementation::LinkedLibraries => false,
        }
    }

    /// Whether the container's provisioner or other controllers manage only the volumes of the node
    /// on which the container runs.
    ///
    /// Returns `None` if the manifests do not show the flags that decide this.
    pub fn is_per_node(&self) -> Option<bool> {
        match self.origin {
            Implementation::Agent | Implementation::LinkedLibraries => {
                if self.elects_leader()? {
                    return Some(false);
                }
                let is_single_replica = self.flags.bool_value("single-replica", false)?;
                Some(!is_single_replica)
            }
            _ => self.flags.bool_value("node-deployment", false),
        }
    }

    /// Whether the container uses leader election, or `None` if the manifests do not show the flag.
    pub fn elects_leader(&self) -> Option<bool> {
        self.flags.bool_value("leader-election", self.is_shared_storage_driver)
    }

    /// Returns this sidecar description, adjusted for a container that runs in a DaemonSet.
    ///
    /// A driver that links the csi-identity libraries and runs on every node is assumed to manage
    /// node-local volumes. So it uses no leader election by default.
    pub fn in_daemon_set(self) -> Self {
        Self { is_shared_storage_driver: false, ..self }
    }

    /// Whether the provisioner publishes CSIStorageCapacity objects for a driver that declares
    /// GET_CAPACITY. Returns `None` if the manifests do not show the flags that decide this.
    pub fn publishes_capacity(&self) -> Option<bool> {
        let is_on_by_default =
            matches!(self.origin, Implementation::Agent | Implementation::LinkedLibraries)
                && self.is_per_node()?;
        self.flags.bool_value("enable-capacity", is_on_by_default)
    }

    /// Whether a feature gate is on. If the flags do not set the gate, the default of the given
    /// upstream version applies.
    ///
    /// Returns `None` if the sidecar has no gate of this name, or if the manifests do not show the
    /// value.
    pub fn gate_is_on_in(&self, version: Version, name: &str) -> Option<bool> {
        let gate = self.jobs.iter().find_map(|job| Flag::gate(*job, name))?;
        let is_on_by_default = gate.default_in(version) == Some("true");
        self.flags.gate_is_on(name, is_on_by_default)
    }

    /// Whether the provisioner has the feature gate `Topology` on, and so uses a driver's topology.
    ///
    /// Returns `None` if the provisioner's version or the value of the gate is unknown.
    pub fn uses_topology(&self) -> Option<bool> {
        match self.origin {
            Implementation::Upstream(version) => self.gate_is_on_in(version, "Topology"),
            Implementation::Unversioned | Implementation::Unsupported => None,
            Implementation::ReplacementImage
            | Implementation::Agent
            | Implementation::LinkedLibraries => self.flags.gate_is_on("Topology", true),
        }
    }
}

/// A container that may be a sidecar, with the properties by which sidecars are recognized.
struct SidecarCandidate<'a> {
    container_name: &'a str,
    image: Image<'a>,
    /// The file name of the binary in the container's `command`, or `None` if the container runs
    /// the entrypoint of its image.
    binary_name: Option<&'a str>,
    arguments: &'a [String],
    /// The container's arguments, parsed as flags. The GNU syntax is assumed, because it is not
    /// known yet which program the container runs.
    flags: ContainerFlags,
    /// Whether the arguments have `--csi-address`, which is typical of the upstream sidecars.
    has_csi_address: bool,
    /// Whether the command `csi-identity switch` has replaced the container's image with the
    /// csi-identity image.
    is_switched: bool,
}

impl SidecarCandidate<'_> {
    /// Recognizes by its flags a container that runs `csi-identity agent`, or a driver that links
    /// the csi-identity libraries. Returns `None` for any other container.
    fn recognize_agent_or_built_in(&self) -> Option<Sidecar> {
        let flags = &self.flags;
        let has_flag = |name| flags.all_values(name).next().is_some();
        let is_agent = self.arguments.first().is_some_and(|command| command == "agent");
        let mut jobs = listed_controllers(flags);

        let has_register = flags.bool_value("register", false) == Some(true);
        let has_path = has_registration_path(flags);
        // Other software may have --register or --kubelet-registration-path, but not both.
        let has_our_flags = is_agent || !jobs.is_empty() || (has_register && has_path);
        if has_our_flags && (has_register || has_path) {
            jobs.push(Job::Registrar);
        }
        let is_our_agent = is_agent && (!jobs.is_empty() || self.image.name == "csi-identity");
        if is_our_agent && has_flag("http-endpoint") {
            jobs.push(Job::LivenessProbe);
        }

        // The combined upstream sidecar has --controllers too, but together with --csi-address.
        let is_combined_upstream_sidecar = !is_agent && self.has_csi_address;
        if jobs.is_empty() || is_combined_upstream_sidecar {
            return None;
        }
        let origin = if is_agent { Implementation::Agent } else { Implementation::LinkedLibraries };
        let is_shared_storage_driver =
            !is_agent && !jobs.contains(&Job::Registrar) && !has_flag("state-dir");
        Some(Sidecar { jobs, origin, flags: flags.clone(), is_shared_storage_driver })
    }

    /// Recognizes a container whose binary, image or container name is the name of an upstream
    /// sidecar, such as `csi-attacher`. Returns `None` for any other container.
    ///
    /// The container runs either the upstream sidecar, or csi-identity under the sidecar's name.
    fn recognize_by_upstream_name(&self) -> Option<Sidecar> {
        let job_of_binary = self.binary_name.and_then(job_named);
        let job_of_image = self.job_of_image();
        let job = job_of_binary.or(job_of_image).or(self.job_of_container_name())?;

        // The tag is the sidecar's version only if the image is named after that sidecar.
        let version = if job_of_image == Some(job) { self.image.version() } else { None };
        let (oldest, _) = job.known_versions();
        let origin = if self.is_switched || self.image.is_csi_identity() {
            Implementation::ReplacementImage
        } else {
            match version {
                None => Implementation::Unversioned,
                Some(version) if version < oldest => Implementation::Unsupported,
                Some(version) => Implementation::Upstream(version),
            }
        };

        // If a shell or another wrapper starts the sidecar, the sidecar's flags are unknown.
        let has_wrapper = self.binary_name.is_some() && job_of_binary.is_none();
        let flags = if has_wrapper {
            ContainerFlags::hidden()
        } else {
            ContainerFlags::parse(self.arguments, Syntax::for_job(job))
        };
        Some(Sidecar { jobs: vec![job], origin, flags, is_shared_storage_driver: false })
    }

    /// Returns the sidecar after which the image is named. An image name with an added prefix or
    /// suffix counts only if the container has `--csi-address`.
    fn job_of_image(&self) -> Option<Job> {
        if let Some(job) = job_named(self.image.name) {
            return Some(job);
        }
        if self.has_csi_address { self.image.job_of_mirrored_name() } else { None }
    }

    /// Returns the sidecar after which the container is named, if the container has
    /// `--csi-address`, no image tag and no `command`.
    ///
    /// This recognizes the sidecars of OpenShift. All images of an OpenShift release have the same
    /// name, and differ only in their digest.
    fn job_of_container_name(&self) -> Option<Job> {
        if self.has_csi_address && self.image.tag.is_empty() && self.binary_name.is_none() {
            job_named(&self.container_name.replace("liveness-probe", "livenessprobe"))
        } else {
            None
        }
    }

    /// Recognizes a storage vendor's own image that seems to have the role of a CSI sidecar.
    /// Returns `None` for any other container.
    ///
    /// The flags in the result are marked as unknown, because the image may parse its flags in any
    /// way.
    fn recognize_vendor_sidecar(&self) -> Option<Sidecar> {
        let jobs: Vec<_> = Job::all().filter(|job| self.seems_to_do(*job)).collect();
        if jobs.is_empty() {
            return None;
        }
        let flags = ContainerFlags::hidden();
        Some(Sidecar {
            jobs,
            origin: Implementation::Unsupported,
            flags,
            is_shared_storage_driver: false,
        })
    }

    /// Whether the container's name, image name, shell script or flags suggest that it has the
    /// sidecar role `job`, such as provisioner.
    fn seems_to_do(&self, job: Job) -> bool {
        let is_in_name =
            self.image.name.contains(job.name()) || self.container_name.contains(job.name());
        let is_in_flags = listed_controllers(&self.flags).contains(&job);
        job_named(self.container_name) == Some(job)
            || self.shell_script_starts(job)
            || (self.has_csi_address && (is_in_name || is_in_flags))
            || (job == Job::Registrar && has_registration_path(&self.flags))
    }

    /// Whether the container runs a shell script that mentions the binary of this sidecar.
    fn shell_script_starts(&self, job: Job) -> bool {
        let is_shell = self.binary_name.is_some_and(|name| name.ends_with("sh"));
        let mut words = self.arguments.iter().flat_map(|script| script.split([' ', '/', '\n']));
        is_shell && words.any(|word| job_named(word) == Some(job))
    }

    /// Recognizes the health monitor and the snapshot metadata sidecar. The result has an empty
    /// list of roles ([`Job`]), because this crate does not model those two sidecars.
    fn recognize_sidecar_without_job(&self) -> Option<Sidecar> {
        let has_known_name = ["health-monitor", "snapshot-metadata"]
            .iter()
            .any(|name| self.image.name.contains(name));
        if !self.has_csi_address || !has_known_name {
            return None;
        }
        Some(Sidecar {
            jobs: Vec::new(),
            origin: Implementation::Unsupported,
            flags: self.flags.clone(),
            is_shared_storage_driver: false,
        })
    }
}

/// Whether the flags include `--kubelet-registration-path`.
fn has_registration_path(flags: &ContainerFlags) -> bool {
    flags.all_values("kubelet-registration-path").next().is_some()
}

/// Returns the controllers that the flag `--controllers` lists.
///
/// The result is empty if any entry is not a CSI controller, because other software has a flag of
/// the same name.
fn listed_controllers(flags: &ContainerFlags) -> Vec<Job> {
    let mut jobs = Vec::new();
    for name in flags.all_values("controllers").flat_map(|list| list.split(',')) {
        let Some(job) = CONTROLLERS.into_iter().find(|job| job.name() == name) else {
            return Vec::new();
        };
        jobs.push(job);
    }
    jobs
}
