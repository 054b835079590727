//! Recognizes the containers that do the job of a CSI sidecar.

use super::flags::{Flags, Syntax};
use super::image::{Image, Version};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Job {
    Provisioner,
    Attacher,
    Resizer,
    Snapshotter,
    Registrar,
    LivenessProbe,
}

pub(super) const CONTROLLERS: [Job; 4] =
    [Job::Provisioner, Job::Attacher, Job::Resizer, Job::Snapshotter];

/// Whose code does the job.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Origin {
    /// An upstream controller in a version whose source the rules follow.
    Upstream(Version),
    /// Any other build that takes the flags of an upstream sidecar.
    Other,
    /// csi-identity under the name of a sidecar.
    StandIn,
    /// `csi-identity agent`
    Agent,
    /// A driver that contains our libraries.
    BuiltIn,
}

#[derive(Debug)]
pub(super) struct Sidecar {
    /// Empty for a sidecar that no rule knows, such as the health monitor.
    pub(super) jobs: Vec<Job>,
    pub(super) origin: Origin,
    pub(super) flags: Flags,
    /// Whether it is a driver for shared storage, which always elects a leader and has no flag for that.
    is_shared: bool,
}

impl Job {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Provisioner => "provisioner",
            Self::Attacher => "attacher",
            Self::Resizer => "resizer",
            Self::Snapshotter => "snapshotter",
            Self::Registrar => "node-driver-registrar",
            Self::LivenessProbe => "livenessprobe",
        }
    }

    fn all() -> impl Iterator<Item = Self> {
        CONTROLLERS.into_iter().chain([Self::Registrar, Self::LivenessProbe])
    }

    /// Finds the job of an upstream image or binary.
    fn named(name: &str) -> Option<Self> {
        let name = name.strip_suffix(".exe").unwrap_or(name);
        let prefixes = ["csi-external-", "csi-", "external-"];
        let short = prefixes.iter().find_map(|prefix| name.strip_prefix(prefix));
        // "provisioner" alone is also the name of other software.
        let fits = |job: &Self| {
            short == Some(job.name()) || (name == job.name() && !CONTROLLERS.contains(job))
        };
        Self::all().find(fits)
    }

    /// Whether the rules follow the source of this version. To add a version, compare its API calls
    /// with the tables in `needs`.
    fn knows(self, version: Version) -> bool {
        // The last release of each major version
        let releases: &[Version] = match self {
            Self::Provisioner => &[(2, 2, 2), (3, 6, 4), (4, 0, 1), (5, 3, 0), (6, 4, 1)],
            Self::Attacher => &[(3, 5, 1), (4, 13, 1)],
            Self::Resizer => &[(1, 14, 0), (2, 3, 1)],
            Self::Snapshotter => &[(4, 2, 1), (5, 0, 1), (6, 3, 4), (7, 0, 2), (8, 7, 1)],
            Self::Registrar | Self::LivenessProbe => &[],
        };
        releases.iter().any(|last| last.0 == version.0 && version <= *last)
    }
}

