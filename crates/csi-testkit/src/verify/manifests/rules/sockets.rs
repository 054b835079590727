//! Rules about whether the sidecars and the kubelet can find the driver's socket.

use std::collections::HashSet;
use std::path::{Path, PathBuf};

use super::{BREAKS, ManifestCheck};
use crate::verify::Problem;
use crate::verify::manifests::findings::{FindingCase, RuleFindings};
use crate::verify::rules::checks;
use csi_manifests::flags::{HIDDEN, Setting};
use csi_manifests::installation::Installation;
use csi_manifests::paths::{
    Place, clean, kubelet_directory, locate, mounts, registration_directory, socket_path,
};
use csi_manifests::sidecar::{Job, Origin, Sidecar};
use csi_manifests::workload::{Container, Workload};

pub(super) static RULES: &[ManifestCheck] = checks![
    "--manifests",
    Rule {
        id: "CSI-ID-310",
        title: "Each sidecar connects to the socket on which the driver listens",
        severity: BREAKS,
        source: "the sidecars' flag --csi-address",
        reason: "The sidecar waits for a socket that never appears.",
        fix: "Mount one volume in the driver and in the sidecar, and let the driver's endpoint \
            and --csi-address lead to the same file in that volume.",
        test: |all, findings| {
            for workload in &all.workloads {
                check_sidecars_reach_driver(all, workload, findings);
            }
        },
    },
    Rule {
        id: "CSI-ID-311",
        title: "--kubelet-registration-path is the path of the driver's socket on the host",
        severity: BREAKS,
        source: "node-driver-registrar; the kubelet's plugin registration",
        reason: "The kubelet cannot connect to the driver, so no volume is mounted on the node.",
        fix: "Put the socket in a hostPath volume, and set --kubelet-registration-path to that \
            hostPath plus the socket's file name.",
        test: |all, findings| {
            for (workload, container, sidecar) in registrars(all) {
                match registration_paths(all, workload, container, sidecar) {
                    // CSI-ID-313 reports a difference in the kubelet's directory.
                    Ok((given, real)) => findings.fail_if(
                        relative_to_kubelet_dir(&given) != relative_to_kubelet_dir(&real),
                        with_registration_path_fix(
                            FindingCase::for_container(workload, container),
                            container,
                            &real,
                        ),
                        &wrong_path_message(&given, &real),
                    ),
                    Err(Problem::Failed(seen)) => {
                        findings.fail(FindingCase::for_container(workload, container), seen);
                    }
                    Err(Problem::NotTested(reason)) => findings.not_tested(reason),
                }
            }
        },
    },
    Rule {
        id: "CSI-ID-312",
        title: "A registrar creates its socket in the kubelet's directory plugins_registry",
        severity: BREAKS,
        source: "node-driver-registrar; the kubelet's plugin watcher",
        reason: "The kubelet never notices the driver, so no volume is mounted on the node.",
        fix: "Mount the hostPath /var/lib/kubelet/plugins_registry at /registration, or at the \
            value of --plugin-registration-path.",
        test: |all, findings| {
            report_missing_registrars(all, findings);
            for (workload, container, sidecar) in registrars(all) {
                let place = registration_directory(workload, container, sidecar);
                let seen = format!("the directory for the registration socket is {place}");
                match &place {
                    Place::Unknown => findings.not_tested(hidden_paths_reason(workload)),
                    Place::Host(path) if path.iter().any(|part| part == "plugins_registry") => {
                        findings.pass();
                    }
                    _ => findings.fail(FindingCase::for_container(workload, container), seen),
                }
            }
        },
    },
    Rule {
        id: "CSI-ID-313",
        title: "All paths of a pod use the same directory of the kubelet",
        severity: BREAKS,
        source: "the kubelet's flag --root-dir",
        reason: "Unless one directory is a link to the other, the kubelet does not find the \
            socket, or the driver's mounts stay in its container and pods write to the node's disk.",
        fix: "Build every path from one value. Mount the kubelet's directory in the driver at \
            the same path as on the host.",
        test: |all, findings| {
            for (workload, container, sidecar) in registrars(all) {
                if let Ok((given, real)) = registration_paths(all, workload, container, sidecar) {
                    let case =
                        FindingCase::for_container(workload, container).with_suffix("registration");
                    let case = case.with_former_name(&workload.label);
                    findings.fail_if(
                        given != real
                            && relative_to_kubelet_dir(&given) == relative_to_kubelet_dir(&real),
                        with_registration_path_fix(case, container, &real),
                        &wrong_path_message(&given, &real),
                    );
                }
                match kubelet_directory(workload) {
                    Some(kubelet) => check_kubelet_dir_is_mounted(workload, &kubelet, findings),
                    None => findings.not_tested(hidden_paths_reason(workload)),
                }
            }
        },
    },
];

