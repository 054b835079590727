//! Reads the pods of the manifests, with their containers and environment.

use std::cell::OnceCell;
use std::collections::{BTreeMap, HashSet};

use serde_json::Value;

use crate::flags::{Flags, HIDDEN, Setting, expand};
use crate::image::Image;
use crate::index::Index;
use crate::objects::{entries, label, name, namespace, text};
use crate::sidecar::{Job, Origin, REPLACES, Sidecar};
use crate::sidecars::go::Syntax;

const WORKLOAD_KINDS: [&str; 5] = ["Deployment", "DaemonSet", "StatefulSet", "ReplicaSet", "Pod"];

/// A Deployment, DaemonSet or similar object.
#[derive(Debug)]
pub struct Workload<'a> {
    pub object: &'a Value,
    /// Such as `Deployment/csi-controller`.
    pub label: String,
    pub namespace: Option<&'a str>,
    /// The specification of its pods.
    pub pod: &'a Value,
    pub containers: Vec<Container<'a>>,
    mentioned: OnceCell<HashSet<String>>,
}

#[derive(Debug)]
pub struct Container<'a> {
    pub spec: &'a Value,
    pub name: &'a str,
    pub image: Image<'a>,
    /// The command and its arguments, with the variables expanded.
    words: Vec<String>,
    variables: BTreeMap<&'a str, String>,
    has_env_from: bool,
    pub sidecar: Option<Sidecar>,
    /// Whether `switch` has given this container our image.
    pub is_switched: bool,
}

impl<'a> Workload<'a> {
    /// Leaves out the Pods and ReplicaSets that repeat another object, as in `kubectl get all`.
    pub fn all(objects: &'a [Value]) -> Vec<Self> {
        let workloads: Vec<_> = objects
            .iter()
            .filter(|object| WORKLOAD_KINDS.contains(&text(&object["kind"])))
            .collect();
        let present: HashSet<_> =
            workloads.iter().map(|object| (text(&object["kind"]), name(object))).collect();
        let is_copy = |object: &Value| {
            entries(&object["metadata"]["ownerReferences"]).iter().any(|owner| {
                let kind = text(&owner["kind"]);
                let owner_name = text(&owner["name"]);
                let deployment = owner_name.rsplit_once('-').unwrap_or_default().0;
                present.contains(&(kind, owner_name))
                    || (kind == "ReplicaSet" && present.contains(&("Deployment", deployment)))
            })
        };
        workloads.iter().filter(|object| !is_copy(object)).map(|object| Self::new(object)).collect()
    }

    pub fn new(object: &'a Value) -> Self {
        let spec = &object["spec"];
        let pod = if object["kind"] == "Pod" { spec } else { &spec["template"]["spec"] };
        let namespace = namespace(object);
        let native_sidecars =
            entries(&pod["initContainers"]).iter().filter(|spec| spec["restartPolicy"] == "Always");
        let containers = entries(&pod["containers"]).iter().chain(native_sidecars);
        let mut containers: Vec<_> =
            containers.map(|spec| Container::new(spec, namespace)).collect();
        if object["kind"] == "DaemonSet" {
            for container in &mut containers {
                container.sidecar = container.sidecar.take().map(Sidecar::in_daemon_set);
            }
        }
        Self {
            object,
            label: label(object),
            namespace,
            pod,
            containers,
            mentioned: OnceCell::new(),
        }
    }

    pub fn sidecars(&self) -> impl Iterator<Item = (&Container<'a>, &Sidecar)> {
        self.containers
            .iter()
            .filter_map(|container| Some((container, container.sidecar.as_ref()?)))
    }

    pub fn doing(&self, job: Job) -> impl Iterator<Item = (&Container<'a>, &Sidecar)> {
        self.sidecars().filter(move |(_, sidecar)| sidecar.does(job))
    }

    /// Returns the containers that may be the driver.
    pub fn drivers(&self) -> impl Iterator<Item = &Container<'a>> {
        self.containers.iter().filter(|container| {
            container.sidecar.as_ref().is_none_or(|sidecar| {
                sidecar.origin == Origin::BuiltIn || sidecar.flags.is_hidden()
            })
        })
    }

    /// Returns the specifications of all containers, including those that run only at the start.
    pub fn container_specs(&self) -> impl Iterator<Item = &'a Value> {
        entries(&self.pod["containers"]).iter().chain(entries(&self.pod["initContainers"]))
    }

    pub fn service_account(&self) -> &'a str {
        let names = [&self.pod["serviceAccountName"], &self.pod["serviceAccount"]].map(text);
        names.into_iter().find(|name| !name.is_empty()).unwrap_or("default")
    }

    pub fn has_replicas(&self) -> bool {
        self.object["kind"] == "DaemonSet" || self.object["spec"]["replicas"].as_u64() > Some(1)
    }

    /// Whether the pods get no token of their service account.
    pub fn lacks_token(&self, objects: &Index<'_>) -> bool {
        let mut accounts = objects.named("ServiceAccount", self.service_account(), None);
        let account = accounts.find(|account| namespace(account) == self.namespace);
        let of_account =
            account.and_then(|account| account["automountServiceAccountToken"].as_bool());
        let mut mounts =
            self.containers.iter().flat_map(|container| entries(&container.spec["volumeMounts"]));
        self.pod["automountServiceAccountToken"].as_bool().or(of_account) == Some(false)
            && !mounts.any(|mount| text(&mount["mountPath"]).contains("/run/secrets"))
    }

    pub fn is_for_windows(&self) -> bool {
        self.pod["nodeSelector"]["kubernetes.io/os"] == "windows"
            || self.pod["os"]["name"] == "windows"
            || self.pod["securityContext"]["windowsOptions"]["hostProcess"] == true
            || self.host_paths().any(|path| path.contains('\\') || path.get(1..2) == Some(":"))
    }

    /// Returns the words in the arguments, variables and host paths.
    pub fn mentioned(&self) -> &HashSet<String> {
        self.mentioned.get_or_init(|| {
            let tokens = self.containers.iter().flat_map(Container::tokens);
            let texts = tokens.chain(self.host_paths().collect::<Vec<_>>());
            texts.flat_map(|text| text.split(['/', '\\'])).map(str::to_owned).collect()
        })
    }

    pub fn host_paths(&self) -> impl Iterator<Item = &'a str> {
        entries(&self.pod["volumes"])
            .iter()
            .filter_map(|volume| volume["hostPath"]["path"].as_str())
    }
}

