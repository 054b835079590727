//! Finds the drivers in the manifests, and the workloads and classes of each driver.
//!
//! One input can contain several drivers, and Kubernetes has no field that links a workload to its
//! driver. A workload with sidecars is therefore assigned by the first rule that applies:
//!
//! 1. If the input has only one driver, every workload belongs to that driver.
//! 2. A workload belongs to each driver whose name occurs in its arguments, environment variables
//!    or host paths.
//! 3. A workload belongs to the driver of the workloads that run the same driver image, if that
//!    gives exactly one driver.
//!
//! Otherwise the driver of the workload is unknown.

use std::cell::OnceCell;
use std::collections::{BTreeSet, HashMap, HashSet};
use std::ptr;

use serde_json::Value;

use crate::declared::{Declared, RunningDriver};
use crate::index::Index;
use crate::input::Loss;
use crate::objects::{entries, is_exported, name, of_kind, text};
use crate::paths::Place;
use crate::sidecar::{CONTROLLERS, Job, Sidecar};
use crate::workload::{Container, Workload};

/// A function that validates arguments of the `csi-identity` binary, and returns the reason if they
/// are invalid. The `bool` says whether the arguments are the complete command line.
pub type Parser = fn(&[String], bool) -> Result<(), String>;

/// The objects, workloads and drivers in the manifests, which `verify` and `switch` inspect.
#[derive(Debug)]
pub struct Installation<'a> {
    /// All Kubernetes objects in the manifests.
    pub objects: Index<'a>,
    /// The parts of the manifests that have no effect, such as repeated YAML keys.
    pub losses: &'a [Loss],
    /// The function that validates the arguments of csi-identity containers, if the caller has set
    /// this field.
    pub parser: Option<Parser>,
    /// A cache of all locations at which a driver may create its socket. The first rule of `verify`
    /// that needs these locations computes them.
    pub sockets: OnceCell<HashSet<Place>>,
    /// The workloads that have a CSI sidecar.
    pub workloads: Vec<Workload<'a>>,
    /// The workloads that have no CSI sidecar. These workloads may still serve a driver's socket on
    /// the host.
    pub other_workloads: Vec<Workload<'a>>,
    /// The name and capabilities of the running driver that the manifests are compared with.
    pub running: Declared<'a>,
    names: Vec<&'a str>,
    /// The CSIDriver and the classes, by the name of their driver.
    by_driver: HashMap<&'a str, Vec<&'a Value>>,
    /// The name of the driver, by the address of a workload that has exactly one driver.
    owners: HashMap<*const Value, &'a str>,
    /// The positions of the workloads, by their driver. `None` if the manifests do not show the driver.
    members: HashMap<Option<&'a str>, Vec<usize>>,
}

/// One CSI driver in the manifests, with access to its workloads and classes.
#[derive(Clone, Copy, Debug)]
pub struct Driver<'a> {
    /// The name of the driver, or the empty string if the driver is unknown.
    pub name: &'a str,
    /// The driver's CSIDriver object, if the manifests contain that object.
    pub object: Option<&'a Value>,
    /// The capabilities that the driver declares. They are known only if this driver is running.
    pub declared: Declared<'a>,
    all: &'a Installation<'a>,
}