/// Returns each container that registers a driver with the kubelet, with its workload.
fn registrars<'a>(
    all: &'a Installation<'a>,
) -> impl Iterator<Item = (&'a Workload<'a>, &'a Container<'a>, &'a Sidecar)> {
    all.workloads.iter().flat_map(|workload| {
        workload
            .doing(Job::Registrar)
            .map(move |(container, sidecar)| (workload, container, sidecar))
    })
}

/// Reports each node pod that has no registrar. A driver whose node pod is not in the manifests is
/// recorded as not tested.
fn report_missing_registrars(all: &Installation<'_>, findings: &mut RuleFindings) {
    let mut names: Vec<_> = all.drivers().map(|driver| Some(driver.name)).collect();
    if names.is_empty() {
        names.push(None);
    }
    for name in &names {
        // A pod whose driver is unknown may belong to any driver.
        let may_belong = |workload: &Workload<'_>| {
            let owner = all.driver_of(workload).name;
            owner.is_empty() || Some(owner) == *name
        };
        let is_registered = |is_for_windows| {
            registrars(all).any(|(workload, ..)| {
                workload.is_for_windows() == is_for_windows && may_belong(workload)
            })
        };
        let surely_belongs = |workload: &Workload<'_>| {
            names.len() == 1 || name.is_some_and(|name| workload.mentioned().contains(name))
        };
        let mut has_node_pod = is_registered(false) || is_registered(true);
        for workload in all.workloads.iter().chain(&all.other_workloads) {
            if !surely_belongs(workload) || !is_node_plugin(workload) {
                continue;
            }
            has_node_pod = true;
            if !is_registered(workload.is_for_windows()) {
                report_unregistered(workload, findings);
            }
        }
        if !has_node_pod {
            let driver = name.unwrap_or("the driver");
            findings.not_tested(format!("the manifests have no node pod of {driver}"));
        }
    }
}

/// Whether a workload is the node plugin of a CSI driver. A node plugin is a DaemonSet with a
/// hostPath below the kubelet's `plugins` directory, and with a sidecar or a Bidirectional mount.
fn is_node_plugin(workload: &Workload<'_>) -> bool {
    let has_socket_directory = workload.host_paths().any(|path| {
        let mut parts = path.split(['/', '\\']).filter(|part| !part.is_empty());
        parts.any(|part| ["plugins", "csi-plugins"].contains(&part)) && parts.next().is_some()
    });
    let is_of_csi = workload.sidecars().next().is_some()
        || workload.containers.iter().any(|container| {
            mounts(workload, container).iter().any(|mount| mount.is_bidirectional())
        });
    workload.object["kind"] == "DaemonSet" && has_socket_directory && is_of_csi
}

