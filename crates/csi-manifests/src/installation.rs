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
use std::{io, ptr};

use serde_json::Value;

use crate::index::ObjectIndex;
use crate::input::IgnoredYaml;
use crate::objects::{entries, is_exported, name, of_kind, text};
use crate::paths::PathLocation;
use crate::recognition::{CONTROLLERS, Job, Sidecar};
use crate::running_driver::{DriverCapabilities, RunningDriver};
use crate::workload::{Container, Workload};

/// A function that validates arguments of the `csi-identity` binary, and returns the reason if they
/// are invalid. The `bool` says whether the arguments are the complete command line.
pub type ArgumentValidator = fn(&[String], bool) -> Result<(), String>;

/// The Kubernetes objects, workloads and CSI drivers in the manifests. The commands
/// `csi-identity verify` and `csi-identity switch` inspect them.
#[derive(Debug)]
pub struct Installation<'a> {
    /// All Kubernetes objects in the manifests.
    pub objects: ObjectIndex<'a>,
    /// The places in the manifests where YAML is ignored or overwritten, such as the first value of
    /// a repeated key.
    pub ignored_yaml: &'a [IgnoredYaml],
    /// The function that validates the command-line arguments of csi-identity containers, or `None`
    /// to skip that validation.
    pub parser: Option<ArgumentValidator>,
    /// A cache of all paths, on the host or in volumes, at which a driver may create its CSI
    /// socket. The first check of `csi-identity verify` that needs the paths computes them.
    pub socket_locations: OnceCell<HashSet<PathLocation>>,
    /// The workloads that have a CSI sidecar.
    pub workloads: Vec<Workload<'a>>,
    /// The workloads that have no CSI sidecar. One of them may still run a driver whose CSI socket
    /// is on the host.
    pub other_workloads: Vec<Workload<'a>>,
    /// The name and capabilities of the running driver that the manifests are compared with.
    pub running: DriverCapabilities<'a>,
    driver_names: Vec<&'a str>,
    /// The CSIDriver objects, StorageClasses and other classes, by the name of their driver.
    objects_by_driver: HashMap<&'a str, Vec<&'a Value>>,
    /// The driver name of each workload that belongs to exactly one driver. The key is the address
    /// of the workload's object.
    driver_by_workload: HashMap<*const Value, &'a str>,
    /// The workloads of each driver, by driver name, as indexes into the field `workloads`. The key
    /// `None` has the workloads whose driver is unknown.
    workloads_by_driver: HashMap<Option<&'a str>, Vec<usize>>,
}

/// One CSI driver in the manifests, with access to its workloads and classes.
#[derive(Clone, Copy, Debug)]
pub struct Driver<'a> {
    /// The name of the driver, or the empty string if the driver is unknown.
    pub name: &'a str,
    /// The driver's CSIDriver object, if the manifests contain that object.
    pub object: Option<&'a Value>,
    /// The capabilities that the driver declares over CSI. They are known only if a running
    /// instance of this driver was queried.
    pub capabilities: DriverCapabilities<'a>,
    installation: &'a Installation<'a>,
}

impl<'a> Installation<'a> {
    /// Finds the workloads and drivers among the objects, and assigns each workload to its driver.
    ///
    /// # Errors
    ///
    /// Fails if the `$(NAME)` references of the containers expand to too much text.
    pub fn new(objects: &'a [Value], running: Option<&'a dyn RunningDriver>) -> io::Result<Self> {
        let running = DriverCapabilities(running);
        let (workloads, other_workloads): (Vec<_>, _) = Workload::all(objects)?
            .into_iter()
            .partition(|workload| workload.sidecars().any(|(_, sidecar)| !sidecar.jobs.is_empty()));
        let driver_names = find_driver_names(objects, &workloads, running);

        let mut driver_by_workload = HashMap::new();
        let mut workloads_by_driver = HashMap::<_, Vec<_>>::new();
        for (index, drivers) in
            drivers_of_each_workload(&workloads, &driver_names).iter().enumerate()
        {
            if drivers.is_empty() {
                workloads_by_driver.entry(None).or_default().push(index);
            }
            if let [only_driver] = drivers[..] {
                driver_by_workload.insert(ptr::from_ref(workloads[index].object), only_driver);
            }
            for driver in drivers {
                workloads_by_driver.entry(Some(*driver)).or_default().push(index);
            }
        }

        Ok(Self {
            objects: ObjectIndex::new(objects, |_| true),
            ignored_yaml: &[],
            parser: None,
            socket_locations: OnceCell::new(),
            workloads,
            other_workloads,
            running,
            driver_names,
            objects_by_driver: group_objects_by_driver(objects),
            driver_by_workload,
            workloads_by_driver,
        })
    }

