//! Reads the workloads in the manifests, with their containers and environment variables.

use std::borrow::Cow;
use std::collections::HashSet;
use std::io;

use serde_json::Value;

use crate::command_line::{ContainerFlags, Setting};
use crate::image::Image;
use crate::index::ObjectIndex;
use crate::objects::{entries, kind_and_name, name, namespace, text};
use crate::recognition::{Implementation, Job, REPLACED_IMAGE_VARIABLE, Sidecar};
use crate::sidecars::go::Syntax;
use crate::variables::{MAX_INSERTED_BYTES, Variables};

/// The kinds of Kubernetes objects that this crate searches for containers.
const WORKLOAD_KINDS: [&str; 5] = ["Deployment", "DaemonSet", "StatefulSet", "ReplicaSet", "Pod"];

/// A Deployment, DaemonSet, StatefulSet, ReplicaSet or Pod, with its parsed containers.
#[derive(Debug)]
pub struct Workload<'a> {
    /// The Kubernetes object as the manifest has it.
    pub object: &'a Value,
    /// The kind and name of the workload for messages, such as `Deployment/csi-controller`.
    pub kind_and_name: String,
    /// The namespace of the workload, or `None` if the namespace is chosen at installation.
    pub namespace: Option<&'a str>,
    /// The `spec` of the workload's pods.
    pub pod_spec: &'a Value,
    /// The containers that keep running: the regular containers, and the init containers with
    /// `restartPolicy: Always`.
    pub containers: Vec<Container<'a>>,
}

/// One container of a workload, with its command line and environment variables expanded.
#[derive(Debug)]
pub struct Container<'a> {
    /// The container as the manifest has it.
    pub spec: &'a Value,
    pub name: &'a str,
    pub image: Image<'a>,
    /// The `command` followed by the `args`, with each `$(VARIABLE)` expanded.
    command_line: Vec<String>,
    /// The name and the expanded value of each environment variable in `env`, sorted by name.
    variables: Vec<(&'a str, Cow<'a, str>)>,
    /// The size of the text that `$(VARIABLE)` references have inserted.
    inserted_bytes: usize,
    /// Whether the container has `envFrom`, which can define any environment variable.
    has_env_from: bool,
    /// The roles (such as provisioner) and flags of the container as a CSI sidecar, or `None` if it
    /// is not a sidecar.
    pub sidecar: Option<Sidecar>,
    /// Whether the command `csi-identity switch` has replaced this container's image with the
    /// csi-identity image.
    pub is_switched: bool,
}

impl<'a> Workload<'a> {
    /// Returns the workloads among the objects.
    ///
    /// A Pod or ReplicaSet is omitted if its owner is among the objects too, as in the output of
    /// `kubectl get all`. Fails as soon as `$(NAME)` references have inserted too much text.
    pub(crate) fn all(objects: &'a [Value]) -> io::Result<Vec<Self>> {
        let workloads: Vec<_> = objects
            .iter()
            .filter(|object| WORKLOAD_KINDS.contains(&text(&object["kind"])))
            .collect();
        let kinds_and_names: HashSet<_> =
            workloads.iter().map(|object| (text(&object["kind"]), name(object))).collect();
        let has_listed_owner = |object: &Value| {
            entries(&object["metadata"]["ownerReferences"]).iter().any(|owner| {
                let kind = text(&owner["kind"]);
                let owner_name = text(&owner["name"]);
                // The name of a ReplicaSet is the name of its Deployment with a hash as a suffix.
                let (deployment, _hash) = owner_name.rsplit_once('-').unwrap_or_default();
                kinds_and_names.contains(&(kind, owner_name))
                    || (kind == "ReplicaSet"
                        && kinds_and_names.contains(&("Deployment", deployment)))
            })
        };
        let mut inserted_bytes = 0;
        let mut parsed = Vec::new();
        for object in workloads.into_iter().filter(|object| !has_listed_owner(object)) {
            let mut containers = Vec::new();
            for container in running_containers(object) {
                inserted_bytes += container.inserted_bytes;
                if inserted_bytes > MAX_INSERTED_BYTES {
                    let message = format!(
                        "expected at most {} MiB of text from $(NAME) references in the whole input",
                        MAX_INSERTED_BYTES >> 20
                    );
                    return Err(io::Error::new(io::ErrorKind::FileTooLarge, message));
                }
                containers.push(container);
            }
            parsed.push(Self::with_containers(object, containers));
        }
        Ok(parsed)
    }