/// Reports a node pod without a registrar, unless its driver may register itself.
fn report_unregistered(workload: &Workload<'_>, findings: &mut RuleFindings) {
    let may_register = workload.drivers().any(|driver| {
        let has_registry = mounts(workload, driver).iter().any(|mount| match &mount.source {
            Place::Host(path) => path.to_string_lossy().contains("plugins_registry"),
            _ => false,
        });
        has_registry || driver.mentions("plugins_registry")
    });
    if may_register {
        let label = &workload.label;
        return findings.not_tested(format!("the driver in {label} may register itself"));
    }
    let case = FindingCase::for_object(workload.object).with_suffix("registrar");
    let advice =
        "Add node-driver-registrar to the pod. If the driver registers itself, accept the finding.";
    findings.fail(case.with_advice(advice), "no container of the node pod runs a registrar");
}

/// Returns the reason why the paths of a workload cannot be checked.
fn hidden_paths_reason(workload: &Workload<'_>) -> String {
    match workload.is_for_windows() {
        true => "paths on Windows are not checked".to_owned(),
        false => format!("the manifests do not show all paths of {}", workload.label),
    }
}

/// Reports each sidecar of a workload that does not connect to the driver's socket. If all sidecars
/// use the same wrong socket, the mistake is probably in the driver, and is reported only once.
fn check_sidecars_reach_driver(
    all: &Installation<'_>,
    workload: &Workload<'_>,
    findings: &mut RuleFindings,
) {
    let mut failed = Vec::new();
    let clients: Vec<_> =
        workload.sidecars().filter(|(_, sidecar)| sidecar.origin != Origin::BuiltIn).collect();
    for (container, sidecar) in &clients {
        match expect_sidecar_reaches_driver(all, workload, container, sidecar) {
            Ok(()) => findings.pass(),
            Err(Problem::Failed(seen)) => {
                failed.push((
                    FindingCase::for_container(workload, container)
                        .located_at(container.argument("csi-address")),
                    seen,
                ));
            }
            Err(Problem::NotTested(reason)) => findings.not_tested(reason),
        }
    }
    let places: Vec<_> = clients
        .iter()
        .map(|(container, sidecar)| {
            sidecar_socket(workload, container, sidecar).map(|(_, place)| place)
        })
        .collect();
    let agree = places.iter().all(|place| *place == places[0]);
    if agree && failed.len() == clients.len() && failed.len() > 1 {
        failed.truncate(1);
        failed[0].0 = FindingCase::for_object(workload.object)
            .located_at(clients[0].0.argument("csi-address"));
    }
    for (case, seen) in failed {
        findings.fail(case, seen);
    }
}

/// Returns the path to which a sidecar connects inside its container, and the volume or host path
/// that this path leads to.
fn sidecar_socket<'a>(
    workload: &Workload<'a>,
    container: &Container<'a>,
    sidecar: &Sidecar,
) -> Result<(PathBuf, Place), Problem> {
    let address = container.socket(sidecar).filter(|_| !workload.is_for_windows());
    let unknown = || Problem::NotTested(hidden_paths_reason(workload));
    let address = address.ok_or_else(unknown)?;
    if address.contains("$(") {
        return Err(Problem::Failed(format!(
            "the address {address} uses a variable that the container does not define"
        )));
    }
    let path = socket_path(&address).ok_or_else(unknown)?;
    match locate(workload, container, &path) {
        Place::Unknown => Err(unknown()),
        place => Ok((path, place)),
    }
}

