//! Builds the container that replaces one sidecar, if our image supports that sidecar's settings.

use serde_json::{Value, json};

use super::summary::WorkloadNotes;
use super::{Options, prepend_if_missing, upstream_version};
use crate::flags::{Flags, HIDDEN, Setting};
use crate::objects::{entries, text};
use crate::sidecar::{REPLACES, Sidecar};
use crate::sidecars::go::normalize;
use crate::sidecars::{Flag, Job, Translation, Validate, Version};
use crate::workload::{Container, Workload};

/// The csi-identity container that replaces one upstream sidecar.
pub(super) struct Replacement<'a> {
    /// The name of the container, which does not change.
    pub(super) name: &'a str,
    pub(super) job: Job,
    /// The manifest of the new container, which keeps the `args` of the old container.
    pub(super) spec: Value,
    /// What the arguments mean. A value that the manifests do not show keeps its `$(VARIABLE)`.
    pub(super) settings: Translation,
    /// The notes about this container for the summary.
    pub(super) notes: WorkloadNotes,
}

/// The reason why `switch` does not replace a sidecar.
pub(super) enum ReplacementError {
    /// The sidecar stays unchanged, and the summary shows this reason.
    Stays(String),
    /// The upstream version of the sidecar is unknown, so the user must pass `--sidecar-version`.
    NeedsVersion(Job),
}

impl<T: Into<String>> From<T> for ReplacementError {
    fn from(reason: T) -> Self {
        Self::Stays(reason.into())
    }
}

impl<'a> Replacement<'a> {
    /// Copies the container of a sidecar, and gives the copy our image and command.
    ///
    /// Fails with the reason if the sidecar has a setting that our image does not support.
    pub(super) fn new(
        workload: &Workload<'a>,
        container: &Container<'a>,
        sidecar: &Sidecar,
        options: &Options,
        validate: Validate<'_>,
    ) -> Result<Self, String> {
        let Container { name, spec: old, .. } = *container;
        let job = sidecar.jobs[0];
        check_feature_gates(job, &sidecar.flags)?;
        check_run_as_user(workload, old)?;
        let mut spec = old.clone();
        let mut notes = WorkloadNotes::default();
        check_probes_and_hooks(&mut spec, &mut notes)?;
        let settings = translate_arguments(job, old, validate)?;
        if !settings.ignored.is_empty() {
            let flags = settings.ignored.join(" --");
            notes.changes.push(format!("{name} has flags without an effect: --{flags}"));
        }
        notes.actions.extend(settings.warnings.iter().map(|warning| format!("{name}: {warning}")));

        let mut command = vec![json!(format!("/{}", job.binary()))];
        command.extend(entries(&old["command"]).iter().skip(1).cloned());
        spec["command"] = command.into();
        spec["image"] = options.image.as_str().into();
        // A failed rollback may have left the variable.
        if let Some(Value::Array(variables)) = spec.get_mut("env") {
            variables.retain(|variable| variable["name"] != REPLACES);
        }
        prepend_if_missing(&mut spec["env"], json!({"name": REPLACES, "value": old["image"]}));
        Ok(Self { name, job, spec, settings, notes })
    }

