//! Builds the container that replaces one sidecar, if the csi-identity image (*our image*) supports
//! that sidecar's settings.

use serde_json::{Value, json};

use super::summary::WorkloadNotes;
use super::upstream_version::{defaults_depend_on_version, earlier_defaults, to_arguments};
use super::{Options, prepend_if_missing};
use crate::command_line::{ContainerFlags, HIDDEN, Setting};
use crate::objects::{entries, text};
use crate::recognition::{REPLACED_IMAGE_VARIABLE, Sidecar};
use crate::sidecars::go::normalize_value;
use crate::sidecars::{Flag, Job, Translation, Validate, Version};
use crate::workload::{Container, Workload};

/// The csi-identity container that replaces one upstream sidecar.
pub(super) struct Replacement<'a> {
    /// The name of the sidecar container, which stays the same when csi-identity replaces the
    /// sidecar.
    pub(super) name: &'a str,
    pub(super) job: Job,
    /// The manifest of the new container, which keeps the `args` of the old container.
    pub(super) spec: Value,
    /// The sidecar's arguments, converted to flags for the command `csi-identity agent`. A
    /// `$(VARIABLE)` reference stays unexpanded if the manifests do not show its value.
    translation: Translation,
    /// The messages for the user about the replacement of this container.
    pub(super) notes: WorkloadNotes,
}

/// The reason why the command `csi-identity switch` does not replace a sidecar.
pub(super) enum ReplacementError {
    /// The sidecar stays unchanged, and the user is shown this reason.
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
    /// Copies the container of an upstream sidecar, and gives the copy the image and the `command`
    /// of csi-identity.
    ///
    /// Fails with the reason if the sidecar has a setting that csi-identity does not support.
    pub(super) fn new(
        workload: &Workload<'a>,
        container: &Container<'a>,
        sidecar: &Sidecar,
        options: &Options,
        validate: Validate<'_>,
    ) -> Result<Self, String> {
        let name = container.name;
        let old_spec = container.spec;
        let job = sidecar.jobs[0];
        check_feature_gates(job, &sidecar.flags)?;
        check_run_as_user(workload, old_spec)?;
        let mut spec = old_spec.clone();
        let mut notes = WorkloadNotes::default();
        check_probes_and_hooks(&mut spec, &mut notes)?;
        let translation = translate_arguments(job, old_spec, validate)?;
        if !translation.ignored.is_empty() {
            let flags = translation.ignored.join(" --");
            notes.changes.push(format!("{name} has flags without an effect: --{flags}"));
        }
        for warning in &translation.warnings {
            notes.actions.push(format!("{name}: {warning}"));
        }

        let mut command = vec![json!(format!("/{}", job.binary()))];
        command.extend(entries(&old_spec["command"]).iter().skip(1).cloned());
        spec["command"] = command.into();
        set_image(&mut spec, &options.image, &mut notes);
        // A failed rollback may have left our variable in the container, with an outdated value.
        if let Some(Value::Array(variables)) = spec.get_mut("env") {
            variables.retain(|variable| variable["name"] != REPLACED_IMAGE_VARIABLE);
        }
        prepend_if_missing(
            &mut spec["env"],
            json!({"name": REPLACED_IMAGE_VARIABLE, "value": old_spec["image"]}),
        );
        Ok(Self { name, job, spec, translation, notes })
    }

    /// Adds flags to the new container's `command`, so that csi-identity uses the same defaults as
    /// the replaced `version` of the upstream sidecar.
    ///
    /// The added flags come before the sidecar's existing `flags`. The existing flags therefore
    /// take precedence, even if they are changed later through Helm values.
    ///
    /// Fails if `version` is `None` and the sidecar relies on a default that differs between
    /// versions.
    pub(super) fn keep_old_defaults(
        &mut self,
        version: Option<Version>,
        flags: &ContainerFlags,
    ) -> Result<(), ReplacementError> {
        let Some(version) = version else {
            if defaults_depend_on_version(self.job, flags) {
                return Err(ReplacementError::NeedsVersion(self.job));
            }
            return Ok(());
        };
        let mut defaults = earlier_defaults(self.job, version);
        self.insert_after_binary(to_arguments(&defaults));

        // The summary names only the defaults that the sidecar's own flags do not override.
        defaults.retain(|default| !flags.sets(default.flag));
        if !defaults.is_empty() {
            let name = self.name;
            let arguments = to_arguments(&defaults).join(" ");
            let note = format!("{name} keeps the defaults of its version: {arguments}");
            self.notes.changes.push(note);
        }
        self.note_unknown_version(version);
        Ok(())
    }

    /// Whether the old and the new controller can both be active during a rollout, because the
    /// controller uses no leader election and does not run per node.
    pub(super) fn overlaps_during_rollout(&self) -> bool {
        self.job.is_controller()
            && !self.translation.is_on("leader-election")
            && !self.translation.is_on("node-deployment")
    }

    /// Inserts arguments into the new container's `command`, directly after the binary. An argument
    /// that the command already has is skipped.
    fn insert_after_binary(&mut self, arguments: Vec<String>) {
        let mut command = entries(&self.spec["command"]).to_vec();
        let mut arguments: Vec<_> = arguments.into_iter().map(Value::from).collect();
        arguments.retain(|argument| !command.contains(argument));
        command.splice(1..1, arguments);
        self.spec["command"] = command.into();
    }

    /// Adds a message for the user if the defaults of the replaced `version` of the upstream sidecar
    /// are unknown.
    fn note_unknown_version(&mut self, version: Version) {
        let name = self.name;
        let (_, newest) = self.job.known_versions();
        if version > newest {
            let (major, minor, _) = newest;
            self.notes.actions.push(format!(
                "{name} is newer than the known versions; check that the defaults of v{major}.{minor} suit it"
            ));
        }
    }
}