/// Checks that a sidecar connects to a socket on which a driver listens. Returns
/// [`Problem::NotTested`] if the manifests do not show where the driver listens.
fn expect_sidecar_reaches_driver<'a>(
    all: &Installation<'a>,
    workload: &Workload<'a>,
    container: &Container<'a>,
    sidecar: &Sidecar,
) -> Result<(), Problem> {
    let (path, place) = sidecar_socket(workload, container, sidecar)?;
    let seen = format!("the sidecar's socket {} is {place}", path.display());
    if place == Place::Container {
        return Err(Problem::Failed(seen));
    }
    let is_on_host = matches!(place, Place::Host(_));
    let of_all =
        || all.workloads.iter().chain(&all.other_workloads).flat_map(possible_sockets).collect();
    if possible_sockets(workload).any(|own| own == place)
        || (is_on_host && all.sockets.get_or_init(of_all).contains(&place))
    {
        return Ok(());
    }

    let has_access = |driver: &&Container<'a>| {
        mounts(workload, driver).iter().any(|mount| mount.source.contains(&place))
    };
    let with_access: Vec<_> = workload.drivers().filter(has_access).collect();
    let stated: Vec<_> = workload
        .drivers()
        .filter_map(|driver| Some((driver, configured_endpoint(driver)?)))
        .collect();
    // Any other container with access to the volume could listen there by default.
    // A driver may also get the file name of a second socket apart from its directory.
    let has_file_name = |driver: &Container<'_>| {
        driver.tokens().any(|token| path.file_name().is_some_and(|name| name == token))
    };
    let is_complete = with_access.iter().all(|driver| {
        configured_endpoint(driver).is_some()
            && !has_file_name(driver)
            && !serves_several_sockets(workload, driver)
    });
    match stated.first() {
        Some((driver, own)) if is_complete => Err(Problem::Failed(format!(
            "{seen}, but the socket {} of the container {} is {}",
            own.display(),
            driver.name,
            locate(workload, driver, own)
        ))),
        None if with_access.is_empty() && !is_on_host => {
            Err(Problem::Failed(format!("{seen}, which no driver mounts")))
        }
        _ => Err(Problem::NotTested(format!(
            "the manifests do not show where the driver of {} listens",
            workload.label
        ))),
    }
}

/// Returns every location at which a workload's drivers might listen. Any path in a driver's
/// arguments or variables counts.
fn possible_sockets(workload: &Workload<'_>) -> impl Iterator<Item = Place> {
    workload.drivers().flat_map(move |driver| {
        let paths = driver.tokens().filter(|token| token.contains('/')).map(clean);
        configured_endpoint(driver)
            .into_iter()
            .chain(paths)
            .map(move |path| locate(workload, driver, &path))
    })
}

/// Whether a driver's endpoint seems to be only a pattern for several sockets. That is assumed if
/// the sidecars use the same file name in different volumes, and no sidecar uses the endpoint
/// itself.
fn serves_several_sockets<'a>(workload: &Workload<'a>, driver: &Container<'a>) -> bool {
    let sockets = workload
        .sidecars()
        .filter_map(|(client, sidecar)| sidecar_socket(workload, client, sidecar).ok());
    let (files, places): (HashSet<_>, HashSet<_>) =
        sockets.map(|(path, place)| (path.file_name().map(PathBuf::from), place)).unzip();
    let is_used = configured_endpoint(driver)
        .is_some_and(|own| places.contains(&locate(workload, driver, &own)));
    places.len() > files.len() && !is_used
}

/// Returns the path of the socket on which a driver is configured to listen. Returns `None` unless
/// a usual flag or `CSI_ENDPOINT` gives the complete path.
fn configured_endpoint(driver: &Container<'_>) -> Option<PathBuf> {
    let address = match &driver.sidecar {
        Some(sidecar) if sidecar.origin == Origin::BuiltIn => driver.socket(sidecar)?,
        Some(_) => return None,
        None => {
            let flags = driver.flags();
            let flag = flags.get("csi-endpoint").or(flags.get("endpoint"));
            // A shell script may build the path at run time.
            let is_script = driver.tokens().any(|token| token == "-c");
            let address =
                flag.or(driver.variable("CSI_ENDPOINT")).given().filter(|_| !is_script)?;
            address.to_owned()
        }
    };
    let has_placeholder =
        ["$", "{", "%s", "replace", HIDDEN].iter().any(|mark| address.contains(mark));
    socket_path(&address).filter(|_| !has_placeholder)
}

