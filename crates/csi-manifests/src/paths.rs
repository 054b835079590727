//! Resolves a path in a container to its location on the host or in a volume.

use std::fmt;
use std::path::{Component, Path, PathBuf};

use serde_json::Value;

use crate::command_line::Setting;
use crate::objects::{entries, text};
use crate::recognition::{Job, Sidecar};
use crate::workload::{Container, Workload};

/// The storage behind a path in a container: the host, a volume, or the container itself.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum PathLocation {
    /// The path is in the container's own filesystem, and not in a volume.
    Container,
    /// The path is in a hostPath volume. The field is the corresponding path on the host.
    Host(PathBuf),
    /// The path is in an emptyDir volume. The fields are the volume's name and the path inside the
    /// volume.
    EmptyDir(String, PathBuf),
    /// The storage behind the path is unknown, for example because its volume is neither a hostPath
    /// nor an emptyDir, or because its mount has a `subPathExpr`.
    Unknown,
}

/// One entry of a container's `volumeMounts`, with the storage behind the mount.
#[derive(Debug)]
pub struct VolumeMount<'a> {
    /// The entry of `volumeMounts` as the manifest has it.
    pub spec: &'a Value,
    /// The normalized `mountPath` in the container.
    pub path: PathBuf,
    /// The directory on the host or in a volume that is mounted into the container.
    pub source: PathLocation,
}

impl PathLocation {
    /// Whether `other` is this directory, or a path below this directory.
    ///
    /// Only paths on the host and paths in the same emptyDir can contain each other.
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

impl VolumeMount<'_> {
    /// Whether the mount has `mountPropagation: Bidirectional`.
    pub fn is_bidirectional(&self) -> bool {
        self.spec["mountPropagation"] == "Bidirectional"
    }
}

/// Returns the volume mounts of a container.
pub fn mounts<'a>(workload: &Workload<'a>, container: &Container<'a>) -> Vec<VolumeMount<'a>> {
    entries(&container.spec["volumeMounts"])
        .iter()
        .map(|spec| VolumeMount {
            spec,
            path: normalize_path(text(&spec["mountPath"])),
            source: mount_source(workload, spec),
        })
        .collect()
}

/// Returns the directory on the host or in a volume that an entry of `volumeMounts` refers to.
fn mount_source(workload: &Workload<'_>, mount: &Value) -> PathLocation {
    if mount["subPathExpr"].is_string() {
        return PathLocation::Unknown;
    }
    let volumes = entries(&workload.pod_spec["volumes"]);
    let Some(volume) = volumes.iter().find(|volume| volume["name"] == mount["name"]) else {
        return PathLocation::Unknown;
    };
    let sub_path = text(&mount["subPath"]);
    if let Some(host_path) = volume["hostPath"]["path"].as_str() {
        PathLocation::Host(normalize_path(&format!("{host_path}/{sub_path}")))
    } else if volume.get("emptyDir").is_some() {
        PathLocation::EmptyDir(text(&mount["name"]).to_owned(), normalize_path(sub_path))
    } else {
        PathLocation::Unknown
    }
}

/// Resolves a path in a container to its location on the host or in a volume.
///
/// If several mounts contain the path, the innermost mount applies.
pub fn resolve_path<'a>(
    workload: &Workload<'a>,
    container: &Container<'a>,
    path: &Path,
) -> PathLocation {
    let mounts = mounts(workload, container);
    let innermost_mount = mounts
        .iter()
        .filter_map(|mount| {
            let relative_path = path.strip_prefix(&mount.path).ok()?;
            Some((mount, relative_path))
        })
        .min_by_key(|(_, relative_path)| relative_path.components().count());
    let Some((mount, relative_path)) = innermost_mount else { return PathLocation::Container };
    let path_below =
        |directory: &Path| normalize_path(&directory.join(relative_path).to_string_lossy());
    match &mount.source {
        PathLocation::Host(directory) => PathLocation::Host(path_below(directory)),
        PathLocation::EmptyDir(name, directory) => {
            PathLocation::EmptyDir(name.clone(), path_below(directory))
        }
        other => other.clone(),
    }
}

/// Returns the directory, on the host or in a volume, in which node-driver-registrar creates its
/// socket for the kubelet.
///
/// The result is `Unknown` for a Windows pod, and if the manifests do not show the path.
pub fn registration_directory<'a>(
    workload: &Workload<'a>,
    container: &Container<'a>,
    registrar: &Sidecar,
) -> PathLocation {
    let path = registrar.flags.get("plugin-registration-path").or(Setting::Given("/registration"));
    match path.given() {
        Some(path) if !workload.is_for_windows() => {
            resolve_path(workload, container, &normalize_path(path))
        }
        _ => PathLocation::Unknown,
    }
}

/// Returns the kubelet's root directory on the host, such as `/var/lib/kubelet`.
///
/// The result is the parent of the directory `plugins_registry` that the pod's
/// node-driver-registrar uses. It is `None` if the pod has no registrar that uses a host directory
/// of that name.
pub fn kubelet_directory(workload: &Workload<'_>) -> Option<PathBuf> {
    let (container, registrar) = workload.containers_with_job(Job::Registrar).next()?;
    let PathLocation::Host(path) = registration_directory(workload, container, registrar) else {
        return None;
    };
    let registry = path.ancestors().find(|directory| directory.ends_with("plugins_registry"))?;
    registry.parent().map(Path::to_owned)
}

/// Returns the path in a socket address such as `unix:///csi/csi.sock` or `/csi/csi.sock`.
///
/// Returns `None` if the address is not the absolute path of a Unix socket.
pub fn socket_path(address: &str) -> Option<PathBuf> {
    let path = address.strip_prefix("unix:").unwrap_or(address);
    path.starts_with('/').then(|| normalize_path(path))
}

/// Normalizes a path for comparisons: makes the path absolute, and resolves `.` and `..`.
///
/// `/var/run` becomes `/run`, because `/var/run` is a symlink on hosts and in most images.
pub fn normalize_path(path: &str) -> PathBuf {
    let mut cleaned = PathBuf::from("/");
    for component in Path::new(path).components() {
        match component {
            Component::Normal(name) => cleaned.push(name),
            Component::ParentDir => {
                cleaned.pop();
            }
            _ => {}
        }
        if cleaned == Path::new("/var/run") {
            cleaned = "/run".into();
        }
    }
    cleaned
}

impl fmt::Display for PathLocation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Container => write!(f, "in no volume"),
            Self::Host(path) => write!(f, "{} on the host", path.display()),
            Self::EmptyDir(name, path) => write!(f, "{} in the emptyDir {name}", path.display()),
            Self::Unknown => write!(f, "in a volume that is neither a hostPath nor an emptyDir"),
        }
    }
}
