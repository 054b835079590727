//! Decides whether csi-identity can replace one sidecar, and with which settings.

use serde_json::{Value, json};

use super::Options;
use crate::flags::{Flags, HIDDEN, Setting};
use crate::objects::{entries, text};
use crate::paths::{Place, locate, socket_path};
use crate::sidecar::Origin;
use crate::sidecars::go::{Syntax, normalize};
use crate::sidecars::{Flag, Job, Translation, Validate, Version};
use crate::workload::{Container, Workload};

/// A sidecar that csi-identity can replace.
pub(super) struct Replacement<'a> {
    pub(super) name: &'a str,
    pub(super) job: Job,
    /// The container that replaces only this sidecar, still with the old image.
    pub(super) spec: Value,
    /// A value that the manifests do not show keeps its `$(VARIABLE)`.
    pub(super) settings: Translation,
    /// Where the driver's socket is stored, if that is known.
    pub(super) socket: Option<Place>,
    /// Why it cannot share a container with any other sidecar.
    pub(super) solitary: Option<&'static str>,
    pub(super) notes: Vec<String>,
}

pub(super) enum Obstacle {
    Stays(String),
    NeedsVersion(Job),
}

impl<T: Into<String>> From<T> for Obstacle {
    fn from(reason: T) -> Self {
        Self::Stays(reason.into())
    }
}

impl<'a> Replacement<'a> {
    pub(super) fn new(
        workload: &Workload<'a>,
        old: &'a Value,
        options: &Options,
        validate: Validate<'_>,
    ) -> Result<Self, Obstacle> {
        // Without the namespace, because a later tool may still change it.
        let container = Container::new(old, None);
        let (job, version, flags) = recognize(&container, options)?;
        if job.is_controller() && !options.no_in_tree_volumes && may_have_in_tree_volumes(workload)
        {
            return Err(
                "in-tree volumes of this driver are not supported; if the cluster has none, \
                        add --no-in-tree-volumes"
                    .into(),
            );
        }
        check_gates(job, flags)?;
        check_user(workload, old)?;
        let (mut spec, mut notes) = (old.clone(), Vec::new());
        check_commands(&mut spec, &mut notes)?;

        let written: Vec<_> =
            entries(&old["command"]).iter().skip(1).chain(entries(&old["args"])).collect();
        let arguments = written.iter().zip(container.arguments()).map(|(written, expanded)| {
            let is_plain = !expanded.contains(HIDDEN) && !expanded.contains('$');
            if is_plain { expanded.clone() } else { text(written).to_owned() }
        });
        let arguments: Vec<_> = arguments.collect();
        // A sidecar that stays needs no version.
        translate(job, &container, &arguments, validate)?;
        let defaults = earlier_defaults(job, version, flags)?;
        let arguments = [&defaults[..], &arguments].concat();
        let settings = translate(job, &container, &arguments, validate)?;
        spec["command"] = json!([format!("/{}", job.binary())]);
        spec["args"] =
            defaults.iter().map(|flag| json!(flag)).chain(written.into_iter().cloned()).collect();

        if !defaults.is_empty() {
            notes.push(format!("keeps the defaults of its version: {}", defaults.join(" ")));
        }
        if !settings.ignored.is_empty() {
            notes.push(format!("has flags without an effect: --{}", settings.ignored.join(" --")));
        }
        let recovery = "RecoverVolumeExpansionFailure";
        if job == Job::Resizer
            && version < Some((1, 13, 0))
            && flags.gates().all(|gate| gate.0 != recovery)
        {
            notes.push(format!("gets {recovery}=true, which was off by default before v1.13"));
        }
        let newest @ (major, minor, _) = job.known_versions().1;
        if version > Some(newest) {
            notes.push(format!(
                "is newer than the known versions, and gets the defaults of v{major}.{minor}"
            ));
        }
        let name = container.name;
        let mut notes: Vec<_> = notes.iter().map(|note| format!("{name} {note}")).collect();
        notes.extend(settings.warnings.iter().map(|warning| format!("{name}: {warning}")));
        let socket = socket_path(&settings.flags["endpoint"])
            .map(|path| locate(workload, &container, &path))
            .filter(|place| matches!(place, Place::Host(_) | Place::EmptyDir(..)));
        let solitary = solitary(workload, &container, job, &settings, &arguments);
        Ok(Self { name, job, spec, settings, socket, solitary, notes })
    }
}