    /// Adds flags to the `command` that give our image the defaults of the old sidecar version.
    ///
    /// The added flags precede the sidecar's own `flags`. The own flags therefore override the
    /// defaults, even if the chart's values change later.
    ///
    /// Fails if the version is unknown and the sidecar relies on a default that has changed.
    pub(super) fn keep_old_defaults(
        &mut self,
        version: Option<Version>,
        flags: &Flags,
    ) -> Result<(), ReplacementError> {
        let Self { name, job, .. } = *self;
        let Some(version) = version else {
            return if upstream_version::defaults_depend_on_version(job, flags) {
                Err(ReplacementError::NeedsVersion(job))
            } else {
                Ok(())
            };
        };
        let mut defaults = upstream_version::earlier_defaults(job, version);
        let mut command = entries(&self.spec["command"]).to_vec();
        let mut arguments =
            Vec::from_iter(upstream_version::to_arguments(&defaults).into_iter().map(Value::from));
        arguments.retain(|argument| !command.contains(argument));
        command.splice(1..1, arguments);
        self.spec["command"] = command.into();

        defaults.retain(|(flag, _)| !flags.sets(flag));
        if !defaults.is_empty() {
            let arguments = upstream_version::to_arguments(&defaults).join(" ");
            self.notes
                .changes
                .push(format!("{name} keeps the defaults of its version: {arguments}"));
        }
        let recovery = "RecoverVolumeExpansionFailure";
        if job == Job::Resizer
            && version < (1, 13, 0)
            && flags.gates().all(|(gate, _)| gate != recovery)
        {
            let note =
                format!("{name} gets {recovery}=true, which was off by default before v1.13");
            self.notes.changes.push(note);
        }
        let (_, newest @ (major, minor, _)) = job.known_versions();
        if version > newest {
            self.notes.actions.push(format!(
                "{name} is newer than the known versions; check that the defaults of v{major}.{minor} suit it"
            ));
        }
        Ok(())
    }

    /// Whether the old and the new controller can both be active during a rollout, because the
    /// controller uses no leader election and does not run per node.
    pub(super) fn overlaps_during_rollout(&self) -> bool {
        self.job.is_controller()
            && !self.settings.is_on("leader-election")
            && !self.settings.is_on("node-deployment")
    }
}

/// Translates the arguments of a sidecar container as our image will translate them at startup.
///
/// Fails with the reason if our image would reject the arguments.
fn translate_arguments(
    job: Job,
    spec: &Value,
    validate: Validate<'_>,
) -> Result<Translation, String> {
    // Without the namespace, because a later tool may still change it.
    let container = Container::new(spec, None);
    let written = entries(&spec["command"]).iter().skip(1).chain(entries(&spec["args"]));
    let arguments = written.zip(container.arguments()).map(|(written, expanded)| {
        let is_plain = !expanded.contains(HIDDEN) && !expanded.contains('$');
        if is_plain { expanded.clone() } else { text(written).to_owned() }
    });
    let variable = |name: &str| {
        let is_listed = entries(&spec["env"]).iter().any(|entry| entry["name"] == name);
        (is_listed && container.variable(name) != Setting::Absent).then(|| format!("$({name})"))
    };
    let validate = |flag: &str| if flag.contains("$(") { Ok(()) } else { validate(flag) };
    let settings = Translation::new(job, &Vec::from_iter(arguments), &variable, &validate)?;
    if settings.flags.get("master").is_some_and(|url| !url.contains("://") && !url.starts_with('$'))
    {
        return Err("a --master without https:// is not supported".to_owned());
    }
    if job == Job::Registrar && !settings.flags.contains_key("kubelet-registration-path") {
        return Err("it has no --kubelet-registration-path".to_owned());
    }
    Ok(settings)
}

/// Fails if a controller has a feature gate that is hidden, unknown, or set to an unsupported
/// value.
fn check_feature_gates(job: Job, flags: &Flags) -> Result<(), String> {
    if !job.is_controller() {
        return Ok(());
    }
    for (name, value) in flags.gates() {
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

/// Fails if a container has `runAsNonRoot` without `runAsUser`. The kubelet would not start our
/// image then, because the image's user is root.
fn check_run_as_user(workload: &Workload<'_>, container: &Value) -> Result<(), &'static str> {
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

/// Fails if a probe or lifecycle hook of a container runs a binary that our image lacks.
///
/// The usual `preStop` hook, which only deletes the registration socket, is removed instead.
fn check_probes_and_hooks(spec: &mut Value, notes: &mut WorkloadNotes) -> Result<(), String> {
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
                let name = text(&spec["name"]);
                notes.changes.push(format!(
                    "{name} loses its preStop hook, because csi-identity removes its own socket"
                ));
            }
            [binary, ..] => {
                return Err(format!("its {action} runs {binary}, which our image lacks"));
            }
        }
    }
    Ok(())
}