    /// Whether the manifests contain a pod of a CSI driver.
    ///
    /// A pod without sidecars counts if the manifests have a CSIDriver and the pod mentions the
    /// kubelet's `plugins_registry`, because a driver can register itself.
    pub fn has_driver_pod(&self) -> bool {
        let registers_itself = |workload: &Workload<'_>| {
            workload.mentioned_words().any(|word| word == "plugins_registry")
        };
        !self.workloads.is_empty()
            || (self.objects.has_kind("CSIDriver")
                && self.other_workloads.iter().any(registers_itself))
    }

    /// Returns the workloads that were probably installed together with a CSI driver.
    ///
    /// The result has all workloads with CSI sidecars. It has the other workloads too, unless they
    /// come from `kubectl get`, whose output also contains unrelated software.
    pub fn deployed_workloads(&self) -> impl Iterator<Item = &Workload<'a>> {
        let without_sidecars =
            self.other_workloads.iter().filter(|workload| !is_exported(workload.object));
        self.workloads.iter().chain(without_sidecars)
    }

    /// Returns the title for a report about the manifests, such as `manifests of disk.example.org`.
    pub fn title(&self) -> String {
        let names = self.driver_names.join(", ");
        if names.is_empty() {
            "manifests".into()
        } else {
            format!("manifests of {}", names.escape_debug())
        }
    }

    /// Returns all drivers in the manifests.
    pub fn drivers(&'a self) -> impl Iterator<Item = Driver<'a>> {
        self.driver_names.iter().map(|name| self.driver_named(name))
    }

    /// Returns the driver to which a workload belongs.
    ///
    /// If the driver is unknown, or the workload has several drivers, the result is a placeholder
    /// with an empty name and without a CSIDriver object.
    pub fn driver_of(&'a self, workload: &Workload<'_>) -> Driver<'a> {
        match self.driver_by_workload.get(&ptr::from_ref(workload.object)) {
            Some(name) => self.driver_named(name),
            None => Driver {
                name: "",
                object: None,
                capabilities: DriverCapabilities(None),
                installation: self,
            },
        }
    }

    /// Returns the workloads of a driver. `None` selects the workloads whose driver is unknown.
    fn workloads_of(&'a self, driver: Option<&'a str>) -> impl Iterator<Item = &'a Workload<'a>> {
        let indexes = self.workloads_by_driver.get(&driver).into_iter().flatten();
        indexes.map(|index| &self.workloads[*index])
    }

    /// Returns the objects of one kind, such as `StorageClass`, that belong to a driver.
    fn objects_of(&'a self, driver: &'a str, kind: &'a str) -> impl Iterator<Item = &'a Value> {
        let objects = self.objects_by_driver.get(driver).into_iter().flatten().copied();
        objects.filter(move |object| object["kind"] == kind)
    }

    fn driver_named(&'a self, name: &'a str) -> Driver<'a> {
        let object = self.objects_of(name, "CSIDriver").next();
        let is_running = self.running.name() == Some(name);
        let capabilities = if is_running { self.running } else { DriverCapabilities(None) };
        Driver { name, object, capabilities, installation: self }
    }
}

impl<'a> Driver<'a> {
    /// Returns a field in the `spec` of the CSIDriver, or null if the field or object is missing.
    pub fn spec_field(self, field: &str) -> &'a Value {
        self.object.map_or(&Value::Null, |object| &object["spec"][field])
    }

    /// Returns the workloads that are known to belong to this driver.
    pub fn workloads(self) -> impl Iterator<Item = &'a Workload<'a>> {
        self.installation.workloads_of(Some(self.name))
    }

    /// Returns the driver's classes of one kind, such as `StorageClass` or `VolumeSnapshotClass`.
    pub fn classes(self, kind: &'a str) -> impl Iterator<Item = &'a Value> {
        self.installation.objects_of(self.name, kind)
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
        let modes = entries(self.spec_field("volumeLifecycleModes"));
        !modes.is_empty() && modes.iter().all(|mode| mode == "Ephemeral")
    }

    /// Returns the driver's containers that have the role `job`, such as the provisioner, each with
    /// its workload. Workloads whose driver is unknown are not searched.
    pub fn containers_with_job(
        self,
        job: Job,
    ) -> impl Iterator<Item = (&'a Workload<'a>, &'a Container<'a>, &'a Sidecar)> {
        self.workloads().flat_map(move |workload| {
            workload
                .containers_with_job(job)
                .map(move |(container, sidecar)| (workload, container, sidecar))
        })
    }

    /// Whether the driver has a container with the role `job`, such as the provisioner.
    ///
    /// # Errors
    ///
    /// Returns the reason if no container was found, but the manifests cannot prove that the driver
    /// lacks the container.
    pub fn has_job(self, job: Job) -> Result<bool, String> {
        if self.containers_with_job(job).next().is_some() {
            return Ok(true);
        }
        for workload in self.installation.workloads_of(None) {
            if workload.containers_with_job(job).next().is_some() {
                return Err(format!(
                    "the manifests do not show the driver of {}",
                    workload.kind_and_name
                ));
            }
        }
        // If the driver has no controller at all, its controller pod is probably in another file.
        if CONTROLLERS
            .into_iter()
            .any(|controller| self.containers_with_job(controller).next().is_some())
        {
            Ok(false)
        } else {
            Err(format!("the manifests have no controller of {}", self.name))
        }
    }
}