/// Whether the driver also manages a kind of in-tree volume that our controllers cannot translate.
pub(super) fn may_have_in_tree_volumes(workload: &Workload<'_>) -> bool {
    let names = ["azurefile", "azure-file", "cinder", "portworx", "vsphere"];
    workload.drivers().any(|driver| {
        names
            .iter()
            .any(|name| driver.image.repository.contains(name) || driver.name.contains(name))
    })
}

fn recognize<'a>(
    container: &'a Container<'_>,
    options: &Options,
) -> Result<(Job, Option<Version>, &'a Flags), Obstacle> {
    let sidecar = container.sidecar.as_ref().filter(|sidecar| !sidecar.jobs.is_empty());
    let sidecar = sidecar.ok_or("csi-identity has no replacement for this sidecar")?;
    let job = sidecar.jobs[0];
    let (oldest @ (major, minor, _), newest) = job.known_versions();
    let version = match (sidecar.origin, sidecar.flags.is_hidden()) {
        (Origin::Other, true) => return Err("its image is not a known upstream sidecar".into()),
        (_, true) => return Err("another command starts it, or a variable hides its flags".into()),
        (Origin::StandIn, _) => Some(newest),
        (Origin::Unversioned, _) => options.versions.get(&job).copied(),
        _ => container.image.version(),
    };
    if version.is_some_and(|version| version < oldest) {
        return Err(format!("versions before v{major}.{minor} are not supported").into());
    }
    Ok((job, version, &sidecar.flags))
}

fn translate(
    job: Job,
    container: &Container<'_>,
    arguments: &[String],
    validate: Validate<'_>,
) -> Result<Translation, String> {
    let variable = |name: &str| {
        let is_listed = entries(&container.spec["env"]).iter().any(|entry| entry["name"] == name);
        (is_listed && container.variable(name) != Setting::Absent).then(|| format!("$({name})"))
    };
    let validate = |flag: &str| if flag.contains("$(") { Ok(()) } else { validate(flag) };
    let settings = Translation::new(job, arguments, &variable, &validate)?;
    if settings.flags.get("master").is_some_and(|url| !url.contains("://") && !url.starts_with('$'))
    {
        return Err("a --master without https:// is not supported".to_owned());
    }
    if job == Job::Registrar && !settings.flags.contains_key("kubelet-registration-path") {
        return Err("it has no --kubelet-registration-path".to_owned());
    }
    Ok(settings)
}

/// Returns the flags that give our image the defaults of an earlier version.
fn earlier_defaults(
    job: Job,
    version: Option<Version>,
    flags: &Flags,
) -> Result<Vec<String>, Obstacle> {
    let is_set = |name| flags.all(name).next().is_some() || flags.gates().any(|it| it.0 == name);
    let (mut arguments, mut gates) = (Vec::new(), Vec::new());
    for flag in Flag::of(job).filter(|flag| flag.earlier.is_some() && !is_set(flag.name)) {
        let default = flag.default_in(version.ok_or(Obstacle::NeedsVersion(job))?);
        match default.filter(|_| default != flag.default) {
            Some(value) if flag.kind == "gate" => gates.push(format!("{}={value}", flag.name)),
            Some(value) => arguments.push(format!("--{}={value}", flag.name)),
            None => {}
        }
    }
    arguments.extend((!gates.is_empty()).then(|| format!("--feature-gates={}", gates.join(","))));
    Ok(arguments)
}