    /// Parses the containers of one Pod, or of one object with a pod template.
    pub fn new(object: &'a Value) -> Self {
        Self::with_containers(object, running_containers(object).collect())
    }

    fn with_containers(object: &'a Value, mut containers: Vec<Container<'a>>) -> Self {
        containers.shrink_to_fit();
        if object["kind"] == "DaemonSet" {
            for container in &mut containers {
                container.sidecar = container.sidecar.take().map(Sidecar::in_daemon_set);
            }
        }
        Self {
            object,
            kind_and_name: kind_and_name(object),
            namespace: namespace(object),
            pod_spec: pod_spec(object),
            containers,
        }
    }

    /// Returns the containers that are CSI sidecars.
    pub fn sidecars(&self) -> impl Iterator<Item = (&Container<'a>, &Sidecar)> {
        self.containers.iter().filter_map(|container| {
            let sidecar = container.sidecar.as_ref()?;
            Some((container, sidecar))
        })
    }

    /// Returns the sidecar containers that have the role `job`, such as provisioner.
    pub fn containers_with_job(
        &self,
        job: Job,
    ) -> impl Iterator<Item = (&Container<'a>, &Sidecar)> {
        self.sidecars().filter(move |(_, sidecar)| sidecar.has_job(job))
    }

    /// Returns the containers that may run the CSI driver.
    ///
    /// The result has every container that is not a sidecar, and every driver that links the
    /// csi-identity libraries. It also has each apparent sidecar whose command line cannot be read
    /// from the manifests, because that container may start the driver too.
    pub fn driver_candidates(&self) -> impl Iterator<Item = &Container<'a>> {
        self.containers.iter().filter(|container| match &container.sidecar {
            None => true,
            Some(sidecar) => {
                sidecar.origin == Implementation::LinkedLibraries || sidecar.flags.is_hidden()
            }
        })
    }

    /// Returns the manifest of each container in the pod, including all init containers.
    pub fn container_specs(&self) -> impl Iterator<Item = &'a Value> {
        entries(&self.pod_spec["containers"])
            .iter()
            .chain(entries(&self.pod_spec["initContainers"]))
    }

    /// Returns the name of the pods' service account, which is `default` if the pods name none.
    pub fn service_account(&self) -> &'a str {
        let names =
            [&self.pod_spec["serviceAccountName"], &self.pod_spec["serviceAccount"]].map(text);
        names.into_iter().find(|name| !name.is_empty()).unwrap_or("default")
    }

    /// Whether the workload runs several pods: it is a DaemonSet, or has more than one replica.
    pub fn has_several_pods(&self) -> bool {
        let replicas = self.object["spec"]["replicas"].as_u64();
        self.object["kind"] == "DaemonSet" || replicas.is_some_and(|replicas| replicas > 1)
    }

    /// Whether the pods have no service account token: `automountServiceAccountToken` is false, and
    /// no container mounts a token itself.
    pub fn lacks_token(&self, objects: &ObjectIndex<'_>) -> bool {
        let account = objects
            .find("ServiceAccount", self.service_account(), self.namespace)
            .find(|account| namespace(account) == self.namespace);
        let account_setting =
            account.and_then(|account| account["automountServiceAccountToken"].as_bool());
        let pod_setting = self.pod_spec["automountServiceAccountToken"].as_bool();
        let mounts_token_itself = self
            .containers
            .iter()
            .flat_map(|container| entries(&container.spec["volumeMounts"]))
            .any(|mount| text(&mount["mountPath"]).contains("/run/secrets"));
        pod_setting.or(account_setting) == Some(false) && !mounts_token_itself
    }

    /// Whether the pods are meant for Windows nodes.
    pub fn is_for_windows(&self) -> bool {
        let is_windows_path = |path: &str| path.contains('\\') || path.get(1..2) == Some(":");
        self.pod_spec["nodeSelector"]["kubernetes.io/os"] == "windows"
            || self.pod_spec["os"]["name"] == "windows"
            || self.pod_spec["securityContext"]["windowsOptions"]["hostProcess"] == true
            || self.host_paths().any(is_windows_path)
    }

    /// Returns all words and path segments in the pod's command lines, environment variables and
    /// hostPath volumes. The result shows whether the pod refers to a name, such as the name of a
    /// driver.
    pub fn mentioned_words(&self) -> impl Iterator<Item = &str> {
        let host_paths = self.host_paths().map(|path| -> &str { path });
        let texts = self.containers.iter().flat_map(Container::tokens).chain(host_paths);
        texts.flat_map(|text| text.split(['/', '\\']))
    }

    /// Returns the path of each hostPath volume of the pod.
    pub fn host_paths(&self) -> impl Iterator<Item = &'a str> {
        entries(&self.pod_spec["volumes"])
            .iter()
            .filter_map(|volume| volume["hostPath"]["path"].as_str())
    }
}