impl Sidecar {
    /// Returns `None` for any other container. `arguments` is what follows the binary.
    pub(super) fn recognize(
        container: &str,
        image: Image<'_>,
        binary: Option<&str>,
        arguments: &[String],
    ) -> Option<Self> {
        let binary = binary.and_then(|path| path.rsplit(['/', '\\']).next());
        let flags = Flags::parse(arguments, Syntax::Gnu);
        if let Some(ours) = Self::ours(image, arguments, &flags) {
            return Some(ours);
        }
        let of_image = Job::named(image.upstream_name());
        let of_binary = binary.and_then(Job::named);
        if let Some(job) = of_binary.or(of_image) {
            let origin = match image.version().filter(|version| job.knows(*version)) {
                _ if image.repository.contains("csi-identity") => Origin::StandIn,
                _ if of_image != Some(job) => Origin::Other,
                _ if image.is_ours() => Origin::StandIn,
                version => version.map_or(Origin::Other, Origin::Upstream),
            };
            let flags = match job {
                // A shell or another wrapper starts the sidecar.
                _ if binary.is_some() && of_binary.is_none() => Flags::hidden(),
                Job::Provisioner => flags,
                _ => Flags::parse(arguments, Syntax::Go),
            };
            return Some(Self { jobs: vec![job], origin, flags, is_shared: false });
        }

        // A vendor's image. Its name may tell the job, but nothing tells how it reads its flags.
        let has_address = flags.all("csi-address").next().is_some();
        let is_in_script = |job: &Job| {
            let mut words = arguments.iter().flat_map(|script| script.split([' ', '/', '\n']));
            binary.is_some_and(|shell| shell.ends_with("sh"))
                && words.any(|word| Job::named(word) == Some(*job))
        };
        let jobs: Vec<_> = Job::all()
            .filter(|job| {
                let is_in_name = image.name.contains(job.name()) || container.contains(job.name());
                Job::named(container) == Some(*job)
                    || is_in_script(job)
                    || (has_address && (is_in_name || controllers(&flags).contains(job)))
                    || (*job == Job::Registrar && registers(&flags))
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
    fn ours(image: Image<'_>, arguments: &[String], flags: &Flags) -> Option<Self> {
        let mut jobs = controllers(flags);
        let has = |flag| flags.all(flag).next().is_some();
        let is_agent = arguments.first().is_some_and(|command| command == "agent");
        let has_register = flags.switch("register", false) == Some(true);
        // Other software may have --register or --kubelet-registration-path, but not both.
        let is_recognized = is_agent || !jobs.is_empty() || (has_register && registers(flags));
        if is_recognized && (has_register || registers(flags)) {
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

    pub(super) fn does(&self, job: Job) -> bool {
        self.jobs.contains(&job)
    }

    pub(super) fn is_controller(&self) -> bool {
        CONTROLLERS.iter().any(|job| self.does(*job))
    }

    pub(super) fn is_ours(&self) -> bool {
        matches!(self.origin, Origin::StandIn | Origin::Agent | Origin::BuiltIn)
    }

    /// Whether its controllers manage only the volumes of their own node.
    pub(super) fn is_per_node(&self) -> Option<bool> {
        match self.origin {
            Origin::Agent | Origin::BuiltIn => self.elects_leader().map(|elects| !elects),
            _ => self.flags.switch("node-deployment", false),
        }
    }

    pub(super) fn elects_leader(&self) -> Option<bool> {
        self.flags.switch("leader-election", self.is_shared)
    }

    /// Notes that the container runs on every node. A driver there is considered to be for local volumes.
    pub(super) fn in_daemon_set(self) -> Self {
        Self { is_shared: false, ..self }
    }

    /// Whether its provisioner publishes CSIStorageCapacities, if the driver declares GET_CAPACITY.
    pub(super) fn publishes_capacity(&self) -> Option<bool> {
        let is_automatic =
            matches!(self.origin, Origin::Agent | Origin::BuiltIn) && self.is_per_node()?;
        self.flags.switch("enable-capacity", is_automatic)
    }

    /// Whether its provisioner uses the topology of a driver that declares one.
    pub(super) fn uses_topology(&self) -> Option<bool> {
        match self.origin {
            Origin::Upstream(version) => self.flags.gate("Topology", version >= (5, 0, 0)),
            Origin::Other => None,
            _ => self.flags.gate("Topology", true),
        }
    }
}

fn registers(flags: &Flags) -> bool {
    flags.all("kubelet-registration-path").next().is_some()
}

/// Reads `--controllers`. Other software has such a flag too, with other values.
fn controllers(flags: &Flags) -> Vec<Job> {
    let names = flags.all("controllers").flat_map(|list| list.split(','));
    let jobs = names.map(|name| CONTROLLERS.into_iter().find(|job| job.name() == name));
    jobs.collect::<Option<_>>().unwrap_or_default()
}