fn check_gates(job: Job, flags: &Flags) -> Result<(), String> {
    for (name, value) in flags.gates().filter(|_| job.is_controller()) {
        if name.contains(HIDDEN) || value.contains(HIDDEN) {
            return Err("the manifests do not show its feature gates".to_owned());
        }
        let gate = Flag::gate(job, name).ok_or(format!("unknown feature gate {name}"))?;
        let is_supported = |value: String| gate.agent != "!" || Some(&*value) == gate.default;
        if !normalize("gate", value).is_some_and(is_supported) {
            return Err(format!("the feature gate {name}={value} is not supported"));
        }
    }
    Ok(())
}

fn check_user(workload: &Workload<'_>, container: &Value) -> Result<(), &'static str> {
    let setting = |field: &str| {
        [container, workload.pod]
            .map(|spec| &spec["securityContext"][field])
            .into_iter()
            .find(|value| !value.is_null())
    };
    match (setting("runAsNonRoot"), setting("runAsUser")) {
        (Some(Value::Bool(true)), None) => {
            Err("it has runAsNonRoot without runAsUser, and the user of our image is root")
        }
        _ => Ok(()),
    }
}

/// Our image has no shell for probes and hooks. The usual hook, which deletes the registration
/// socket, is removed.
fn check_commands(spec: &mut Value, notes: &mut Vec<String>) -> Result<(), String> {
    for action in [
        "livenessProbe",
        "readinessProbe",
        "startupProbe",
        "lifecycle/postStart",
        "lifecycle/preStop",
    ] {
        let Some(command) = spec.pointer(&format!("/{action}/exec/command")) else { continue };
        let words: Vec<_> =
            entries(command).iter().flat_map(|word| text(word).split_whitespace()).collect();
        let is_socket = |word: &&str| word.starts_with('-') || word.starts_with("/registration/");
        match words[..] {
            [] | ["/csi-node-driver-registrar", ..] => {}
            [_, "-c", "rm", ref paths @ ..]
                if action.ends_with("preStop") && paths.iter().all(is_socket) =>
            {
                spec["lifecycle"].as_object_mut().map(|hooks| hooks.shift_remove("preStop"));
                notes.push(
                    "loses its preStop hook, because csi-identity removes its own socket"
                        .to_owned(),
                );
            }
            [binary, ..] => {
                return Err(format!("its {action} runs {binary}, which our image lacks"));
            }
        }
    }
    Ok(())
}

fn solitary(
    workload: &Workload<'_>,
    container: &Container<'_>,
    job: Job,
    settings: &Translation,
    arguments: &[String],
) -> Option<&'static str> {
    let Container { spec, name, .. } = container;
    // Only the parser of a sidecar reads every value that Go accepts.
    let flags = Flags::parse(arguments, Syntax::of(job));
    let has_hidden_value = Flag::of(job)
        .filter(|flag| !["text", "optional"].contains(&flag.kind))
        .any(|flag| flags.all(flag.name).any(|value| value.contains('$')));
    let templates = [workload.object, &workload.object["spec"]["template"]];
    let mut annotations =
        templates.iter().filter_map(|it| it["metadata"]["annotations"].as_object()).flatten();
    let is_named = annotations
        .any(|(key, value)| value == name || key.split(['/', '.']).any(|part| part == *name))
        || workload.pod.to_string().contains(&format!(r#""containerName":"{name}""#));
    let reasons = [
        (settings.is_on("node-deployment"), "has --node-deployment"),
        (
            job.is_controller() && workload.has_replicas() && !settings.is_on("leader-election"),
            "runs in several pods without Leases",
        ),
        (entries(&workload.pod["initContainers"]).contains(spec), "is an init container"),
        (
            has_hidden_value || !entries(&spec["envFrom"]).is_empty(),
            "has settings that the manifests do not show",
        ),
        (is_named, "is named in an annotation or a resourceFieldRef"),
        (
            job == Job::Registrar && settings.flags.contains_key("http-endpoint"),
            "has a health port of its own",
        ),
        (
            job == Job::LivenessProbe && spec["livenessProbe"].is_object(),
            "is restarted together with the driver",
        ),
    ];
    reasons.into_iter().find(|(applies, _)| *applies).map(|(_, reason)| reason)
}