impl<'a> Container<'a> {
    /// Parses a container, expands its variables, and recognizes whether it is a sidecar.
    ///
    /// `pod_namespace` becomes the value of variables that refer to `metadata.namespace`.
    pub fn new(spec: &'a Value, pod_namespace: Option<&'a str>) -> Self {
        let mut variables = Variables::of_container(spec, pod_namespace);
        let command = entries(&spec["command"]);
        let command_line: Vec<_> = command
            .iter()
            .chain(entries(&spec["args"]))
            .map(|word| variables.expand_value(word).into_owned())
            .collect();
        let Variables { values, has_env_from, inserted_bytes } = variables;
        let (binary, arguments) = if command.is_empty() {
            (None, &command_line[..])
        } else {
            (Some(command_line[0].as_str()), &command_line[1..])
        };
        let name = text(&spec["name"]);
        let image = Image::parse(text(&spec["image"]));
        // The variable alone is no proof, because a tool that restores the upstream image may leave
        // the variable in the container.
        let is_switched = values.get(REPLACED_IMAGE_VARIABLE).is_some_and(|replaced_image| {
            spec["image"] != **replaced_image && !image.is_upstream_release()
        });
        let sidecar = Sidecar::recognize(name, image, binary, arguments, is_switched);
        // A list takes less memory than a BTreeMap, which allocates at least eleven entries.
        let mut variables = Vec::from_iter(values);
        variables.shrink_to_fit();
        Self {
            spec,
            name,
            image,
            command_line,
            variables,
            inserted_bytes,
            has_env_from,
            sidecar,
            is_switched,
        }
    }