/// Returns the names of the CSI drivers that the manifests deploy.
///
/// The result has the name of each CSIDriver object. It also has the `provisioner` of each
/// StorageClass, and the name that the `running` driver has returned, if a workload mentions that
/// name. If there is still no name, the result is the name of the `running` driver.
fn find_driver_names<'a>(
    objects: &'a [Value],
    workloads: &[Workload<'_>],
    running: DriverCapabilities<'a>,
) -> Vec<&'a str> {
    let mut names: Vec<_> = of_kind(objects, "CSIDriver").map(name).collect();
    let mut known_names: HashSet<_> = names.iter().copied().collect();
    let provisioners = of_kind(objects, "StorageClass").map(|class| text(&class["provisioner"]));
    let candidates: Vec<_> = provisioners.chain(running.name()).collect();
    let mut unmentioned: HashSet<_> = candidates.iter().copied().collect();
    for word in workloads.iter().flat_map(Workload::mentioned_words) {
        unmentioned.remove(word);
    }
    for candidate in candidates {
        let is_deployed = !candidate.is_empty() && !unmentioned.contains(candidate);
        if is_deployed && known_names.insert(candidate) {
            names.push(candidate);
        }
    }
    if names.is_empty() {
        names.extend(running.name());
    }
    names
}

/// Returns, for each workload, the names of the CSI drivers to which the workload belongs.
///
/// If there is only one driver, all workloads belong to it. Otherwise a workload belongs to the
/// drivers whose names it mentions, or else to the driver of other workloads with the same image.
fn drivers_of_each_workload<'a>(
    workloads: &[Workload<'_>],
    driver_names: &[&'a str],
) -> Vec<Vec<&'a str>> {
    if let [only_driver] = driver_names {
        return vec![vec![*only_driver]; workloads.len()];
    }

    let known_names: HashSet<&'a str> = driver_names.iter().copied().collect();
    let mut drivers_per_workload: Vec<Vec<&'a str>> = Vec::new();
    for workload in workloads {
        let mentioned_drivers: BTreeSet<_> =
            workload.mentioned_words().filter_map(|word| known_names.get(word)).collect();
        drivers_per_workload.push(mentioned_drivers.into_iter().copied().collect());
    }

    // A controller pod often has the driver name only in its binary, but runs the same image as the
    // node pods, which mention the name.
    let mut drivers_by_image = HashMap::<_, BTreeSet<&'a str>>::new();
    for (workload, drivers) in workloads.iter().zip(&drivers_per_workload) {
        for container in workload.driver_candidates() {
            drivers_by_image.entry(container.image).or_default().extend(drivers);
        }
    }
    for (workload, drivers) in workloads.iter().zip(&mut drivers_per_workload) {
        if !drivers.is_empty() {
            continue;
        }
        // Two names for each image are enough to show that the driver is ambiguous.
        let drivers_with_same_image: BTreeSet<_> = workload
            .driver_candidates()
            .flat_map(|container| drivers_by_image[&container.image].iter().take(2))
            .collect();
        if drivers_with_same_image.len() == 1 {
            drivers.extend(drivers_with_same_image);
        }
    }
    drivers_per_workload
}

/// Groups the CSIDriver objects, StorageClasses and other classes by the name of their driver.
/// Equal objects count once, because each release of a chart can repeat them.
fn group_objects_by_driver(objects: &[Value]) -> HashMap<&str, Vec<&Value>> {
    let mut objects_by_driver = HashMap::<_, Vec<_>>::new();
    let mut distinct_objects = HashSet::new();
    for object in objects {
        let driver_name = if object["kind"] == "CSIDriver" {
            Some(name(object))
        } else {
            // The kinds of classes name their driver in different fields.
            ["provisioner", "driver", "driverName"].iter().find_map(|field| object[field].as_str())
        };
        if let Some(driver_name) = driver_name
            && distinct_objects.insert(object)
        {
            objects_by_driver.entry(driver_name).or_default().push(object);
        }
    }
    objects_by_driver
}
