//! Finds the drivers in the manifests, and the pods and classes of each driver.

use std::collections::HashMap;

use serde_json::Value;

use super::declared::Declared;
use super::sidecar::{CONTROLLERS, Job, Sidecar};
use super::workload::{Container, Workload};
use crate::Observation;
use crate::verify::objects::{entries, name, of_kind, text};

/// Everything that the rules look at.
#[derive(Debug)]
pub(super) struct Installation<'a> {
    pub(super) objects: &'a [Value],
    /// The workloads that have a sidecar.
    pub(super) workloads: Vec<Workload<'a>>,
    /// The other workloads. One of them may serve a socket on the host.
    pub(super) other_workloads: Vec<Workload<'a>>,
    pub(super) running: Declared<'a>,
    names: Vec<&'a str>,
    /// The CSIDriver and the classes, by the name of their driver.
    by_driver: HashMap<&'a str, Vec<&'a Value>>,
    /// For each workload, the names of its drivers. Empty if the manifests do not tell.
    owners: Vec<Vec<&'a str>>,
}

/// The objects of one driver.
#[derive(Clone, Copy, Debug)]
pub(super) struct Driver<'a> {
    pub(super) name: &'a str,
    /// Its CSIDriver.
    pub(super) object: Option<&'a Value>,
    pub(super) declared: Declared<'a>,
    all: &'a Installation<'a>,
}

impl<'a> Installation<'a> {
    pub(super) fn new(objects: &'a [Value], running: Option<&'a Observation>) -> Self {
        let running = Declared(running);
        let (workloads, other_workloads): (Vec<_>, _) = Workload::all(objects)
            .into_iter()
            .partition(|workload| workload.sidecars().any(|(_, sidecar)| !sidecar.jobs.is_empty()));

        let mut names: Vec<_> = of_kind(objects, "CSIDriver").map(name).collect();
        let of_classes = of_kind(objects, "StorageClass").map(|class| text(&class["provisioner"]));
        for candidate in of_classes.chain(running.name()).filter(|name| !name.is_empty()) {
            let is_deployed = workloads.iter().any(|workload| workload.mentions(candidate));
            if is_deployed && !names.contains(&candidate) {
                names.push(candidate);
            }
        }
        if names.is_empty() {
            names.extend(running.name());
        }

        let mentioned = |workload: &Workload<'_>| -> Vec<_> {
            let is_its = |name: &&str| names.len() == 1 || workload.mentions(name);
            names.iter().copied().filter(is_its).collect()
        };
        let direct: Vec<_> = workloads.iter().map(mentioned).collect();
        // A controller often has the name only in its code, but shares its image with the node pods.
        let owners = workloads.iter().zip(&direct).map(|(workload, own)| {
            if !own.is_empty() {
                return own.clone();
            }
            let related =
                workloads.iter().zip(&direct).filter(|(other, _)| share_driver(workload, other));
            let mut names: Vec<_> = related.flat_map(|(_, names)| names).copied().collect();
            names.dedup();
            if names.len() == 1 { names } else { Vec::new() }
        });
        let owners = owners.collect();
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
        Self { objects, workloads, other_workloads, running, names, by_driver, owners }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.workloads.is_empty() && of_kind(self.objects, "CSIDriver").next().is_none()
    }

    pub(super) fn title(&self) -> String {
        let names = self.names.join(", ");
        if names.is_empty() {
            "manifests".into()
        } else {
            format!("manifests of {}", names.escape_debug())
        }
    }

    pub(super) fn drivers(&'a self) -> impl Iterator<Item = Driver<'a>> {
        self.names.iter().map(|name| self.driver(name))
    }

    /// Returns the driver of a workload. If that is not known, the result has no objects.
    pub(super) fn driver_of(&'a self, workload: &Workload<'_>) -> Driver<'a> {
        let mut owners = self.workloads.iter().zip(&self.owners);
        match owners.find(|(other, _)| std::ptr::eq(other.object, workload.object)) {
            Some((_, names)) if names.len() == 1 => self.driver(names[0]),
            _ => Driver { name: "", object: None, declared: Declared(None), all: self },
        }
    }

    fn objects_of(&'a self, driver: &'a str, kind: &'a str) -> impl Iterator<Item = &'a Value> {
        let objects = self.by_driver.get(driver).into_iter().flatten().copied();
        objects.filter(move |object| object["kind"] == kind)
    }

    fn driver(&'a self, driver: &'a str) -> Driver<'a> {
        let object = self.objects_of(driver, "CSIDriver").next();
        let is_running = self.running.name() == Some(driver);
        let declared = if is_running { self.running } else { Declared(None) };
        Driver { name: driver, object, declared, all: self }
    }
}

impl<'a> Driver<'a> {
    /// Returns a field of the CSIDriver's specification, or null.
    pub(super) fn spec(self, field: &str) -> &'a Value {
        self.object.map_or(&Value::Null, |object| &object["spec"][field])
    }

    /// Returns the case of a finding about the driver as a whole.
    pub(super) fn case(self) -> String {
        format!("CSIDriver/{}", self.name)
    }

    /// Returns its StorageClasses, VolumeSnapshotClasses or other classes.
    pub(super) fn classes(self, kind: &'a str) -> impl Iterator<Item = &'a Value> {
        self.all.objects_of(self.name, kind)
    }

    pub(super) fn has_class(self, kind: &'a str) -> bool {
        self.classes(kind).next().is_some()
    }

    /// Whether the scheduler chooses the node for the volumes of one of its StorageClasses.
    pub(super) fn waits_for_consumer(self) -> bool {
        self.classes("StorageClass")
            .any(|class| class["volumeBindingMode"] == "WaitForFirstConsumer")
    }

    pub(super) fn has_only_inline_volumes(self) -> bool {
        let modes = entries(self.spec("volumeLifecycleModes"));
        !modes.is_empty() && modes.iter().all(|mode| mode == "Ephemeral")
    }

    /// Returns the containers that surely do a job for this driver.
    pub(super) fn doing(
        self,
        job: Job,
    ) -> impl Iterator<Item = (&'a Workload<'a>, &'a Container<'a>, &'a Sidecar)> {
        let workloads = self.all.workloads.iter().zip(&self.all.owners);
        let own = workloads.filter(move |(_, names)| names.contains(&self.name));
        own.flat_map(move |(workload, _)| {
            workload.doing(job).map(move |(container, sidecar)| (workload, container, sidecar))
        })
    }

    /// Whether a container does a job for this driver.
    ///
    /// # Errors
    ///
    /// Returns the reason if the manifests cannot show that the job is missing.
    pub(super) fn has(self, job: Job) -> Result<bool, String> {
        if self.doing(job).next().is_some() {
            return Ok(true);
        }
        for (workload, names) in self.all.workloads.iter().zip(&self.all.owners) {
            if names.is_empty() && workload.doing(job).next().is_some() {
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

fn share_driver(one: &Workload<'_>, other: &Workload<'_>) -> bool {
    one.drivers().any(|driver| other.drivers().any(|candidate| candidate.image == driver.image))
}