    /// Returns the value of an environment variable of the container. If the variable is not in
    /// `env` but the container has `envFrom`, the result is `Hidden`, which means that the value
    /// cannot be read from the manifests.
    pub fn variable(&self, name: &str) -> Setting<'_> {
        match self.variables.binary_search_by_key(&name, |(name, _)| name) {
            Ok(index) => Setting::new(&self.variables[index].1),
            Err(_) if self.has_env_from => Setting::Hidden,
            Err(_) => Setting::Absent,
        }
    }

    /// Returns the command line without the binary, with each `$(VARIABLE)` expanded.
    pub fn arguments(&self) -> &[String] {
        let has_binary = !entries(&self.spec["command"]).is_empty();
        if has_binary { &self.command_line[1..] } else { &self.command_line }
    }

    /// Returns the last entry of `command` or `args` that sets this flag, or null if no entry does.
    pub fn argument_with_flag(&self, flag: &str) -> &'a Value {
        let flag_name = flag.trim_start_matches('-');
        let sets_flag =
            |word: &&Value| text(word).trim_start_matches('-').split('=').next() == Some(flag_name);
        let mut words = entries(&self.spec["command"]).iter().chain(entries(&self.spec["args"]));
        words.rfind(sets_flag).unwrap_or(&Value::Null)
    }

    /// Parses the command line with the GNU syntax, whether or not the container is a sidecar.
    ///
    /// Use the result to read flags that many drivers have, such as `--endpoint`.
    pub fn flags(&self) -> ContainerFlags {
        ContainerFlags::parse(&self.command_line, Syntax::Gnu)
    }

    /// Whether the sidecar connects to the API server with a kubeconfig or `--master`, and so may
    /// not use the pod's service account.
    pub fn has_kubeconfig(&self, sidecar: &Sidecar) -> bool {
        let flags = self.flags();
        let has_value = |flag| flags.all_values(flag).any(|value| !value.is_empty());
        let reads_variable = sidecar.has_job(Job::Provisioner);
        has_value("kubeconfig")
            || has_value("master")
            || (reads_variable && matches!(self.variable("KUBECONFIG"), Setting::Given(_)))
    }

    /// Splits the command line and the values of all environment variables into tokens, such as
    /// paths, names and numbers.
    pub fn tokens(&self) -> impl Iterator<Item = &str> {
        let values = self.variables.iter().map(|(_, value)| &**value);
        let texts = self.command_line.iter().map(String::as_str).chain(values);
        texts.flat_map(|text| text.split([' ', '\n', '\t', '=', ',', ':', ';', '"', '\'']))
    }

    /// Whether the command line or an environment variable has this word or path segment.
    pub fn mentions(&self, word: &str) -> bool {
        self.tokens().flat_map(|token| token.split(['/', '\\'])).any(|segment| segment == word)
    }

    /// Returns the address of the driver's CSI socket, from the sidecar's flags, environment
    /// variables or defaults.
    ///
    /// Returns `None` if the manifests do not show the address. Also returns `None` if the
    /// container runs `csi-identity agent`, which has no default, and sets no address.
    pub fn socket_address(&self, sidecar: &Sidecar) -> Option<String> {
        let flag = |name| sidecar.flags.get(name);
        let variable = self.variable("CSI_ENDPOINT");
        let address = match sidecar.origin {
            Implementation::Agent => self.agent_endpoint_flag().or(variable),
            Implementation::LinkedLibraries => {
                flag("endpoint").or(flag("e")).or(variable).or(Setting::Given("/csi/csi.sock"))
            }
            _ => flag("csi-address").or(Setting::Given("/run/csi/socket")),
        };
        address.given().map(str::to_owned)
    }

    /// Returns the value of the flag that gives `csi-identity agent` its endpoint, in any spelling
    /// that the agent accepts.
    pub fn agent_endpoint_flag(&self) -> Setting<'_> {
        let mut arguments = self.arguments().iter();
        while let Some(argument) = arguments.next() {
            let after_long_flag = ["--endpoint", "--csi-address"]
                .iter()
                .find_map(|flag| argument.strip_prefix(flag))
                .filter(|rest| rest.is_empty() || rest.starts_with('='));
            // `-v` and `-q` take no value, so `-e` can follow them in one argument.
            let after_short_flag = argument
                .strip_prefix('-')
                .and_then(|flags| flags.trim_start_matches(['v', 'q']).strip_prefix('e'));
            match after_long_flag.or(after_short_flag) {
                Some("") => return Setting::new(arguments.next().map_or("", String::as_str)),
                Some(rest) => return Setting::new(rest.strip_prefix('=').unwrap_or(rest)),
                None => {}
            }
        }
        Setting::Absent
    }
}

/// Returns the `spec` of a Pod, or of the pod template of another workload.
fn pod_spec(object: &Value) -> &Value {
    let spec = &object["spec"];
    if object["kind"] == "Pod" { spec } else { &spec["template"]["spec"] }
}

/// Parses the regular containers of a workload, and its init containers that keep running.
fn running_containers(object: &Value) -> impl Iterator<Item = Container<'_>> {
    let pod_spec = pod_spec(object);
    let namespace = namespace(object);
    let native_sidecars = entries(&pod_spec["initContainers"])
        .iter()
        .filter(|spec| spec["restartPolicy"] == "Always");
    let specs = entries(&pod_spec["containers"]).iter().chain(native_sidecars);
    specs.map(move |spec| Container::new(spec, namespace))
}