impl<'a> Installation<'a> {
    /// Finds the workloads and drivers among the objects, and assigns each workload to its driver.
    pub fn new(objects: &'a [Value], running: Option<&'a dyn RunningDriver>) -> Self {
        let running = Declared(running);
        let (workloads, other_workloads): (Vec<_>, _) = Workload::all(objects)
            .into_iter()
            .partition(|workload| workload.sidecars().any(|(_, sidecar)| !sidecar.jobs.is_empty()));

        let mut names: Vec<_> = of_kind(objects, "CSIDriver").map(name).collect();
        let of_classes = of_kind(objects, "StorageClass").map(|class| text(&class["provisioner"]));
        let deployed: HashSet<_> =
            workloads.iter().flat_map(Workload::mentioned).map(String::as_str).collect();
        let mut known: HashSet<_> = names.iter().copied().collect();
        let candidates = of_classes.chain(running.name()).filter(|name| !name.is_empty());
        names.extend(candidates.filter(|name| deployed.contains(name) && known.insert(name)));
        if names.is_empty() {
            names.extend(running.name());
        }

        let mentioned = |workload: &Workload<'_>| -> Vec<_> {
            let own = workload.mentioned().iter().filter_map(|word| known.get(word.as_str()));
            if names.len() == 1 { names.clone() } else { own.copied().collect() }
        };
        let direct: Vec<_> = workloads.iter().map(mentioned).collect();
        // A controller often has the name only in its code, but shares its image with the node pods.
        let mut by_image = HashMap::<_, BTreeSet<&str>>::new();
        for (workload, own) in workloads.iter().zip(&direct) {
            workload
                .drivers()
                .for_each(|driver| by_image.entry(driver.image).or_default().extend(own));
        }
        let mut owners = HashMap::new();
        let mut members = HashMap::<_, Vec<_>>::new();
        for (position, (workload, mut own)) in workloads.iter().zip(direct).enumerate() {
            let related =
                workload.drivers().flat_map(|driver| by_image[&driver.image].iter().take(2));
            let related: BTreeSet<_> = related.collect();
            if own.is_empty() && related.len() == 1 {
                own.extend(related);
            }
            match own[..] {
                [] => members.entry(None).or_default().push(position),
                [only] => _ = owners.insert(ptr::from_ref(workload.object), only),
                _ => {}
            }
            own.into_iter().for_each(|name| members.entry(Some(name)).or_default().push(position));
        }
        let mut by_driver = HashMap::<_, Vec<_>>::new();
        for object in objects {
            let of_class = ["provisioner", "driver", "driverName"]
                .iter()
                .find_map(|field| object[field].as_str());
            if let Some(driver) = (object["kind"] == "CSIDriver").then(|| name(object)).or(of_class)
            {
                by_driver.entry(driver).or_default().push(object);
            }
        }
        Self {
            objects: Index::new(objects, |_| true),
            losses: &[],
            parser: None,
            sockets: OnceCell::new(),
            members,
            workloads,
            other_workloads,
            running,
            names,
            by_driver,
            owners,
        }
    }

    /// Whether the manifests contain a pod of a CSI driver.
    ///
    /// A pod without sidecars counts if the manifests have a CSIDriver and the pod mentions the
    /// kubelet's `plugins_registry`, because a driver can register itself.
    pub fn has_pod(&self) -> bool {
        let registers = |workload: &Workload<'_>| workload.mentioned().contains("plugins_registry");
        !self.workloads.is_empty()
            || (self.objects.has("CSIDriver") && self.other_workloads.iter().any(registers))
    }

    /// Returns the workloads that are part of the drivers' deployment.
    ///
    /// The result omits the workloads without sidecars that were exported from a cluster, because
    /// an export also contains unrelated software.
    pub fn own_workloads(&self) -> impl Iterator<Item = &Workload<'a>> {
        let others = self.other_workloads.iter().filter(|other| !is_exported(other.object));
        self.workloads.iter().chain(others)
    }

    /// Returns the title for a report about the manifests, such as `manifests of disk.example.org`.
    pub fn title(&self) -> String {
        let names = self.names.join(", ");
        if names.is_empty() {
            "manifests".into()
        } else {
            format!("manifests of {}", names.escape_debug())
        }
    }

    /// Returns all drivers in the manifests.
    pub fn drivers(&'a self) -> impl Iterator<Item = Driver<'a>> {
        self.names.iter().map(|name| self.driver_named(name))
    }

    /// Returns the driver to which a workload belongs.
    ///
    /// If the driver is unknown, or the workload has several drivers, the result is a placeholder
    /// with an empty name and without a CSIDriver object.
    pub fn driver_of(&'a self, workload: &Workload<'_>) -> Driver<'a> {
        match self.owners.get(&ptr::from_ref(workload.object)) {
            Some(name) => self.driver_named(name),
            _ => Driver { name: "", object: None, declared: Declared(None), all: self },
        }
    }

    /// Returns the workloads of a driver. `None` selects the workloads whose driver is unknown.
    fn workloads_of(&'a self, driver: Option<&'a str>) -> impl Iterator<Item = &'a Workload<'a>> {
        self.members.get(&driver).into_iter().flatten().map(|position| &self.workloads[*position])
    }

    /// Returns the objects of one kind, such as `StorageClass`, that belong to a driver.
    fn objects_of(&'a self, driver: &'a str, kind: &'a str) -> impl Iterator<Item = &'a Value> {
        let objects = self.by_driver.get(driver).into_iter().flatten().copied();
        objects.filter(move |object| object["kind"] == kind)
    }

    fn driver_named(&'a self, driver: &'a str) -> Driver<'a> {
        let object = self.objects_of(driver, "CSIDriver").next();
        let is_running = self.running.name() == Some(driver);
        let declared = if is_running { self.running } else { Declared(None) };
        Driver { name: driver, object, declared, all: self }
    }
}

