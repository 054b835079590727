//! Finds the drivers in the manifests, and the pods and classes of each driver.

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

/// Takes arguments of `csi-identity` and whether they are complete, and returns why they are invalid.
pub type Parser = fn(&[String], bool) -> Result<(), String>;

/// Everything that the rules look at.
#[derive(Debug)]
pub struct Installation<'a> {
    pub objects: Index<'a>,
    pub losses: &'a [Loss],
    pub parser: Option<Parser>,
    /// Where any driver may listen. A rule fills this in when it needs it.
    pub sockets: OnceCell<HashSet<Place>>,
    /// The workloads that have a sidecar.
    pub workloads: Vec<Workload<'a>>,
    /// The other workloads. One of them may serve a socket on the host.
    pub other_workloads: Vec<Workload<'a>>,
    pub running: Declared<'a>,
    names: Vec<&'a str>,
    /// The CSIDriver and the classes, by the name of their driver.
    by_driver: HashMap<&'a str, Vec<&'a Value>>,
    /// The name of the driver, by the address of a workload that has exactly one driver.
    owners: HashMap<*const Value, &'a str>,
    /// The positions of the workloads, by their driver. `None` if the manifests do not show the driver.
    members: HashMap<Option<&'a str>, Vec<usize>>,
}

/// The objects of one driver.
#[derive(Clone, Copy, Debug)]
pub struct Driver<'a> {
    pub name: &'a str,
    /// Its CSIDriver.
    pub object: Option<&'a Value>,
    pub declared: Declared<'a>,
    all: &'a Installation<'a>,
}

impl<'a> Installation<'a> {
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

    /// A driver without sidecars registers itself.
    pub fn has_pod(&self) -> bool {
        let registers = |workload: &Workload<'_>| workload.mentioned().contains("plugins_registry");
        !self.workloads.is_empty()
            || (self.objects.has("CSIDriver") && self.other_workloads.iter().any(registers))
    }

    /// Returns the workloads with and without sidecars, except the other software in a cluster's export.
    pub fn own_workloads(&self) -> impl Iterator<Item = &Workload<'a>> {
        let others = self.other_workloads.iter().filter(|other| !is_exported(other.object));
        self.workloads.iter().chain(others)
    }

    pub fn title(&self) -> String {
        let names = self.names.join(", ");
        if names.is_empty() {
            "manifests".into()
        } else {
            format!("manifests of {}", names.escape_debug())
        }
    }

    pub fn drivers(&'a self) -> impl Iterator<Item = Driver<'a>> {
        self.names.iter().map(|name| self.driver_named(name))
    }

    /// Returns the driver of a workload. If that is not known, the result has no objects.
    pub fn driver_of(&'a self, workload: &Workload<'_>) -> Driver<'a> {
        match self.owners.get(&ptr::from_ref(workload.object)) {
            Some(name) => self.driver_named(name),
            _ => Driver { name: "", object: None, declared: Declared(None), all: self },
        }
    }

    fn workloads_of(&'a self, driver: Option<&'a str>) -> impl Iterator<Item = &'a Workload<'a>> {
        self.members.get(&driver).into_iter().flatten().map(|position| &self.workloads[*position])
    }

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
    /// Returns a field of the CSIDriver's specification, or null.
    pub fn spec(self, field: &str) -> &'a Value {
        self.object.map_or(&Value::Null, |object| &object["spec"][field])
    }

    /// Returns the workloads that surely belong to this driver.
    pub fn workloads(self) -> impl Iterator<Item = &'a Workload<'a>> {
        self.all.workloads_of(Some(self.name))
    }

    /// Returns its StorageClasses, VolumeSnapshotClasses or other classes.
    pub fn classes(self, kind: &'a str) -> impl Iterator<Item = &'a Value> {
        self.all.objects_of(self.name, kind)
    }

    pub fn has_class(self, kind: &'a str) -> bool {
        self.classes(kind).next().is_some()
    }

    /// Whether the scheduler chooses the node for the volumes of one of its StorageClasses.
    pub fn waits_for_consumer(self) -> bool {
        self.classes("StorageClass")
            .any(|class| class["volumeBindingMode"] == "WaitForFirstConsumer")
    }

    pub fn has_only_inline_volumes(self) -> bool {
        let modes = entries(self.spec("volumeLifecycleModes"));
        !modes.is_empty() && modes.iter().all(|mode| mode == "Ephemeral")
    }

    /// Returns the containers that surely do a job for this driver.
    pub fn doing(
        self,
        job: Job,
    ) -> impl Iterator<Item = (&'a Workload<'a>, &'a Container<'a>, &'a Sidecar)> {
        self.all.workloads_of(Some(self.name)).flat_map(move |workload| {
            workload.doing(job).map(move |(container, sidecar)| (workload, container, sidecar))
        })
    }

    /// Whether a container does a job for this driver.
    ///
    /// # Errors
    ///
    /// Returns the reason if the manifests cannot show that the job is missing.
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