/// Returns the path that the kubelet is given, and the real path of the socket on the host.
fn registration_paths<'a>(
    all: &Installation<'a>,
    workload: &Workload<'a>,
    container: &Container<'a>,
    sidecar: &Sidecar,
) -> Result<(PathBuf, PathBuf), Problem> {
    if sidecar.origin != Origin::BuiltIn
        && matches!(
            expect_sidecar_reaches_driver(all, workload, container, sidecar),
            Err(Problem::Failed(_))
        )
    {
        return Err(Problem::NotTested(format!("{} fails CSI-ID-310", workload.label)));
    }
    let (path, place) = sidecar_socket(workload, container, sidecar)?;
    let given = match sidecar.flags.get("kubelet-registration-path") {
        Setting::Given(given) => clean(given.strip_prefix("unix:").unwrap_or(given)),
        Setting::Absent if matches!(sidecar.origin, Origin::Agent | Origin::BuiltIn) => {
            path.clone()
        }
        Setting::Absent => {
            return Err(Problem::Failed("--kubelet-registration-path is missing".into()));
        }
        Setting::Hidden => return Err(Problem::NotTested(hidden_paths_reason(workload))),
    };
    match place {
        Place::Host(real) => Ok((given, real)),
        _ => Err(Problem::Failed(format!(
            "the socket {} is {place}, not on the host",
            path.display()
        ))),
    }
}

/// Locates a case at the registrar's `--kubelet-registration-path`, and adds the correct argument
/// as its fix.
fn with_registration_path_fix(
    case: FindingCase,
    registrar: &Container<'_>,
    real: &Path,
) -> FindingCase {
    let case = case.located_at(registrar.argument("kubelet-registration-path"));
    case.with_fix(
        "Correct the hostPath, or use this argument:",
        format!("- --kubelet-registration-path={}", real.display()),
    )
}

fn wrong_path_message(given: &Path, real: &Path) -> String {
    format!(
        "the kubelet is given {}, but the socket is {} on the host",
        given.display(),
        real.display()
    )
}

/// Returns the end of a path, starting at its first directory whose name ends in `plugins`. Returns
/// the whole path if it has no such directory.
fn relative_to_kubelet_dir(path: &Path) -> PathBuf {
    let below: PathBuf =
        path.iter().skip_while(|part| !part.to_string_lossy().ends_with("plugins")).collect();
    if below.as_os_str().is_empty() { path.to_owned() } else { below }
}

/// Reports a driver that mounts the kubelet's directories at other paths than on the host. The
/// paths must be equal, because the kubelet sends host paths in its requests.
fn check_kubelet_dir_is_mounted(
    workload: &Workload<'_>,
    kubelet: &Path,
    findings: &mut RuleFindings,
) {
    findings.pass();
    for directory in ["pods", "plugins/kubernetes.io/csi"].map(|name| kubelet.join(name)) {
        let on_host = Place::Host(directory.clone());
        if workload.drivers().any(|driver| locate(workload, driver, &directory) == on_host) {
            continue;
        }
        let usual = Path::new("/var/lib/kubelet")
            .join(directory.strip_prefix(kubelet).unwrap_or(&directory));
        for driver in workload.drivers() {
            let meant = mounts(workload, driver).into_iter().rfind(|mount| {
                let Place::Host(source) = &mount.source else { return false };
                let is_for_pods = directory.ends_with("pods")
                    && source.parent().is_some()
                    && (directory.starts_with(source)
                        || source.ends_with("pods")
                        || source.ends_with("kubelet"));
                directory.starts_with(&mount.path)
                    || (mount.is_bidirectional() && (is_for_pods || usual.starts_with(&mount.path)))
            });
            let Some(mount) = meant else { continue };
            let message = format!(
                "the kubelet's directory is {}, but {} in the container {} is {}",
                kubelet.display(),
                directory.display(),
                driver.name,
                locate(workload, driver, &directory)
            );
            let case = FindingCase::for_container(workload, driver).with_suffix("mount");
            return findings.fail(case.located_at(&mount.spec["mountPath"]), message);
        }
    }
}