impl<'a> Driver<'a> {
    /// Returns a field in the `spec` of the CSIDriver, or null if the field or object is missing.
    pub fn spec(self, field: &str) -> &'a Value {
        self.object.map_or(&Value::Null, |object| &object["spec"][field])
    }

    /// Returns the workloads that are known to belong to this driver.
    pub fn workloads(self) -> impl Iterator<Item = &'a Workload<'a>> {
        self.all.workloads_of(Some(self.name))
    }

    /// Returns the driver's classes of one kind, such as `StorageClass` or `VolumeSnapshotClass`.
    pub fn classes(self, kind: &'a str) -> impl Iterator<Item = &'a Value> {
        self.all.objects_of(self.name, kind)
    }

    /// Whether the manifests have a class of this kind, such as `StorageClass`, for the driver.
    pub fn has_class(self, kind: &'a str) -> bool {
        self.classes(kind).next().is_some()
    }

    /// Whether a StorageClass of the driver has the binding mode `WaitForFirstConsumer`, in which
    /// the scheduler selects the node for a new volume.
    pub fn waits_for_consumer(self) -> bool {
        self.classes("StorageClass")
            .any(|class| class["volumeBindingMode"] == "WaitForFirstConsumer")
    }

    /// Whether the CSIDriver allows only ephemeral inline volumes, and no PVs.
    pub fn has_only_inline_volumes(self) -> bool {
        let modes = entries(self.spec("volumeLifecycleModes"));
        !modes.is_empty() && modes.iter().all(|mode| mode == "Ephemeral")
    }

    /// Returns the containers that do a sidecar's job, such as provisioning, in the workloads that
    /// are known to belong to this driver.
    pub fn doing(
        self,
        job: Job,
    ) -> impl Iterator<Item = (&'a Workload<'a>, &'a Container<'a>, &'a Sidecar)> {
        self.all.workloads_of(Some(self.name)).flat_map(move |workload| {
            workload.doing(job).map(move |(container, sidecar)| (workload, container, sidecar))
        })
    }

    /// Whether the driver has a container that does a sidecar's job, such as provisioning.
    ///
    /// # Errors
    ///
    /// Returns the reason if no container was found, but the manifests cannot prove that the driver
    /// lacks the container.
    pub fn has(self, job: Job) -> Result<bool, String> {
        if self.doing(job).next().is_some() {
            return Ok(true);
        }
        for workload in self.all.workloads_of(None) {
            if workload.doing(job).next().is_some() {
                return Err(format!("the manifests do not show the driver of {}", workload.label));
            }
        }
        // Without any controller, the controller pod is probably in another file.
        if CONTROLLERS.into_iter().any(|controller| self.doing(controller).next().is_some()) {
            Ok(false)
        } else {
            Err(format!("the manifests have no controller of {}", self.name))
        }
    }
}
