//! Sends requests to the cluster through kubectl, so that the operator's contexts and login plugins
//! work.

use std::ffi::OsString;
use std::io::Write;
use std::path::Path;
use std::process::{Command, Output, Stdio};

use anyhow::{Context, ensure};
use serde_json::{Value, json};

use super::cluster_state::DriverPod;
use super::object::{ApiNames, ApiObject, ObjectKey, ObjectKind};
use super::plan::Step;

const CANNOT_RUN: &str = "cannot run kubectl";

/// A client for the Kubernetes API that runs kubectl, always with the same kubeconfig and context.
pub(super) struct Kubectl {
    kubeconfig: Option<OsString>,
    context: Option<String>,
}

impl Kubectl {
    /// Creates a client for the given context, or for the context that is current now.
    ///
    /// The client keeps that context, even if another terminal switches to another cluster.
    pub(super) fn new(kubeconfig: Option<&Path>, context: Option<&str>) -> Self {
        let kubeconfig = kubeconfig.map(OsString::from);
        let mut kubectl = Self { kubeconfig, context: context.map(str::to_owned) };
        if context.is_none() {
            // An error is ignored, because the credentials of a pod have no context.
            let current =
                kubectl.run(&["config", "current-context"], None).and_then(checked_stdout);
            kubectl.context = current.ok().map(|name| name.trim().to_owned());
        }
        kubectl
    }

    pub(super) fn context(&self) -> Option<&str> {
        self.context.as_deref()
    }

    /// Returns the API versions that the cluster serves, one on each line.
    ///
    /// A recovery command sends this request first. kubectl therefore gets access to the terminal,
    /// where a login plugin may prompt the operator.
    pub(super) fn api_versions(&self) -> anyhow::Result<String> {
        let mut command = self.command(&["api-versions"]);
        let output = command.stdin(Stdio::inherit()).stderr(Stdio::inherit()).output();
        let output = output.context(CANNOT_RUN)?;
        ensure!(output.status.success(), "kubectl cannot reach the cluster");
        checked_stdout(output)
    }

    /// Lists the API objects of the given kinds. `scope` has further arguments for `kubectl get`,
    /// such as a namespace or a selector.
    pub(super) fn list(
        &self,
        kinds: &[ObjectKind],
        scope: &[&str],
    ) -> anyhow::Result<Vec<ApiObject>> {
        let resources = Vec::from_iter(kinds.iter().copied().map(resource_name)).join(",");
        let args = [&["get", &resources, "--output=json"], scope].concat();
        let mut list: Value = serde_json::from_str(&checked_stdout(self.run(&args, None)?)?)?;
        let items: Vec<Value> = serde_json::from_value(list["items"].take())?;
        let to_object = |json: Value| {
            let kind = kinds.iter().find(|kind| json["kind"] == kind.api_names().kind);
            let kind =
                *kind.with_context(|| format!("expected {resources}, got {}", json["kind"]))?;
            Ok(ApiObject { kind, json })
        };
        items.into_iter().map(to_object).collect()
    }

    /// Runs `csi-driver-loop` with the given arguments in the container of a driver pod.
    pub(super) fn exec(&self, pod: &DriverPod, args: &[&str]) -> anyhow::Result<Output> {
        let DriverPod { namespace, name, container, .. } = pod;
        let exec = ["exec", "--namespace", namespace, name, "--container", container];
        self.run(&[&exec[..], &["--", "csi-driver-loop"], args].concat(), None)
    }

    /// Sends one request of a recovery command to the cluster. A request that deletes an object or
    /// removes its finalizers also succeeds if the object no longer exists.
    pub(super) fn apply(&self, step: &Step) -> anyhow::Result<()> {
        let output = match step {
            Step::Create(object) => self.run(&["create", "--filename=-"], Some(&object.json))?,
            Step::Patch { key, patch } | Step::PatchStatus { key, patch } => {
                let resource = resource_name(key.kind);
                let patch = patch.to_string();
                let mut args = vec!["patch", &resource, &key.name, "--type=merge"];
                args.extend(["--namespace", &key.namespace, "--patch", &patch]);
                if matches!(step, Step::PatchStatus { .. }) {
                    args.push("--subresource=status");
                }
                self.run(&args, None)?
            }
            // The request uses `--raw`, because a plain `kubectl delete` has no preconditions.
            Step::Delete { key, preconditions } => {
                let options = json!({
                    "apiVersion": "v1",
                    "kind": "DeleteOptions",
                    "preconditions": preconditions,
                });
                self.run(&["delete", "--raw", &api_path(key), "--filename=-"], Some(&options))?
            }
            Step::ForgetDisk { pod, disk } => self.exec(pod, &["forget-disk", "--yes", disk])?,
        };
        let result = checked_stdout(output).map(drop);
        if result.is_err() && step.removed_object().is_some_and(|key| self.is_gone(key)) {
            return Ok(());
        }
        result
    }

    /// Returns whether an object surely does not exist. Only a successful list proves that, because
    /// kubectl also reports a gateway's 404 as NotFound.
    fn is_gone(&self, key: &ObjectKey) -> bool {
        let selector = format!("--field-selector=metadata.name={}", key.name);
        let found = self.list(&[key.kind], &["--namespace", &key.namespace, &selector]);
        found.is_ok_and(|objects| objects.is_empty())
    }

    /// Runs kubectl with optional JSON on its standard input, and returns its output and exit
    /// status.
    fn run(&self, args: &[&str], input: Option<&Value>) -> anyhow::Result<Output> {
        let mut command = self.command(args);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().context(CANNOT_RUN)?;
        if let Some(mut stdin) = child.stdin.take()
            && let Some(input) = input
        {
            // If kubectl has exited already, its own message says more than a broken pipe.
            _ = stdin.write_all(input.to_string().as_bytes());
        }
        child.wait_with_output().context(CANNOT_RUN)
    }

    fn command(&self, args: &[&str]) -> Command {
        let mut command = Command::new("kubectl");
        if let Some(file) = &self.kubeconfig {
            command.arg("--kubeconfig").arg(file);
        }
        if let Some(context) = &self.context {
            command.args(["--context", context]);
        }
        command.args(args);
        command
    }
}

/// Returns the standard output of kubectl, or fails with its error message if kubectl has failed.
fn checked_stdout(output: Output) -> anyhow::Result<String> {
    let message = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "kubectl: {} ({})", message.trim(), output.status);
    Ok(String::from_utf8(output.stdout)?)
}

/// Returns the resource name that kubectl needs for a kind of object, including its API group.
///
/// The group is necessary, because other projects also have resources named `volumesnapshots`.
fn resource_name(kind: ObjectKind) -> String {
    let ApiNames { api_version, plural, .. } = kind.api_names();
    match api_version.split_once('/') {
        Some((group, _)) => format!("{plural}.{group}"),
        None => plural.to_owned(),
    }
}

/// Returns the URL path of an object on the API server.
fn api_path(key: &ObjectKey) -> String {
    let ObjectKey { kind, namespace, name } = key;
    let ApiNames { api_version, plural, .. } = kind.api_names();
    let root = if api_version.contains('/') { "apis" } else { "api" };
    if namespace.is_empty() {
        format!("/{root}/{api_version}/{plural}/{name}")
    } else {
        format!("/{root}/{api_version}/namespaces/{namespace}/{plural}/{name}")
    }
}
