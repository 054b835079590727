//! Rules about whether the sidecars and the kubelet can find the driver's socket.

use std::collections::{HashMap, HashSet};
use std::path::{Path, PathBuf};

use super::{BREAKS, ManifestCheck};
use crate::verify::Problem;
use crate::verify::manifests::findings::{FindingCase, RuleFindings};
use crate::verify::rules::checks;
use csi_manifests::command_line::{HIDDEN, Setting};
use csi_manifests::installation::Installation;
use csi_manifests::paths::{
    PathLocation, kubelet_directory, mounts, normalize_path, registration_directory, resolve_path,
    socket_path,
};
use csi_manifests::recognition::{Implementation, Job, Sidecar};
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
        test: |installation, findings| {
            for workload in &installation.workloads {
                check_sidecars_reach_driver(installation, workload, findings);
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
        test: |installation, findings| {
            for (workload, container, sidecar) in registrars(installation) {
                match registration_paths(installation, workload, container, sidecar) {
                    // CSI-ID-313 reports a difference in the kubelet's directory.
                    Ok(RegistrationPaths { given, real }) => findings.fail_if(
                        relative_to_kubelet_dir(&given) != relative_to_kubelet_dir(&real),
                        with_registration_path_fix(
                            FindingCase::for_container(workload, container),
                            container,
                            &real,
                        ),
                        &wrong_path_message(&given, &real),
                    ),
                    Err(Problem::Failed(message)) => {
                        findings.fail(FindingCase::for_container(workload, container), message);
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
        test: |installation, findings| {
            report_missing_registrars(installation, findings);
            for (workload, container, sidecar) in registrars(installation) {
                let place = registration_directory(workload, container, sidecar);
                let message = format!("the directory for the registration socket is {place}");
                match &place {
                    PathLocation::Unknown => findings.not_tested(hidden_paths_reason(workload)),
                    PathLocation::Host(path)
                        if path.iter().any(|part| part == "plugins_registry") =>
                    {
                        findings.pass();
                    }
                    _ => findings.fail(FindingCase::for_container(workload, container), message),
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
        test: |installation, findings| {
            for (workload, container, sidecar) in registrars(installation) {
                let paths = registration_paths(installation, workload, container, sidecar);
                if let Ok(RegistrationPaths { given, real }) = paths {
                    let case =
                        FindingCase::for_container(workload, container).with_suffix("registration");
                    findings.fail_if(
                        given != real
                            && relative_to_kubelet_dir(&given) == relative_to_kubelet_dir(&real),
                        with_registration_path_fix(case, container, &real),
                        &wrong_path_message(&given, &real),
                    );
                }
                match kubelet_directory(workload) {
                    Some(kubelet_dir) => {
                        check_kubelet_dir_is_mounted(workload, &kubelet_dir, findings);
                    }
                    None => findings.not_tested(hidden_paths_reason(workload)),
                }
            }
        },
    },
];

/// Returns each container that registers a driver with the kubelet, with its workload.
fn registrars<'a>(
    installation: &'a Installation<'a>,
) -> impl Iterator<Item = (&'a Workload<'a>, &'a Container<'a>, &'a Sidecar)> {
    installation.workloads.iter().flat_map(|workload| {
        workload
            .containers_with_job(Job::Registrar)
            .map(move |(container, sidecar)| (workload, container, sidecar))
    })
}

/// Reports each node pod that has no registrar. A driver whose node pod is not in the manifests is
/// recorded as not tested.
fn report_missing_registrars(installation: &Installation<'_>, findings: &mut RuleFindings) {
    let mut names: Vec<_> = installation.drivers().map(|driver| Some(driver.name)).collect();
    if names.is_empty() {
        names.push(None);
    }
    let registered_systems: HashSet<_> = registrars(installation)
        .map(|(workload, ..)| (installation.driver_of(workload).name, workload.is_for_windows()))
        .collect();
    let node_plugins = node_plugins_by_driver(installation, &names);
    for name in &names {
        // A pod whose driver is unknown has the empty name, and may belong to any driver.
        let is_registered = |is_for_windows| {
            let mut owners = [name.unwrap_or_default(), ""].into_iter();
            owners.any(|owner| registered_systems.contains(&(owner, is_for_windows)))
        };
        for workload in &node_plugins[name] {
            if !is_registered(workload.is_for_windows()) {
                report_unregistered(workload, findings);
            }
        }
        let has_node_pod =
            is_registered(false) || is_registered(true) || !node_plugins[name].is_empty();
        if !has_node_pod {
            let driver = name.unwrap_or("the driver");
            findings.not_tested(format!("the manifests have no node pod of {driver}"));
        }
    }
}

/// Returns the node plugins that surely belong to each of the drivers with these names: those that
/// mention the name, or all node plugins if there is only one driver.
fn node_plugins_by_driver<'a>(
    installation: &'a Installation<'a>,
    names: &[Option<&'a str>],
) -> HashMap<Option<&'a str>, Vec<&'a Workload<'a>>> {
    let workloads = installation.workloads.iter().chain(&installation.other_workloads);
    let node_plugins = workloads.filter(|workload| is_node_plugin(workload));
    if let [only_name] = names {
        return HashMap::from([(*only_name, node_plugins.collect())]);
    }
    let mut by_driver: HashMap<_, Vec<_>> = names.iter().map(|name| (*name, Vec::new())).collect();
    for workload in node_plugins {
        let words = workload.mentioned_words().map(Some);
        let mentioned: HashSet<_> = words.filter(|word| by_driver.contains_key(word)).collect();
        for name in mentioned {
            by_driver.entry(name).or_default().push(workload);
        }
    }
    by_driver
}

/// Whether a workload is the node plugin of a CSI driver. A node plugin is a DaemonSet with a
/// hostPath below the kubelet's `plugins` directory, and with a sidecar or a Bidirectional mount.
fn is_node_plugin(workload: &Workload<'_>) -> bool {
    let has_socket_directory = workload.host_paths().any(|path| {
        let mut parts = path.split(['/', '\\']).filter(|part| !part.is_empty());
        parts.any(|part| ["plugins", "csi-plugins"].contains(&part)) && parts.next().is_some()
    });
    let is_csi_pod = workload.sidecars().next().is_some()
        || workload.containers.iter().any(|container| {
            mounts(workload, container).iter().any(|mount| mount.is_bidirectional())
        });
    workload.object["kind"] == "DaemonSet" && has_socket_directory && is_csi_pod
}

/// Reports a node plugin pod that has no node-driver-registrar or equivalent, unless the driver may
/// register itself with the kubelet.
fn report_unregistered(workload: &Workload<'_>, findings: &mut RuleFindings) {
    let may_register = workload.driver_candidates().any(|driver| {
        let has_registry = mounts(workload, driver).iter().any(|mount| match &mount.source {
            PathLocation::Host(path) => path.to_string_lossy().contains("plugins_registry"),
            _ => false,
        });
        has_registry || driver.mentions("plugins_registry")
    });
    if may_register {
        let label = &workload.kind_and_name;
        return findings.not_tested(format!("the driver in {label} may register itself"));
    }
    let case = FindingCase::for_object(workload.object).with_suffix("registrar");
    let advice =
        "Add node-driver-registrar to the pod. If the driver registers itself, accept the finding.";
    findings.fail(case.with_advice(advice), "no container of the node pod runs a registrar");
}

/// Returns the reason why the paths of a workload cannot be checked.
fn hidden_paths_reason(workload: &Workload<'_>) -> String {
    if workload.is_for_windows() {
        "paths on Windows are not checked".to_owned()
    } else {
        format!("the manifests do not show all paths of {}", workload.kind_and_name)
    }
}

/// Reports each sidecar of a workload that does not connect to the driver's socket. If all sidecars
/// use the same wrong socket, the mistake is probably in the driver, and is reported only once.
fn check_sidecars_reach_driver(
    installation: &Installation<'_>,
    workload: &Workload<'_>,
    findings: &mut RuleFindings,
) {
    let mut failed = Vec::new();
    let clients: Vec<_> = workload
        .sidecars()
        .filter(|(_, sidecar)| sidecar.origin != Implementation::LinkedLibraries)
        .collect();
    for (container, sidecar) in &clients {
        match expect_sidecar_reaches_driver(installation, workload, container, sidecar) {
            Ok(()) => findings.pass(),
            Err(Problem::Failed(message)) => {
                failed.push((
                    FindingCase::for_container(workload, container)
                        .located_at(container.argument_with_flag("csi-address")),
                    message,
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
            .located_at(clients[0].0.argument_with_flag("csi-address"));
    }
    for (case, message) in failed {
        findings.fail(case, message);
    }
}

/// Returns the path to which a sidecar connects inside its container, and the volume or host path
/// that this path leads to.
fn sidecar_socket<'a>(
    workload: &Workload<'a>,
    container: &Container<'a>,
    sidecar: &Sidecar,
) -> Result<(PathBuf, PathLocation), Problem> {
    let unknown = || Problem::NotTested(hidden_paths_reason(workload));
    if workload.is_for_windows() {
        return Err(unknown());
    }
    let address = container.socket_address(sidecar).ok_or_else(unknown)?;
    if address.contains("$(") {
        return Err(Problem::Failed(format!(
            "the address {address} uses a variable that the container does not define"
        )));
    }
    let path = socket_path(&address).ok_or_else(unknown)?;
    match resolve_path(workload, container, &path) {
        PathLocation::Unknown => Err(unknown()),
        place => Ok((path, place)),
    }
}

/// Checks that a sidecar connects to a socket on which a driver listens. Returns
/// [`Problem::NotTested`] if the manifests do not show where the driver listens.
fn expect_sidecar_reaches_driver<'a>(
    installation: &Installation<'a>,
    workload: &Workload<'a>,
    container: &Container<'a>,
    sidecar: &Sidecar,
) -> Result<(), Problem> {
    let (path, place) = sidecar_socket(workload, container, sidecar)?;
    let message = format!("the sidecar's socket {} is {place}", path.display());
    if place == PathLocation::Container {
        return Err(Problem::Failed(message));
    }
    let is_on_host = matches!(place, PathLocation::Host(_));
    let sockets_of_all_workloads = || {
        installation
            .workloads
            .iter()
            .chain(&installation.other_workloads)
            .flat_map(possible_sockets)
            .collect()
    };
    if possible_sockets(workload).any(|own| own == place)
        || (is_on_host
            && installation.socket_locations.get_or_init(sockets_of_all_workloads).contains(&place))
    {
        return Ok(());
    }

    let has_access = |driver: &&Container<'a>| {
        mounts(workload, driver).iter().any(|mount| mount.source.contains(&place))
    };
    let with_access: Vec<_> = workload.driver_candidates().filter(has_access).collect();
    let configured: Vec<_> = workload
        .driver_candidates()
        .filter_map(|driver| Some((driver, configured_endpoint(driver)?)))
        .collect();
    // Any other container with access to the volume could listen there by default.
    // A driver may also get the file name of a second socket apart from its directory.
    let has_file_name = |driver: &Container<'_>| {
        driver.tokens().any(|token| path.file_name().is_some_and(|name| name == token))
    };
    let shows_all_sockets = with_access.iter().all(|driver| {
        configured_endpoint(driver).is_some()
            && !has_file_name(driver)
            && !serves_several_sockets(workload, driver)
    });
    match configured.first() {
        Some((driver, own)) if shows_all_sockets => Err(Problem::Failed(format!(
            "{message}, but the socket {} of the container {} is {}",
            own.display(),
            driver.name,
            resolve_path(workload, driver, own)
        ))),
        None if with_access.is_empty() && !is_on_host => {
            Err(Problem::Failed(format!("{message}, which no driver mounts")))
        }
        _ => Err(Problem::NotTested(format!(
            "the manifests do not show where the driver of {} listens",
            workload.kind_and_name
        ))),
    }
}

/// Returns every location at which a workload's drivers might listen. Any path in a driver's
/// arguments or variables counts.
fn possible_sockets(workload: &Workload<'_>) -> impl Iterator<Item = PathLocation> {
    workload.driver_candidates().flat_map(move |driver| {
        let paths = driver.tokens().filter(|token| token.contains('/')).map(normalize_path);
        configured_endpoint(driver)
            .into_iter()
            .chain(paths)
            .map(move |path| resolve_path(workload, driver, &path))
    })
}

/// Whether a driver seems to listen on several sockets, so that its configured endpoint is only a
/// template for their paths. That is assumed if the sidecars use the same socket file name in
/// different volumes, and no sidecar uses the configured endpoint itself.
fn serves_several_sockets<'a>(workload: &Workload<'a>, driver: &Container<'a>) -> bool {
    let sockets = workload
        .sidecars()
        .filter_map(|(client, sidecar)| sidecar_socket(workload, client, sidecar).ok());
    let (files, places): (HashSet<_>, HashSet<_>) =
        sockets.map(|(path, place)| (path.file_name().map(PathBuf::from), place)).unzip();
    let is_used = configured_endpoint(driver)
        .is_some_and(|own| places.contains(&resolve_path(workload, driver, &own)));
    places.len() > files.len() && !is_used
}

/// Returns the path of the socket on which a driver is configured to listen. Returns `None` unless
/// a usual flag or `CSI_ENDPOINT` gives the complete path.
fn configured_endpoint(driver: &Container<'_>) -> Option<PathBuf> {
    let address = match &driver.sidecar {
        Some(sidecar) if sidecar.origin == Implementation::LinkedLibraries => {
            driver.socket_address(sidecar)?
        }
        Some(_) => return None,
        None => {
            let flags = driver.flags();
            let flag = flags.get("csi-endpoint").or(flags.get("endpoint"));
            // A shell script may build the path at run time.
            if driver.tokens().any(|token| token == "-c") {
                return None;
            }
            flag.or(driver.variable("CSI_ENDPOINT")).given()?.to_owned()
        }
    };
    let has_placeholder =
        ["$", "{", "%s", "replace", HIDDEN].iter().any(|mark| address.contains(mark));
    if has_placeholder { None } else { socket_path(&address) }
}

/// The two paths of a driver's socket that have to be equal for the registration to work.
struct RegistrationPaths {
    /// The path that the registrar gives to the kubelet.
    given: PathBuf,
    /// The real path of the socket on the host.
    real: PathBuf,
}

/// Returns the socket path that a registrar gives to the kubelet, and the socket's real path on the
/// host.
fn registration_paths<'a>(
    installation: &Installation<'a>,
    workload: &Workload<'a>,
    container: &Container<'a>,
    sidecar: &Sidecar,
) -> Result<RegistrationPaths, Problem> {
    if sidecar.origin != Implementation::LinkedLibraries
        && matches!(
            expect_sidecar_reaches_driver(installation, workload, container, sidecar),
            Err(Problem::Failed(_))
        )
    {
        return Err(Problem::NotTested(format!("{} fails CSI-ID-310", workload.kind_and_name)));
    }
    let (path, place) = sidecar_socket(workload, container, sidecar)?;
    let given = match sidecar.flags.get("kubelet-registration-path") {
        Setting::Given(given) => normalize_path(given.strip_prefix("unix:").unwrap_or(given)),
        Setting::Absent
            if matches!(
                sidecar.origin,
                Implementation::Agent | Implementation::LinkedLibraries
            ) =>
        {
            path.clone()
        }
        Setting::Absent => {
            return Err(Problem::Failed("--kubelet-registration-path is missing".into()));
        }
        Setting::Hidden => return Err(Problem::NotTested(hidden_paths_reason(workload))),
    };
    match place {
        PathLocation::Host(real) => Ok(RegistrationPaths { given, real }),
        _ => Err(Problem::Failed(format!(
            "the socket {} is {place}, not on the host",
            path.display()
        ))),
    }
}

/// Makes a finding point to the registrar's argument `--kubelet-registration-path`, and suggests
/// the path `real` as the fix.
fn with_registration_path_fix(
    case: FindingCase,
    registrar: &Container<'_>,
    real: &Path,
) -> FindingCase {
    let case = case.located_at(registrar.argument_with_flag("kubelet-registration-path"));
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
    kubelet_dir: &Path,
    findings: &mut RuleFindings,
) {
    findings.pass();
    for directory in ["pods", "plugins/kubernetes.io/csi"].map(|name| kubelet_dir.join(name)) {
        let on_host = PathLocation::Host(directory.clone());
        if workload
            .driver_candidates()
            .any(|driver| resolve_path(workload, driver, &directory) == on_host)
        {
            continue;
        }
        let usual = Path::new("/var/lib/kubelet")
            .join(directory.strip_prefix(kubelet_dir).unwrap_or(&directory));
        for driver in workload.driver_candidates() {
            let intended_mount = mounts(workload, driver).into_iter().rfind(|mount| {
                let PathLocation::Host(source) = &mount.source else { return false };
                let is_for_pods = directory.ends_with("pods")
                    && source.parent().is_some()
                    && (directory.starts_with(source)
                        || source.ends_with("pods")
                        || source.ends_with("kubelet"));
                directory.starts_with(&mount.path)
                    || (mount.is_bidirectional() && (is_for_pods || usual.starts_with(&mount.path)))
            });
            let Some(mount) = intended_mount else { continue };
            let message = format!(
                "the kubelet's directory is {}, but {} in the container {} is {}",
                kubelet_dir.display(),
                directory.display(),
                driver.name,
                resolve_path(workload, driver, &directory)
            );
            let case = FindingCase::for_container(workload, driver).with_suffix("mount");
            return findings.fail(case.located_at(&mount.spec["mountPath"]), message);
        }
    }
}
