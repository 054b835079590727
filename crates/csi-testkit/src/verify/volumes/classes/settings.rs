//! Chooses the classes of one driver and the secrets of each RPC, as the sidecars would.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use serde_json::Value;

use super::key_value_files::{RPCS_WITH_SECRETS, StringMap};
use super::{Classes, Secret, string_map, text_at};
use csi_manifests::objects::invalid_data;
use csi_manifests::reserved_parameters::{
    RESERVED_PREFIX, ReservedParameters, SNAPSHOT_CLASS_PARAMETERS, STORAGE_CLASS_PARAMETERS,
};

/// The top-level fields that a StorageClass or a VolumeSnapshotClass can have.
const CLASS_FIELDS: [&str; 12] = [
    "apiVersion",
    "kind",
    "metadata",
    "parameters",
    "provisioner",
    "mountOptions",
    "reclaimPolicy",
    "allowVolumeExpansion",
    "volumeBindingMode",
    "allowedTopologies",
    "driver",
    "deletionPolicy",
];

/// The parameters, mount options and secrets that the driver gets in its requests.
#[derive(Default)]
pub(in super::super) struct RequestSettings {
    pub(in super::super) parameters: StringMap,
    pub(in super::super) snapshot_parameters: StringMap,
    /// Whether the user has given a VolumeSnapshotClass or parameters for snapshots.
    pub(in super::super) has_snapshot_class: bool,
    pub(in super::super) fs_type: String,
    pub(in super::super) mount_options: Vec<String>,
    /// Whether the CSIDriver sets `podInfoOnMount`.
    pub(in super::super) has_pod_info: bool,
    /// The messages that tell the user which StorageClasses, VolumeSnapshotClasses and Secrets from
    /// the input files are used, and which are not.
    pub(in super::super) remarks: Vec<String>,
    /// The secrets to send, by RPC name.
    secrets: BTreeMap<&'static str, StringMap>,
}

/// The name and namespace by which a class refers to a Secret. Both may have placeholders such as
/// `${pvc.name}`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct SecretReference<'a> {
    name: &'a str,
    namespace: &'a str,
}

impl RequestSettings {
    /// Returns the secrets to send with an RPC such as `CreateVolume`.
    pub(in super::super) fn secrets(&self, rpc: &str) -> StringMap {
        self.secrets.get(rpc).cloned().unwrap_or_default()
    }
}

impl Classes {
    /// Selects the classes and secrets of the driver with this name, and returns the settings for
    /// its requests.
    pub(in super::super) fn for_driver(&self, driver: &str) -> io::Result<RequestSettings> {
        let mut settings = RequestSettings::default();
        let storage = self.select_class("StorageClass", driver, &mut settings.remarks)?;
        let snapshot = self.select_class("VolumeSnapshotClass", driver, &mut settings.remarks)?;
        let is_used =
            |name: &&String| storage.iter().chain(&snapshot).any(|class| name_of(class) == *name);
        if let Some(name) = self.chosen_names.iter().find(|name| !is_used(name)) {
            return Err(invalid_data(format!(
                "the files have no class {name:?} for the driver {driver:?}"
            )));
        }
        let for_volumes = class_parameters(storage, &self.parameters, &STORAGE_CLASS_PARAMETERS)?;
        let for_snapshots =
            class_parameters(snapshot, &self.snapshot_parameters, &SNAPSHOT_CLASS_PARAMETERS)?;

        let references = RPCS_WITH_SECRETS.map(|(rpc, purpose)| {
            let is_for_snapshots = purpose.starts_with("snapshotter");
            let found = secret_reference(
                if is_for_snapshots { &for_snapshots } else { &for_volumes },
                purpose,
            );
            (rpc, found)
        });
        self.assign_secrets(&references, &mut settings)?;

        let fs_type =
            [&format!("{RESERVED_PREFIX}fstype"), "fstype"].into_iter().find_map(|wanted| {
                for_volumes.iter().find(|(key, _)| key.eq_ignore_ascii_case(wanted))
            });
        settings.fs_type = fs_type.map(|(_, name)| name.clone()).unwrap_or_default();
        settings.has_snapshot_class = snapshot.is_some() || self.snapshot_parameters.is_some();
        settings.mount_options = mount_options(storage)?;
        settings.has_pod_info = self.objects.iter().any(|object| {
            text_at(object, "/kind") == "CSIDriver"
                && name_of(object) == driver
                && object["spec"]["podInfoOnMount"] == true
        });
        settings.parameters =
            parameters_for_driver(for_volumes, storage.is_some(), &mut settings.remarks);
        settings.snapshot_parameters =
            parameters_for_driver(for_snapshots, snapshot.is_some(), &mut settings.remarks);
        Ok(settings)
    }

