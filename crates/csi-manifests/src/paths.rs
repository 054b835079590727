//! Follows a path in a container to its volume.

use std::fmt;
use std::path::{Component, Path, PathBuf};

use serde_json::Value;

use crate::flags::Setting;
use crate::objects::{entries, text};
use crate::sidecar::{Job, Sidecar};
use crate::workload::{Container, Workload};

/// Where a file of a container is stored.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Place {
    /// In the container's own filesystem.
    Container,
    Host(PathBuf),
    /// In an emptyDir with this name.
    EmptyDir(String, PathBuf),
    /// In another kind of volume, or below a `subPathExpr`.
    Unknown,
}

/// A volume in a container.
#[derive(Debug)]
pub struct Mount<'a> {
    pub spec: &'a Value,
    pub path: PathBuf,
    pub source: Place,
}

impl Place {
    /// Whether the other place is this directory, or is below it.
    pub fn contains(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Host(directory), Self::Host(path)) => path.starts_with(directory),
            (Self::EmptyDir(volume, directory), Self::EmptyDir(other_volume, path)) => {
                volume == other_volume && path.starts_with(directory)
            }
            _ => false,
        }
    }
}

impl Mount<'_> {
    pub fn is_bidirectional(&self) -> bool {
        self.spec["mountPropagation"] == "Bidirectional"
    }
}

pub fn mounts<'a>(workload: &Workload<'a>, container: &Container<'a>) -> Vec<Mount<'a>> {
    let mount = |spec: &'a Value| {
        let mut volumes = entries(&workload.pod["volumes"]).iter();
        let volume = volumes.find(|volume| volume["name"] == spec["name"]).unwrap_or(&Value::Null);
        let sub_path = text(&spec["subPath"]);
        let source = match volume["hostPath"]["path"].as_str() {
            _ if spec["subPathExpr"].is_string() => Place::Unknown,
            Some(path) => Place::Host(clean(&format!("{path}/{sub_path}"))),
            None if volume.get("emptyDir").is_some() => {
                Place::EmptyDir(text(&spec["name"]).to_owned(), clean(sub_path))
            }
            None => Place::Unknown,
        };
        Mount { spec, path: clean(text(&spec["mountPath"])), source }
    };
    entries(&container.spec["volumeMounts"]).iter().map(mount).collect()
}

/// Finds where a path in a container is stored. The innermost mount applies.
pub fn locate<'a>(workload: &Workload<'a>, container: &Container<'a>, path: &Path) -> Place {
    let mounts = mounts(workload, container);
    let above =
        mounts.iter().filter_map(|mount| Some((mount, path.strip_prefix(&mount.path).ok()?)));
    let Some((mount, rest)) = above.min_by_key(|(_, rest)| rest.components().count()) else {
        return Place::Container;
    };
    let below = |directory: &Path| clean(&directory.join(rest).to_string_lossy());
    match &mount.source {
        Place::Host(directory) => Place::Host(below(directory)),
        Place::EmptyDir(name, directory) => Place::EmptyDir(name.clone(), below(directory)),
        other => other.clone(),
    }
}

/// Finds the directory in which a registrar creates its socket.
pub fn registration_directory<'a>(
    workload: &Workload<'a>,
    container: &Container<'a>,
    registrar: &Sidecar,
) -> Place {
    let path = registrar.flags.get("plugin-registration-path").or(Setting::Given("/registration"));
    match path.given() {
        Some(path) if !workload.is_for_windows() => locate(workload, container, &clean(path)),
        _ => Place::Unknown,
    }
}

/// Returns the kubelet's directory on the host, which is the parent of `plugins_registry`.
pub fn kubelet_directory(workload: &Workload<'_>) -> Option<PathBuf> {
    let (container, registrar) = workload.doing(Job::Registrar).next()?;
    let Place::Host(path) = registration_directory(workload, container, registrar) else {
        return None;
    };
    let registry = path.ancestors().find(|directory| directory.ends_with("plugins_registry"))?;
    registry.parent().map(Path::to_owned)
}

/// Returns the path in an address such as `unix:///csi/csi.sock`, or `None` for other addresses.
pub fn socket_path(address: &str) -> Option<PathBuf> {
    let path = address.strip_prefix("unix:").unwrap_or(address);
    path.starts_with('/').then(|| clean(path))
}

/// Makes a path absolute and comparable. `/var/run` is a link to `/run` on hosts and in most images.
pub fn clean(path: &str) -> PathBuf {
    let mut cleaned = PathBuf::from("/");
    for component in Path::new(path).components() {
        match component {
            Component::Normal(name) => cleaned.push(name),
            Component::ParentDir => _ = cleaned.pop(),
            _ => {}
        }
        if cleaned == Path::new("/var/run") {
            cleaned = "/run".into();
        }
    }
    cleaned
}

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Container => write!(f, "in no volume"),
            Self::Host(path) => write!(f, "{} on the host", path.display()),
            Self::EmptyDir(name, path) => write!(f, "{} in the emptyDir {name}", path.display()),
            Self::Unknown => write!(f, "in a volume that is neither a hostPath nor an emptyDir"),
        }
    }
}