/// Gives a container an image. No registry serves an imported image, so that image never gets the
/// pull policy `Always`.
pub(super) fn set_image(container: &mut Value, image: &str, notes: &mut WorkloadNotes) {
    container["image"] = image.into();
    let is_imported = image.starts_with("local.invalid/");
    if is_imported && container["imagePullPolicy"] == "Always" {
        container["imagePullPolicy"] = "IfNotPresent".into();
        notes.changes.push(format!(
            "{} gets imagePullPolicy: IfNotPresent instead of Always, because no registry serves its new image",
            text(&container["name"])
        ));
    }
}

/// Converts the arguments of a sidecar container to flags for `csi-identity agent`, in the same way
/// as the csi-identity image will when it starts.
///
/// Fails with the reason if csi-identity would reject the arguments.
fn translate_arguments(
    job: Job,
    spec: &Value,
    validate: Validate<'_>,
) -> Result<Translation, String> {
    // The namespace is treated as unknown, because a later tool may still change the namespace.
    let container = Container::new(spec, None);

    // An argument that cannot be expanded completely keeps its `$(VARIABLE)` references.
    let written_arguments = entries(&spec["command"]).iter().skip(1).chain(entries(&spec["args"]));
    let mut arguments = Vec::new();
    for (written, expanded) in written_arguments.zip(container.arguments()) {
        let is_fully_expanded = !expanded.contains(HIDDEN) && !expanded.contains('$');
        arguments.push(if is_fully_expanded { expanded.clone() } else { text(written).to_owned() });
    }
    let variable_reference = |name: &str| {
        let is_listed = entries(&spec["env"]).iter().any(|variable| variable["name"] == name);
        let is_set = is_listed && container.variable(name) != Setting::Absent;
        is_set.then(|| format!("$({name})"))
    };
    let validate_if_expanded =
        |argument: &str| if argument.contains("$(") { Ok(()) } else { validate(argument) };
    let translation =
        Translation::new(job, &arguments, &variable_reference, &validate_if_expanded)?;

    if let Some(master) = translation.flags.get("master")
        && !master.contains("://")
        && !master.starts_with('$')
    {
        return Err("a --master without https:// is not supported".to_owned());
    }
    if job == Job::Registrar && !translation.flags.contains_key("kubelet-registration-path") {
        return Err("it has no --kubelet-registration-path".to_owned());
    }
    Ok(translation)
}

/// Fails if a controller sidecar sets a feature gate that csi-identity does not know, or sets a
/// gate to an unsupported value. Also fails if the feature gates cannot be read from the manifests.
fn check_feature_gates(job: Job, flags: &ContainerFlags) -> Result<(), String> {
    if !job.is_controller() {
        return Ok(());
    }
    for (name, value) in flags.feature_gates() {
        if name.contains(HIDDEN) || value.contains(HIDDEN) {
            return Err("the manifests do not show its feature gates".to_owned());
        }
        let Some(gate) = Flag::gate(job, name) else {
            return Err(format!("unknown feature gate {name}"));
        };
        let supports_only_default = gate.agent == "!";
        let is_supported = normalize_value("gate", value)
            .is_some_and(|value| !supports_only_default || gate.default == Some(value.as_str()));
        if !is_supported {
            return Err(format!("the feature gate {name}={value} is not supported"));
        }
    }
    Ok(())
}

/// Fails if a container has `runAsNonRoot` without `runAsUser`. The kubelet would then refuse to
/// start the csi-identity image, whose default user is root.
fn check_run_as_user(workload: &Workload<'_>, container: &Value) -> Result<(), &'static str> {
    // The security context of the container overrides the security context of the pod.
    let security_setting = |field: &str| {
        let of_container = &container["securityContext"][field];
        let of_pod = &workload.pod_spec["securityContext"][field];
        if of_container.is_null() { of_pod } else { of_container }
    };
    if *security_setting("runAsNonRoot") == true && security_setting("runAsUser").is_null() {
        return Err("it has runAsNonRoot without runAsUser, and the user of our image is root");
    }
    Ok(())
}

/// Fails if a probe or lifecycle hook of a container runs a binary that the csi-identity image
/// lacks.
///
/// A `preStop` hook that only deletes the kubelet registration socket is removed from the container
/// instead, because csi-identity deletes that socket itself.
fn check_probes_and_hooks(container: &mut Value, notes: &mut WorkloadNotes) -> Result<(), String> {
    for action in [
        "livenessProbe",
        "readinessProbe",
        "startupProbe",
        "lifecycle/postStart",
        "lifecycle/preStop",
    ] {
        let Some(command) = container.pointer(&format!("/{action}/exec/command")) else { continue };
        let words: Vec<_> =
            entries(command).iter().flat_map(|word| text(word).split_whitespace()).collect();
        let Some(&binary) = words.first() else { continue };
        if binary == "/csi-node-driver-registrar" {
            continue;
        }
        let is_removable_hook = action.ends_with("preStop") && only_deletes_registration(&words);
        if !is_removable_hook {
            return Err(format!("its {action} runs {binary}, which our image lacks"));
        }
        if let Some(hooks) = container["lifecycle"].as_object_mut() {
            hooks.shift_remove("preStop");
        }
        let name = text(&container["name"]);
        notes.changes.push(format!(
            "{name} loses its preStop hook, because csi-identity removes its own socket"
        ));
    }
    Ok(())
}

/// Whether a command has the form `SHELL -c rm ...`, and deletes only paths in `/registration/`.
fn only_deletes_registration(words: &[&str]) -> bool {
    let [_shell, "-c", "rm", rm_arguments @ ..] = words else { return false };
    rm_arguments.iter().all(|word| word.starts_with('-') || word.starts_with("/registration/"))
}