impl<'a> Container<'a> {
    pub fn new(spec: &'a Value, namespace: Option<&str>) -> Self {
        let has_env_from = !entries(&spec["envFrom"]).is_empty();
        let mut variables = BTreeMap::new();
        let read = |value: &Value, variables: &BTreeMap<&str, String>| match value {
            Value::String(text) => expand(text, variables, has_env_from),
            Value::Null => String::new(),
            other => other.to_string(),
        };
        for variable in entries(&spec["env"]) {
            let source = &variable["valueFrom"];
            let value = match namespace {
                _ if source.is_null() => read(&variable["value"], &variables),
                Some(own) if source["fieldRef"]["fieldPath"] == "metadata.namespace" => own.into(),
                _ => HIDDEN.to_owned(),
            };
            variables.insert(text(&variable["name"]), value);
        }
        let command = entries(&spec["command"]);
        let words = command.iter().chain(entries(&spec["args"]));
        let words: Vec<_> = words.map(|word| read(word, &variables)).collect();
        let (binary, arguments) = words.split_at(command.len().min(1));
        let name = text(&spec["name"]);
        let image = Image::parse(text(&spec["image"]));
        // A tool that restores the upstream image may leave our variable in the container.
        let is_switched = variables
            .get(REPLACES)
            .is_some_and(|replaced| *replaced != spec["image"] && !image.is_upstream_release());
        let sidecar = Sidecar::recognize(
            name,
            image,
            binary.first().map(String::as_str),
            arguments,
            is_switched,
        );
        Self { spec, name, image, words, variables, has_env_from, sidecar, is_switched }
    }

    pub fn variable(&self, name: &str) -> Setting<'_> {
        match self.variables.get(name) {
            Some(value) => Setting::new(value),
            None if self.has_env_from => Setting::Hidden,
            None => Setting::Absent,
        }
    }

    /// Returns what follows the binary, with the variables expanded.
    pub fn arguments(&self) -> &[String] {
        &self.words[entries(&self.spec["command"]).len().min(1)..]
    }

    /// Returns the last argument with a flag, or null.
    pub fn argument(&self, flag: &str) -> &'a Value {
        let mut words = entries(&self.spec["command"]).iter().chain(entries(&self.spec["args"]));
        let has_flag = |word: &&Value| {
            text(word).trim_start_matches('-').split('=').next()
                == Some(flag.trim_start_matches('-'))
        };
        words.rfind(has_flag).unwrap_or(&Value::Null)
    }

    /// Reads the command line of any container, for flags that many drivers have.
    pub fn flags(&self) -> Flags {
        Flags::parse(&self.words, Syntax::Gnu)
    }

    pub fn has_kubeconfig(&self, sidecar: &Sidecar) -> bool {
        let flags = self.flags();
        let has_flag = ["kubeconfig", "master"]
            .iter()
            .any(|flag| flags.all(flag).any(|value| !value.is_empty()));
        has_flag
            || (sidecar.does(Job::Provisioner)
                && matches!(self.variable("KUBECONFIG"), Setting::Given(_)))
    }

    /// Returns the parts of all arguments and variables: paths, names and numbers.
    pub fn tokens(&self) -> impl Iterator<Item = &str> {
        let texts = self.words.iter().chain(self.variables.values());
        texts.flat_map(|text| text.split([' ', '\n', '\t', '=', ',', ':', ';', '"', '\'']))
    }

    pub fn mentions(&self, word: &str) -> bool {
        self.tokens().flat_map(|token| token.split(['/', '\\'])).any(|part| part == word)
    }

    /// Returns the address of the driver's socket, as this container is given it.
    pub fn socket(&self, sidecar: &Sidecar) -> Option<String> {
        let flag = |name| sidecar.flags.get(name);
        let own = flag("endpoint").or(flag("e")).or(flag("csi-address"));
        let address = match sidecar.origin {
            Origin::Agent => own.or(self.variable("CSI_ENDPOINT")),
            Origin::BuiltIn => {
                own.or(self.variable("CSI_ENDPOINT")).or(Setting::Given("/csi/csi.sock"))
            }
            _ => flag("csi-address").or(Setting::Given("/run/csi/socket")),
        };
        address.given().map(str::to_owned)
    }
}