    /// Returns the driver's StorageClass or VolumeSnapshotClass, depending on `kind`, or `None` if
    /// the user's files have none. Fails if several classes match, or if a class seems to misspell
    /// the driver's name.
    fn select_class(
        &self,
        kind: &str,
        driver: &str,
        remarks: &mut Vec<String>,
    ) -> io::Result<Option<&Value>> {
        let of_kind = self.objects.iter().filter(|object| text_at(object, "/kind") == kind);
        let (mut own_classes, others): (Vec<_>, Vec<_>) =
            of_kind.partition(|class| driver_of(class) == driver);
        let is_chosen =
            |class: &&Value| self.chosen_names.iter().any(|name| name == name_of(class));
        if own_classes.iter().any(is_chosen) {
            own_classes.retain(is_chosen);
        }
        // A VolumeSnapshotClass may belong to another driver that has a StorageClass. Any other
        // class with a different driver name is probably misspelled.
        let belongs_to_other_driver = |class: &&&Value| {
            let mut siblings =
                self.objects.iter().filter(|other| text_at(other, "/kind") == "StorageClass");
            kind != "StorageClass" && siblings.any(|other| driver_of(other) == driver_of(class))
        };
        match (&own_classes[..], others.iter().find(|class| !belongs_to_other_driver(class))) {
            ([], Some(other)) => Err(invalid_data(format!(
                "the {kind} is for {:?}, but the driver is {driver:?}",
                driver_of(other)
            ))),
            ([], None) => Ok(None),
            ([class], _) => {
                remarks.push(format!("using the {kind} {:?}", name_of(class)));
                Ok(Some(class))
            }
            (several, _) => {
                let names: Vec<_> = several.iter().map(|class| name_of(class)).collect();
                Err(invalid_data(format!(
                    "expected one {kind} for the driver, got {names:?}; select one with \
                     --class-name"
                )))
            }
        }
    }

