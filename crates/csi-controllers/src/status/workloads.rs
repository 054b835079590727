//! The pods that use volumes, and what they wait for on their nodes.

use k8s_openapi::jiff::Timestamp;
use serde::Deserialize;
use serde::de::IgnoredAny;

use super::events::Event;
use super::objects::{Condition, Metadata, Object};
use super::waiting::{Limit, Operation, Wait};

/// The events of a pod about one of its volumes, in the order in which they come.
const VOLUME_EVENTS: [&str; 4] =
    ["FailedAttachVolume", "SuccessfulAttachVolume", "FailedMount", "FailedMapVolume"];
/// The kubelet gets this far only when all volumes are mounted.
const LATER_EVENTS: [&str; 2] = ["FailedCreatePodSandBox", "Pulling"];
/// The kubelet tries again within a second, so one or two errors have delayed nothing.
const REPEATED: u32 = 3;

/// A pod with volumes that may be a driver's.
pub(super) struct Workload {
    /// As `namespace/name`.
    pub(super) name: String,
    pub(super) uid: String,
    pub(super) node: Option<String>,
    pub(super) stage: Stage,
    /// When the stage began.
    pub(super) since: Option<Timestamp>,
    pub(super) volumes: Vec<Source>,
}

#[derive(PartialEq)]
pub(super) enum Stage {
    /// With the scheduler's reason.
    Unscheduled(String),
    /// It has a node, and nothing shows yet that its volumes are mounted.
    Mounting,
    Mounted,
    /// It is deleted and its containers have ended. Only its volumes keep it.
    Unmounting,
}

pub(super) enum Source {
    /// As `namespace/name`.
    Claim(String),
    Inline(Volume),
}

/// A volume of a driver.
pub(super) struct Volume {
    pub(super) driver: String,
    /// What events call it: the name of the PersistentVolume, or else its name in the pod.
    pub(super) name: String,
}

pub(super) type Pod = Object<Spec, Status>;

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Spec {
    node_name: Option<String>,
    volumes: Vec<PodVolume>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct PodVolume {
    name: String,
    persistent_volume_claim: Option<Reference>,
    csi: Option<Reference>,
    ephemeral: Option<IgnoredAny>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Reference {
    claim_name: String,
    driver: String,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Status {
    phase: String,
    conditions: Vec<Condition>,
    container_statuses: Vec<Container>,
    init_container_statuses: Vec<Container>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Container {
    state: State,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct State {
    waiting: Option<Condition>,
}

impl Pod {
    /// None if it has no such volumes, or needs them no more.
    pub(super) fn into_workload(self) -> Option<Workload> {
        let (stage, since) = self.stage()?;
        let Self { metadata: Metadata { namespace, name, uid, .. }, spec, .. } = self;
        let source = |it: PodVolume| match (it.persistent_volume_claim, it.csi, it.ephemeral) {
            (Some(claim), ..) => Some(Source::Claim(format!("{namespace}/{}", claim.claim_name))),
            (_, Some(csi), _) => Some(Source::Inline(Volume { driver: csi.driver, name: it.name })),
            (.., Some(_)) => Some(Source::Claim(format!("{namespace}/{name}-{}", it.name))),
            _ => None,
        };
        let mut volumes: Vec<_> = spec.volumes.into_iter().filter_map(source).collect();
        volumes.shrink_to_fit();
        let (name, node) = (format!("{namespace}/{name}"), spec.node_name);
        (!volumes.is_empty()).then_some(Workload { name, uid, node, stage, since, volumes })
    }

    fn stage(&self) -> Option<(Stage, Option<Timestamp>)> {
        let Self { metadata, spec, status } = self;
        let condition = |name| status.conditions.iter().find(|it| it.r#type == name);
        let scheduled = condition("PodScheduled");
        let since = scheduled.and_then(|it| it.last_transition_time.0);
        let has_sandbox = condition("PodReadyToStartContainers").is_some_and(Condition::is_true);
        let mut containers =
            status.container_statuses.iter().chain(&status.init_container_statuses);
        let is_untouched = containers.all(|it| {
            let reason = it.state.waiting.as_ref().map(|it| it.reason.as_str());
            matches!(reason, Some("ContainerCreating" | "PodInitializing"))
        });
        let stage = match (status.phase.as_str(), metadata.deletion_timestamp.0) {
            ("Succeeded" | "Failed", deleted @ Some(_)) if metadata.finalizers.is_empty() => {
                return Some((Stage::Unmounting, deleted));
            }
            ("Pending", None) if spec.node_name.is_none() => {
                Stage::Unscheduled(scheduled.map(|it| it.message.clone()).unwrap_or_default())
            }
            ("Pending", None) if is_untouched && !has_sandbox => Stage::Mounting,
            ("Pending" | "Running", None) => Stage::Mounted,
            _ => return None,
        };
        Some((stage, since.or(metadata.creation_timestamp.0)))
    }
}

impl Workload {
    pub(super) fn claims(&self) -> impl Iterator<Item = &str> {
        self.volumes.iter().filter_map(|it| match it {
            Source::Claim(name) => Some(name.as_str()),
            Source::Inline(_) => None,
        })
    }

    /// The reasons of the events that [`Self::wait`] looks at.
    pub(super) fn reasons() -> Vec<&'static str> {
        [&VOLUME_EVENTS[..], &LATER_EVENTS].concat()
    }

    /// What it waits for on its node from a volume that the user knows as `name`.
    ///
    /// A pod does not say which volume it waits for, and a slow start has many causes. So only an event
    /// counts. A call that hangs causes one when the kubelet gives up, after two minutes.
    pub(super) fn wait(&self, name: &str, volume: &Volume, events: &[Event]) -> Option<Wait> {
        let wait = |operation| {
            let mut wait = Wait::new(&volume.driver, operation, name.to_owned(), &self.uid);
            wait.waiting.pod = Some(self.name.clone());
            wait.waiting.node.clone_from(&self.node);
            wait
        };
        if self.stage == Stage::Unmounting {
            let reason =
                "the pod has ended, but the kubelet has not let it go; see the kubelet's log";
            return Some(
                wait(Operation::Unmount).since(self.since).because(Limit::AfterPatience, reason),
            );
        }
        let own = events.iter().filter(|it| it.volume.as_ref() == Some(&volume.name));
        let order = |event: &Event| VOLUME_EVENTS.iter().position(|it| *it == event.reason);
        let event = own.max_by_key(|it| (it.last, order(it))).filter(|it| it.is_warning)?;
        let is_later = |it: &Event| LATER_EVENTS.contains(&&*it.reason) && it.last >= event.last;
        if self.stage != Stage::Mounting || events.iter().any(is_later) {
            return None;
        }
        let says = |text| event.message.contains(text);
        let is_attach = event.reason == "FailedAttachVolume";
        let wait = wait(if is_attach { Operation::Attach } else { Operation::Mount });
        // It waits for another pod, or for a detachment that is judged by itself.
        let is_taken = says("Volume is already used") || says("already exclusively attached");
        let limit = if is_taken { Limit::Never } else { Limit::AfterPatience };
        let is_refused = says("rpc error") && event.count >= REPEATED;
        let wait = wait.since(event.first).because(limit, &event.message);
        Some(wait.with_error(is_refused.then_some(&event.message)))
    }
}
