//! Simulates a cloud with volumes and snapshots.
//!
//! The cloud does not protect its data. It executes a harmful request, such as the deletion of an
//! attached volume, and records a violated invariant.
//!
//! Each *object* (a volume or snapshot) is a list of versions with start times. A *server* is the
//! machine of a node. A read with a *lag* (a delay until changes are visible) returns an older
//! version, and a slow change adds a version that starts in the future.

use std::collections::{BTreeMap, BTreeSet};
use std::panic::Location;
use std::sync::Arc;
use std::time::Duration;

use fastrand::Rng;
use parking_lot::Mutex;
use serde::Serialize;
use serde_json::{Value, json};
use tokio::time::Instant;

use super::api::Method;
use super::plan::FaultPlan;
use super::sidecars::STUCK_STATUS;

/// Whether each possible fault has fired, by the place in the source code that injects the fault.
pub(super) type FiredFaults = BTreeMap<&'static Location<'static>, bool>;

/// A response of the simulated cloud: a JSON body, or an HTTP error status with its message.
type Response = Result<Value, (u16, &'static str)>;

/// The name of a zone that never has free space.
pub(super) const FULL_ZONE: &str = "c";
/// The error message with which the simulated cloud refuses to create a volume in [`FULL_ZONE`].
pub(super) const ZONE_IS_FULL: &str = "zone c is full";

/// The number of objects on one page of a list from the simulated cloud.
const PAGE_SIZE: usize = 50;
/// The maximum number of volumes that can be attached to one server.
const ATTACH_LIMIT: usize = 3;

/// A handle to the simulated cloud. It also keeps the event log of the test run, and the first
/// violated invariant.
#[derive(Clone)]
pub(crate) struct SimulatedCloud(Arc<CloudInner>);

/// The data that all handles to one [`SimulatedCloud`] share.
struct CloudInner {
    plan: FaultPlan,
    start: Instant,
    rng: Mutex<Rng>,
    state: Mutex<CloudState>,
    /// The log of all gRPC calls and cloud API requests so far, which is printed if the test fails.
    history: Mutex<Vec<String>>,
    faults: Mutex<FiredFaults>,
    violation: Mutex<Option<Violation>>,
}

/// The volumes and snapshots of the simulated cloud, and what the test knows about their use.
#[derive(Default)]
struct CloudState {
    /// The versions of each volume and snapshot, by ID. Each version has the time at which it
    /// starts, which may be in the future. `None` means that the object is deleted.
    items: BTreeMap<String, Vec<(Instant, Option<CloudObject>)>>,
    /// The first response for each idempotency token. A retry with that token gets the same
    /// response.
    tokens: BTreeMap<String, Response>,
    /// The first idempotency token that the cloud has received for each volume or snapshot name. A
    /// restarted driver sends this token again.
    first_tokens: BTreeMap<String, Value>,
    /// The IDs of the volumes and snapshots that a PV or VolumeSnapshotContent refers to. They must
    /// not be deleted.
    referenced: BTreeSet<String>,
    /// The IDs of the volumes and snapshots that the Controller service has reported as possible
    /// leaks in its error messages.
    reported: BTreeSet<String>,
    deleted_servers: BTreeSet<String>,
    /// The attachments that a running pod uses, each as a volume ID and a node.
    in_use: BTreeSet<(String, String)>,
    /// The time until which each server is locked by an attach or detach.
    locked_servers: BTreeMap<String, Instant>,
    /// The attaches and detaches that the simulated cloud refused because it had just locked their
    /// volume for maintenance, too recently for the driver to know. Each entry is a volume ID and a
    /// server.
    overtaken: BTreeSet<(String, String)>,
}

/// One version of a volume or snapshot in the simulated cloud. It is also the JSON of API
/// responses.
#[derive(Clone, Debug, Serialize)]
pub(super) struct CloudObject {
    pub(super) id: String,
    pub(super) name: String,
    pub(super) status: &'static str,
    pub(super) size: u64,
    /// The servers that the volume is attached to.
    pub(super) servers: Vec<String>,
    created: f64,
    /// Whether the volume or snapshot was created with the same idempotency token as the first
    /// create request for its name. The driver changes the token after some failures, but a
    /// restarted driver knows only the first token.
    #[serde(skip)]
    pub(super) has_first_token: bool,
    zone: Value,
    /// The ID of the snapshot that this volume was restored from, or null.
    snapshot: Value,
    /// The ID of the volume that this snapshot was taken of, or null.
    volume: Value,
}

/// An invariant that a simulation run has violated, with the last lines of the event log before the
/// violation.
pub(super) struct Violation {
    pub(super) invariant: &'static str,
    pub(super) history: Vec<String>,
}

impl SimulatedCloud {
    pub(super) fn new(plan: &FaultPlan) -> Self {
        let start = Instant::now();
        let rng = Mutex::new(Rng::with_seed(!plan.seed));
        Self(Arc::new(CloudInner {
            plan: plan.clone(),
            start,
            rng,
            state: Mutex::default(),
            history: Mutex::default(),
            faults: Mutex::default(),
            violation: Mutex::default(),
        }))
    }

    pub(super) fn plan(&self) -> &FaultPlan {
        &self.0.plan
    }

    /// Returns a random duration between zero and `longest`.
    pub(super) fn random_duration(&self, longest: Duration) -> Duration {
        longest.mul_f64(self.0.rng.lock().f64())
    }

    /// Decides randomly whether a fault with this probability happens now. Faults happen only in
    /// the first part of a simulation run.
    #[track_caller]
    pub(super) fn fault_happens(&self, probability: f64) -> bool {
        let happens = self.0.rng.lock().f64() < probability && self.has_faults();
        if probability > 0.0 {
            *self.0.faults.lock().entry(Location::caller()).or_default() |= happens;
        }
        happens
    }

    /// Adds the faults of this run to the faults of earlier runs.
    pub(super) fn add_faults_to(&self, faults: &mut FiredFaults) {
        for (place, has_fired) in &*self.0.faults.lock() {
            *faults.entry(place).or_default() |= has_fired;
        }
    }

    /// Returns whether the simulation is still in its first part, in which faults are injected.
    pub(super) fn has_faults(&self) -> bool {
        self.0.start.elapsed() < self.plan().fault_period
    }

    /// Appends a line to the event log of the simulation, with the simulated time.
    pub(super) fn log(&self, line: String) {
        self.0.history.lock().push(format!("{:8.2} {line}", self.0.start.elapsed().as_secs_f64()));
    }

    /// Records a violation of `invariant` unless `holds` is true. Only the first violation of a run
    /// is kept.
    pub(super) fn check(&self, holds: bool, invariant: &'static str) {
        if !holds {
            let history = self.0.history.lock();
            let history = history[history.len().saturating_sub(150)..].to_vec();
            self.0.violation.lock().get_or_insert(Violation { invariant, history });
        }
    }

    pub(super) fn take_violation(&self) -> Result<(), Violation> {
        self.0.violation.lock().take().map_or(Ok(()), Err)
    }

    /// Records whether a running pod uses a volume on a node.
    pub(super) fn set_in_use(&self, volume: &str, node: &str, is_in_use: bool) {
        let in_use = &mut self.0.state.lock().in_use;
        let pair = (volume.into(), node.into());
        if is_in_use {
            in_use.insert(pair);
        } else {
            in_use.remove(&pair);
        }
    }

    /// Records whether a PV or VolumeSnapshotContent refers to the volume or snapshot with this ID.
    pub(super) fn set_referenced(&self, id: &str, is_referenced: bool) {
        let referenced = &mut self.0.state.lock().referenced;
        if is_referenced {
            referenced.insert(id.into());
        } else {
            referenced.remove(id);
        }
    }

    /// Records that the Controller service has reported the volume or snapshot with this ID as a
    /// possible leak.
    pub(super) fn report_leak(&self, id: &str) {
        self.0.state.lock().reported.insert(id.into());
    }

    /// Deletes a server (a node's machine) in the simulated cloud. Its volumes are still shown as
    /// attached to it.
    pub(super) fn delete_server(&self, server: &str) {
        self.log(format!("{server} is deleted"));
        self.0.state.lock().deleted_servers.insert(server.into());
    }

    /// Applies `change` to a volume or snapshot directly in the simulated cloud, bypassing the
    /// driver. The edit starts after any running change has ended. The object has `status` for the
    /// duration `time`, and then its normal status again.
    pub(super) fn edit(
        &self,
        id: &str,
        status: &'static str,
        time: Duration,
        change: impl FnOnce(&mut CloudObject),
    ) {
        self.log(format!("{id}: {status}"));
        let mut state = self.0.state.lock();
        let versions = state.items.get_mut(id).unwrap();
        let Some((last, Some(mut item))) = versions.last().cloned() else { return };
        let start = last.max(Instant::now());
        change(&mut item);
        versions.extend([
            (start, Some(CloudObject { status, ..item.clone() })),
            (start + time, Some(item)),
        ]);
    }

    /// Deletes a volume or snapshot at once, as an administrator would in the web console of the
    /// cloud.
    pub(super) fn delete_by_hand(&self, id: &str) {
        self.log(format!("an operator deletes {id}"));
        self.0.state.lock().items.get_mut(id).unwrap().push((Instant::now(), None));
    }

    pub(super) fn has_had_status(&self, id: &str, status: &str) -> bool {
        self.0.state.lock().items[id]
            .iter()
            .flat_map(|(_, item)| item)
            .any(|item| item.status == status)
    }

    /// Returns whether a stuck volume hides the end of an attach or detach on `server` from the
    /// driver.
    ///
    /// That is the case if a volume entered `status`, such as `maintenance`, within a second after
    /// its attach or detach ended, and still had that status at the time `since`.
    pub(super) fn got_stuck_right_after_change_on(
        &self,
        server: &str,
        status: &str,
        since: Instant,
    ) -> bool {
        let is_attached = |item: &CloudObject| item.servers.iter().any(|name| name == server);
        let starts_with_hidden_change = |versions: &[(Instant, Option<CloudObject>)]| match versions
        {
            [(_, Some(before)), (done, Some(after)), later @ ..] => {
                let mut periods = later
                    .windows(2)
                    .filter(|pair| pair[0].1.as_ref().is_some_and(|item| item.status == status));
                is_attached(before) != is_attached(after)
                    && periods.clone().any(|pair| pair[0].0 < *done + Duration::from_secs(1))
                    && periods.any(|pair| since < pair[1].0)
            }
            _ => false,
        };
        let state = self.0.state.lock();
        state.items.values().any(|versions| {
            (0..versions.len()).any(|index| starts_with_hidden_change(&versions[index..]))
        })
    }

    /// Returns whether the cloud refused an attach or detach on `server` because the volume had
    /// just been locked for maintenance, and the volume was still locked at the time `since`.
    ///
    /// The driver does not know the outcome of that request, because the cloud's HTTP 423 becomes
    /// UNAVAILABLE.
    pub(super) fn got_stuck_before_request_on(&self, server: &str, since: Instant) -> bool {
        let state = self.0.state.lock();
        let is_stuck =
            |id| state.item(id, since.elapsed()).is_some_and(|item| item.status == STUCK_STATUS);
        state.overtaken.iter().any(|(id, changed)| changed == server && is_stuck(id))
    }

    /// Returns a volume or snapshot as the most outdated replica of the simulated cloud's API shows
    /// it now.
    pub(super) fn object_on_slowest_replica(&self, id: &str) -> Option<CloudObject> {
        self.0.state.lock().item(id, self.plan().lookup_lag)
    }

    /// Returns the volumes and snapshots that will remain after all running changes, except those
    /// that the Controller service has reported as possible leaks.
    pub(super) fn unreported_objects(&self) -> Vec<CloudObject> {
        let state = self.0.state.lock();
        state.final_objects().filter(|item| !state.reported.contains(&item.id)).cloned().collect()
    }

    /// Records a violation of `invariant` if the cloud has a volume or snapshot called `name` whose
    /// ID is not `known`. Objects that the Controller service has reported as possible leaks are
    /// ignored.
    pub(super) fn check_no_other_object(
        &self,
        name: &str,
        known: Option<&str>,
        invariant: &'static str,
    ) {
        let is_other = |item: &CloudObject| item.name == name && Some(&*item.id) != known;
        self.check(!self.unreported_objects().iter().any(is_other), invariant);
    }

    /// Returns the real state of a volume or snapshot at this moment, which the cloud's API may not
    /// show yet.
    pub(super) fn current_object(&self, id: &str) -> Option<CloudObject> {
        self.0.state.lock().item(id, Duration::ZERO)
    }

    /// Returns all volumes and snapshots as they will be after the cloud has finished its running
    /// changes.
    pub(super) fn final_objects(&self) -> Vec<CloudObject> {
        self.0.state.lock().final_objects().cloned().collect()
    }

    /// Executes one API request in the simulated cloud, and returns the response.
    pub(super) fn respond(&self, method: &Method, path: &str, data: &Value) -> Response {
        let state = &mut *self.0.state.lock();
        let plan = self.plan();
        let not_found = (404, "not found");
        let share = if plan.has_replicas { self.share_of_lag() } else { 1.0 };
        match (method.as_str(), &Vec::from_iter(path.split('/'))[..]) {
            ("GET", [kind]) => Ok(state.list(kind, data, plan, share)),
            ("GET", [_, id]) => {
                Ok(json!(state.item(id, plan.lookup_lag.mul_f64(share)).ok_or(not_found)?))
            }
            ("POST", [kind]) => self.create_once(state, kind, data),
            (method, [_, id, action @ ..]) => {
                let item = state.item(id, Duration::ZERO).ok_or(not_found)?;
                self.change(state, item, action.first().unwrap_or(&method), data)
            }
            _ => panic!("unknown request {method} {path}"),
        }
    }

    /// Chooses at random how outdated the result of one API read is, from 0 (up to date) to 1 (the
    /// longest delay that the simulated cloud has).
    fn share_of_lag(&self) -> f64 {
        let mut rng = self.0.rng.lock();
        let between = rng.f64();
        rng.choice([0.0, 1.0, between]).unwrap()
    }

    /// Creates a volume or snapshot, unless the cloud has seen the request's idempotency token
    /// before. In that case, returns the earlier response again.
    fn create_once(&self, state: &mut CloudState, kind: &str, data: &Value) -> Response {
        let token = if self.plan().has_tokens { data["token"].as_str() } else { None };
        if let Some(response) = token.and_then(|token| state.tokens.get(token)) {
            return response.clone();
        }
        let response = self.create(state, kind, data);
        if let Some(token) = token
            && (response.is_ok() || self.plan().remembers_refusals)
        {
            state.tokens.insert(token.to_owned(), response.clone());
        }
        response
    }

    /// Starts to create a volume or snapshot, or refuses the request.
    fn create(&self, state: &mut CloudState, kind: &str, data: &Value) -> Response {
        let plan = self.plan();
        let is_volume = kind == "volumes";
        let name = data["name"].as_str().unwrap().to_owned();
        let first_token = state.first_tokens.entry(name.clone()).or_insert(data["token"].clone());
        let has_first_token = plan.has_tokens && *first_token == data["token"];
        let mut zone = data["zone"].clone();
        if zone == FULL_ZONE {
            return Err((403, ZONE_IS_FULL));
        }
        if plan.validates_iops_at_creation && data["iops"].as_u64() > Some(10_000) {
            return Err((400, "too many IOPS"));
        }
        if self.fault_happens(plan.quota) {
            return Err((403, "the quota is used up"));
        }
        let mut size = data["size"].as_u64().unwrap_or_default();
        if let Some(source) = data["snapshot"].as_str().or(data["volume"].as_str()) {
            let source = state.item(source, Duration::ZERO).ok_or((404, "no such source"))?;
            if is_volume && source.status != "available" {
                return Err((409, "the snapshot is not ready"));
            }
            size = if !is_volume || plan.ignores_restore_size { source.size } else { size };
            zone = if !is_volume || plan.restores_in_source_zone { source.zone } else { zone };
        }
        let is_unique = state.final_objects().all(|item| item.name != name);
        self.check(
            is_unique || plan.allows_brief_duplicates,
            "one volume or snapshot for each name",
        );
        let item = CloudObject {
            id: format!("{}-{:03}", &kind[..3], state.items.len()),
            name,
            status: if self.fault_happens(plan.failure) { "error" } else { "available" },
            size,
            servers: Vec::new(),
            created: 1.0,
            has_first_token,
            zone,
            snapshot: data["snapshot"].clone(),
            volume: data["volume"].clone(),
        };
        let time =
            self.random_duration(if is_volume { plan.creation_time } else { plan.upload_time });
        Ok(state.begin(item.clone(), "creating", time, Some(item)))
    }

    /// Starts to delete, modify, resize, attach or detach a volume or snapshot in the simulated
    /// cloud, or refuses the request.
    fn change(
        &self,
        state: &mut CloudState,
        item: CloudObject,
        action: &str,
        data: &Value,
    ) -> Response {
        let plan = self.plan();
        let now = Instant::now();
        let time = self.random_duration(plan.change_time);
        let mut next = item.clone();
        let server = data["server"].as_str().unwrap_or_default().to_owned();
        let before_lookup = state.item(&item.id, plan.latency * 3);
        if item.status == STUCK_STATUS
            && before_lookup.is_some_and(|item| item.status != STUCK_STATUS)
        {
            state.overtaken.insert((item.id.clone(), server.clone()));
        }
        match (action, item.status) {
            ("DELETE", "available" | "error" | "creating") | (_, "available") => {}
            _ => return Err((423, "the volume is locked")),
        }
        if state.deleted_servers.contains(&server) {
            return Err((404, "no such server"));
        }
        if plan.locks_servers && state.locked_servers.get(&server).is_some_and(|end| *end > now) {
            return Err((423, "the server is locked"));
        }
        let status = match action {
            "DELETE" => {
                self.check(item.servers.is_empty(), "nothing attached is deleted");
                self.check(
                    !state.referenced.contains(&item.id),
                    "nothing that Kubernetes refers to is deleted",
                );
                return Ok(state.begin(item, "deleting", time, None));
            }
            "PATCH" if data["iops"].as_u64() > Some(10_000) => return Err((400, "too many IOPS")),
            "PATCH" => return Ok(json!(item)),
            "resize" if data["size"].as_u64() <= Some(item.size) => {
                return Err((400, "not larger"));
            }
            "resize" => {
                next.size = data["size"].as_u64().unwrap();
                "resizing"
            }
            "attach" if item.servers.contains(&server) => return Err((409, "already attached")),
            "attach" => {
                let attached_count =
                    state.final_objects().filter(|volume| volume.servers.contains(&server)).count();
                if attached_count >= ATTACH_LIMIT {
                    return Err((403, "the server has too many volumes"));
                }
                next.servers.push(server.clone());
                "attaching"
            }
            _ => {
                if item.servers.is_empty() {
                    return Err((404, "no such attachment"));
                }
                // A volume with one server is detached from it, whichever server the request names.
                // This simulates clouds whose detach request names no server.
                next.servers.retain(|name| *name != server && item.servers.len() > 1);
                let is_used = item
                    .servers
                    .iter()
                    .filter(|name| !next.servers.contains(name))
                    .any(|name| state.in_use.contains(&(item.id.clone(), name.clone())));
                self.check(!is_used, "no detach from a node that was not named");
                "detaching"
            }
        };
        if !server.is_empty() {
            state.locked_servers.insert(server, now + time);
        }
        let next =
            if !time.is_zero() && self.fault_happens(plan.failure) { item.clone() } else { next };
        Ok(state.begin(item, status, time, Some(next)))
    }
}

impl CloudState {
    /// Returns a volume or snapshot as it was the duration `lag` ago, or `None` if it did not exist
    /// then.
    fn item(&self, id: &str, lag: Duration) -> Option<CloudObject> {
        let now = Instant::now();
        self.items.get(id)?.iter().rfind(|(time, _)| *time + lag <= now)?.1.clone()
    }

    /// Returns the volumes and snapshots that will exist after all running changes, each in its
    /// last version.
    fn final_objects(&self) -> impl Iterator<Item = &CloudObject> {
        self.items.values().filter_map(|versions| versions.last()?.1.as_ref())
    }

    /// Returns one page of the volumes or snapshots. `share_of_lag` says how outdated the list is,
    /// from 0 (up to date) to 1 (the longest delay in `plan`).
    fn list(&self, kind: &str, query: &Value, plan: &FaultPlan, share_of_lag: f64) -> Value {
        // Only the first token survives a restart. Objects with a later token must therefore appear
        // within the lag that the driver has declared.
        let lag = |id: &str| {
            let has_first_token = self.items[id][0].1.as_ref().unwrap().has_first_token;
            let has_token = has_first_token || plan.restart == 0.0;
            if has_token { plan.list_lag } else { plan.list_lag.min(plan.declared_lag()) }
        };
        let ids = self.items.keys().filter(|id| id.starts_with(&kind[..3]));
        let items = ids.filter_map(|id| self.item(id, lag(id).mul_f64(share_of_lag)));
        let items =
            items.filter(|item| query["name"].as_str().is_none_or(|name| item.name == name));
        let items = Vec::from_iter(items);
        let page = query["page"].as_u64().unwrap_or(1) as usize;
        let next = (page * PAGE_SIZE < items.len()).then_some(page + 1);
        json!({"items": items.chunks(PAGE_SIZE).nth(page - 1).unwrap_or_default(), "next": next})
    }

    /// Starts a slow change of `item`: it has `status` for the duration `time`, and then becomes
    /// `end`, or is deleted if `end` is `None`. Returns the current version as JSON.
    fn begin(
        &mut self,
        item: CloudObject,
        status: &'static str,
        time: Duration,
        end: Option<CloudObject>,
    ) -> Value {
        let now = Instant::now();
        let id = item.id.clone();
        let during_change = CloudObject { status, ..item };
        let versions = self.items.entry(id.clone()).or_default();
        versions.retain(|(time, _)| *time <= now);
        versions.extend([(now, Some(during_change.clone())), (now + time, end)]);
        json!(self.item(&id, Duration::ZERO).unwrap_or(during_change))
    }
}