    /// Stores in `settings` which secrets each RPC gets. If no StorageClass or VolumeSnapshotClass
    /// refers to a Secret, each RPC gets all secrets that the user has given with `--secrets`.
    fn assign_secrets(
        &self,
        references: &[(&'static str, Option<SecretReference>)],
        settings: &mut RequestSettings,
    ) -> io::Result<()> {
        let all_references: BTreeSet<_> =
            references.iter().filter_map(|(_, reference)| *reference).collect();
        for SecretReference { name, .. } in
            all_references.iter().filter(|reference| reference.namespace.is_empty())
        {
            let remark = format!(
                "warning: the sidecars reject a class without the namespace of the Secret {name:?}"
            );
            settings.remarks.push(remark);
        }
        let mut used = Vec::new();
        for &(rpc, reference) in references {
            let secrets = match (self.secrets_by_rpc.get(rpc), reference) {
                (Some(values), _) => {
                    settings.secrets.insert(rpc, values.clone());
                    continue;
                }
                (None, None) if all_references.is_empty() => self.explicit_secrets().collect(),
                (None, None) => continue,
                (None, Some(reference)) => match self.find_secrets(reference, &all_references) {
                    // csi-sanity's file says which RPCs get no secrets.
                    Err(_) if !self.secrets_by_rpc.is_empty() => continue,
                    found => found?,
                },
            };
            settings.secrets.insert(rpc, merge_secrets(&secrets)?);
            used.extend(secrets);
        }
        let (used, unused): (Vec<_>, Vec<_>) =
            self.secrets.iter().partition(|secret| used.contains(secret));
        let names = |secrets: &[&Secret]| {
            let names = secrets.iter().map(|secret| secret.label());
            Vec::from_iter(names.collect::<BTreeSet<_>>()).join(", ")
        };
        if !used.is_empty() {
            settings.remarks.push(format!("sending these secrets: {}", names(&used)));
        }
        if !unused.is_empty() {
            let names = names(&unused);
            settings.remarks.push(format!(
                "not sending these secrets, because no class refers to them: {names}"
            ));
        }
        Ok(())
    }

    /// Returns the Secrets that the user has given in a separate secrets file. This leaves out
    /// Secrets that were only found next to a StorageClass or in a file of parameters.
    fn explicit_secrets(&self) -> impl Iterator<Item = &Secret> {
        self.secrets.iter().filter(|secret| secret.is_explicit)
    }

    /// Finds the Secret that a StorageClass or VolumeSnapshotClass refers to. If no Secret has the
    /// wanted name, this takes the only suitable Secret that no class refers to. The result has
    /// several entries if the Secret's keys are spread over several files or objects.
    fn find_secrets(
        &self,
        wanted: SecretReference,
        all_references: &BTreeSet<SecretReference>,
    ) -> io::Result<Vec<&Secret>> {
        let name = wanted.name;
        let mut candidates: Vec<_> =
            self.secrets.iter().filter(|secret| secret.name == name).collect();
        if candidates.iter().any(|secret| secret.namespace == wanted.namespace) {
            candidates.retain(|secret| secret.namespace == wanted.namespace);
        }
        // Without --secrets, a Secret in another namespace may belong to another system.
        let is_literal = !wanted.namespace.is_empty() && !wanted.namespace.contains("${");
        let is_elsewhere =
            |secret: &Secret| is_literal && !["", wanted.namespace].contains(&&*secret.namespace);
        candidates.retain(|secret| secret.is_explicit || !is_elsewhere(secret));
        if candidates.is_empty() {
            // A Secret with another name can replace the missing Secret only if no second Secret is
            // missing.
            let is_given = |name: &str| self.secrets.iter().any(|secret| secret.name == name);
            let missing: BTreeSet<_> = all_references
                .iter()
                .map(|other| other.name)
                .filter(|name| !is_given(name))
                .collect();
            if missing.len() > 1 {
                return Err(invalid_data(format!(
                    "the classes need the Secrets {:?}; add each as a Secret of that name with \
                     --secrets",
                    Vec::from_iter(missing)
                )));
            }
            let spare = self
                .secrets
                .iter()
                .filter(|secret| all_references.iter().all(|other| other.name != secret.name));
            candidates = spare
                .filter(|secret| {
                    secret.is_explicit || (secret.matches_template(name) && !is_elsewhere(secret))
                })
                .collect();
        }
        if candidates.iter().any(|secret| secret.is_explicit) {
            candidates.retain(|secret| secret.is_explicit);
        }
        let labels: BTreeSet<_> = candidates.iter().map(|secret| secret.label()).collect();
        match labels.len() {
            0 => Err(invalid_data(format!(
                "a class needs the Secret {name:?}; add it with --secrets"
            ))),
            1 => Ok(candidates),
            _ => Err(invalid_data(format!(
                "expected one Secret for {name:?}, got {}; give only the right one with --secrets",
                Vec::from_iter(labels).join(" and ")
            ))),
        }
    }
}

impl Secret {
    /// Returns the name of the Secret for messages.
    fn label(&self) -> String {
        match (&*self.namespace, &*self.name) {
            (_, "") => "the plain keys and values".to_owned(),
            ("", name) => name.to_owned(),
            (namespace, name) => format!("{namespace}/{name}"),
        }
    }

    /// Whether this Secret's name matches a name with placeholders, such as `${pvc.name}-login`.
    fn matches_template(&self, template: &str) -> bool {
        let Some((prefix, rest)) = template.split_once("${") else { return false };
        let suffix = rest.rsplit('}').next().unwrap_or_default();
        !self.has_other_purpose && self.name.starts_with(prefix) && self.name.ends_with(suffix)
    }
}

/// Returns the parameters of a StorageClass or VolumeSnapshotClass. Without a class, this returns
/// `plain_parameters`, which come from a file of keys and values. Fails if both are given, or if
/// the sidecars would reject the class.
fn class_parameters(
    class: Option<&Value>,
    plain_parameters: &Option<StringMap>,
    reserved: &ReservedParameters,
) -> io::Result<StringMap> {
    let Some(class) = class else { return Ok(plain_parameters.clone().unwrap_or_default()) };
    let kind = text_at(class, "/kind");
    let rejected =
        |reason: String| invalid_data(format!("the {kind} {:?}: {reason}", name_of(class)));
    if plain_parameters.is_some() {
        return Err(invalid_data(format!(
            "expected a {kind} or a file of plain parameters, got both; secrets belong after \
             --secrets"
        )));
    }
    let mut fields = class.as_object().into_iter().flat_map(|object| object.keys());
    if let Some(unknown) = fields.find(|name| !CLASS_FIELDS.contains(&name.as_str())) {
        return Err(rejected(format!("unknown field {unknown:?}")));
    }
    let parameters = string_map(&class["parameters"]).map_err(rejected)?;
    match parameters.keys().find(|key| !reserved.accepts(key)) {
        Some(key) => Err(rejected(format!(
            "unknown parameter {key:?}, for which the sidecars reject the class"
        ))),
        None => Ok(parameters),
    }
}

/// Returns the parameters that are sent to the driver. Like the sidecars, this removes the
/// `csi.storage.k8s.io/` parameters of a class. Like csi-sanity, it leaves the parameters of a
/// plain file unchanged.
fn parameters_for_driver(
    mut parameters: StringMap,
    is_class: bool,
    remarks: &mut Vec<String>,
) -> StringMap {
    if is_class {
        parameters.retain(|key, _| !key.starts_with(RESERVED_PREFIX));
    } else if !parameters.is_empty() {
        let keys = BTreeSet::from_iter(parameters.keys());
        remarks.push(format!("sending these keys as parameters, not as secrets: {keys:?}"));
    }
    parameters
}

fn mount_options(class: Option<&Value>) -> io::Result<Vec<String>> {
    let options = class.map(|class| class["mountOptions"].clone()).unwrap_or_default();
    let options: Option<Vec<String>> = serde_json::from_value(options).map_err(|_| {
        invalid_data("invalid mountOptions: expected a list with text as each entry")
    })?;
    Ok(options.unwrap_or_default())
}

/// Returns the name and namespace of the Secret that a StorageClass's or VolumeSnapshotClass's
/// parameters set for one purpose, such as `node-stage`. This tries the current keys, then the
/// deprecated keys, and then the keys of the default Secret.
fn secret_reference<'a>(parameters: &'a StringMap, purpose: &str) -> Option<SecretReference<'a>> {
    let capitalized = |word: &str| word[..1].to_uppercase() + &word[1..];
    let deprecated =
        format!("csi{}Secret", purpose.split('-').map(capitalized).collect::<String>());
    let keys = [
        [
            format!("{RESERVED_PREFIX}{purpose}-secret-name"),
            format!("{RESERVED_PREFIX}{purpose}-secret-namespace"),
        ],
        [format!("{deprecated}Name"), format!("{deprecated}Namespace")],
        [format!("{RESERVED_PREFIX}secret-name"), format!("{RESERVED_PREFIX}secret-namespace")],
    ];
    keys.iter().find_map(|[name, namespace]| {
        let namespace = parameters.get(namespace).map_or("", String::as_str);
        Some(SecretReference { name: parameters.get(name)?, namespace })
    })
}

/// Merges the keys and values of several Secrets. Fails if a Secret cannot be decoded, or if a key
/// has two different values.
fn merge_secrets(secrets: &[&Secret]) -> io::Result<StringMap> {
    let mut merged = StringMap::new();
    for secret in secrets {
        let values = secret.values.as_ref();
        for (key, value) in values
            .map_err(|reason| invalid_data(format!("the Secret {:?}: {reason}", secret.name)))?
        {
            if merged.insert(key.clone(), value.clone()).is_some_and(|other| other != *value) {
                return Err(invalid_data(format!(
                    "two secrets have different values for {key:?}; let the StorageClass say which \
                     RPC gets which Secret"
                )));
            }
        }
    }
    Ok(merged)
}

fn name_of(object: &Value) -> &str {
    text_at(object, "/metadata/name")
}

/// Returns the name of the driver that a StorageClass or VolumeSnapshotClass is for.
fn driver_of(class: &Value) -> &str {
    text_at(
        class,
        if text_at(class, "/kind") == "StorageClass" { "/provisioner" } else { "/driver" },
    )
}
