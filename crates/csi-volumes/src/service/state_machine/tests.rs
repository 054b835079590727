//! Tests the creation state machine with a table of transitions.
//!
//! A row has a title and a list of steps of the form `EVENT > ACTION`, which means that the state
//! machine must respond to EVENT with ACTION. `a` and `b` are IDs, and `create N` creates with the
//! idempotency token number N. The event `call` starts a call, and `other-call` starts a call with
//! another request. `wait SECONDS` lets time pass. A name in capitals stands for the steps of the
//! constant with that name.

use super::*;

/// A test script for a call that finds no ID for the requested name, and then asks the driver to
/// create the volume or snapshot.
///
/// Each step is `EVENT > EXPECTED_ACTION`. `create 0` uses the first idempotency token.
const REQUESTED: &str = "call > search, no-id > prepare, done > create 0";
/// A test script for a call in which the backend has accepted the creation of an object with the ID
/// `a`, and is still creating it.
///
/// Each step is `EVENT > EXPECTED_ACTION`, or the name of another script to run first.
const ACCEPTED: &str = "REQUESTED, created a pending > find a";
/// A test script for a call that finds a half-created object with the ID `a`, and asks the driver
/// to complete it.
///
/// Each step is `EVENT > EXPECTED_ACTION`. `create 0` uses the first idempotency token.
const RESUMED: &str = "call > search, id a > find a, unfinished > prepare, done > create 0";
/// A test script for a call that finds a completely created object with the ID `a`, and compares it
/// with the request.
///
/// Each step is `EVENT > EXPECTED_ACTION`.
const EXISTING: &str = "call > search, id a > find a, complete > finish a";
/// A test script for a call in which the backend refuses the creation with RESOURCE_EXHAUSTED. The
/// search for a half-created object then fails with ABORTED, so the call returns UNAVAILABLE.
///
/// Each step is `EVENT > EXPECTED_ACTION`, or the name of another script to run first.
const REFUSED: &str = "REQUESTED, ResourceExhausted > search, Aborted > fail Unavailable";
/// A test script for a call in which the driver creates a duplicate with the ID `b`, instead of
/// completing the half-created object `a`.
///
/// Each step is `EVENT > EXPECTED_ACTION`, or the name of another script to run first.
const STALLED: &str = "RESUMED, created b unfinished > find-duplicate b";

/// The state machine's test cases for volumes on remote storage, such as a cloud, which shows
/// changes late. Each case has a title and a script of events with their expected actions.
#[rustfmt::skip]
const REMOTE_VOLUMES: &[(&str, &str)] = &[
    ("a slow creation", "ACCEPTED, missing > poll a, pending > poll a, complete > finish a, done > return"),
    ("a retry needs no list", "ACCEPTED, Aborted > fail Aborted, call > find a, missing > poll a"),
    ("a lost response keeps the token", "REQUESTED, Unavailable > fail Unavailable, REQUESTED"),
    ("an empty ID", "REQUESTED, created  complete > fail Internal"),
    ("a step is left", "ACCEPTED, unfinished > fail Aborted, call > find a, unfinished > prepare"),

    // Deletions
    ("refused attributes", "ACCEPTED, pending > poll a, complete > finish a, InvalidArgument > delete a, done > fail InvalidArgument"),
    ("a token may return a used volume", "ACCEPTED, complete > finish a, FailedPrecondition > leak a Unavailable"),
    ("a lagging lookup proves nothing", "ACCEPTED, missing > poll a, complete > finish a, InvalidArgument > leak a InvalidArgument"),
    ("a 404 proves nothing", "call > search, id a > find a, missing > prepare, done > create 0, created a pending > find a, complete > finish a, InvalidArgument > leak a InvalidArgument"),
    ("an unknown failed volume may be damaged", "call > search, id a > find a, failed > leak a Internal, call > find a, failed > leak a Internal, call > find a, missing > search, no-id > prepare, done > create 1"),
    ("a returned volume is not a leak", "EXISTING, done > return, call > find a, complete > finish a, InvalidArgument > fail Unavailable"),
    ("evidence ends with its call", "ACCEPTED, pending > poll a, Aborted > fail Aborted, call > find a, complete > finish a, InvalidArgument > leak a InvalidArgument"),
    ("a transient error deletes nothing", "ACCEPTED, pending > poll a, complete > finish a, Unavailable > fail Unavailable"),
    ("a new volume does not fit", "ACCEPTED, pending > poll a, complete > finish a, AlreadyExists > delete a, done > fail Internal"),
    ("another request does not fit", "ACCEPTED, Aborted > fail Aborted, other-call > find a, pending > poll a, complete > finish a, AlreadyExists > leak a AlreadyExists"),
    ("the last request owns a new volume", "REQUESTED, Unavailable > fail Unavailable, other-call > search, no-id > prepare, done > create 0, created a pending > find a, Aborted > fail Aborted, other-call > find a, pending > poll a, complete > finish a, AlreadyExists > delete a"),
    ("a returned volume does not fit", "EXISTING, done > return, other-call > find a, complete > finish a, AlreadyExists > fail AlreadyExists"),
    ("a failed volume is replaced", "ACCEPTED, failed > delete a, done > fail Internal, call > search, no-id > prepare, done > create 1"),
    ("a slow deletion", "ACCEPTED, failed > delete a, Aborted > fail Unavailable, call > find a, pending > poll a, missing > search, no-id > fail Internal"),
    ("a failed volume recovers", "ACCEPTED, failed > delete a, Aborted > fail Unavailable, call > find a, complete > finish a"),
    ("a complete volume fails", "EXISTING, Aborted > fail Aborted, call > find a, pending > poll a, failed > leak a Internal"),
    ("a returned volume fails", "EXISTING, done > return, call > find a, failed > fail Internal"),
    ("a refusal leaves a failed volume", "REFUSED, call > search, id a > find a, failed > delete a, done > fail ResourceExhausted"),

    // Tokens and refusals
    ("the token of a deleted volume", "ACCEPTED, wait 31, missing > fail Aborted, call > search, no-id > prepare, done > create 1"),
    ("a spent token and a long backoff", "ACCEPTED, Aborted > fail Aborted, wait 1800, call > find a, missing > search, no-id > prepare, done > create 1"),
    ("a retry gets its refusal once", "REFUSED, call > search, no-id > fail ResourceExhausted, call > search, no-id > prepare, done > create 1"),
    ("another request gets no old refusal", "REFUSED, other-call > search, no-id > prepare, done > create 1"),
    ("a token with a lost response survives one refusal", "REQUESTED, Unavailable > fail Unavailable, REFUSED, other-call > search, no-id > prepare, done > create 0, OutOfRange > search, no-id > fail OutOfRange, call > search, no-id > prepare, done > create 1"),
    ("a conflict always spends the token", "REQUESTED, Unavailable > fail Unavailable, REQUESTED, AlreadyExists > search, no-id > fail AlreadyExists, call > search, no-id > prepare, done > create 1"),
    ("an HTTP 500 keeps the token", "REQUESTED, Internal > search, no-id > fail Internal, REQUESTED"),
    ("an HTTP 401 keeps the token", "REQUESTED, Unauthenticated > search, no-id > fail Unauthenticated, REQUESTED"),
    ("a missing source keeps the token", "call > search, no-id > prepare, NotFound > search, no-id > fail NotFound, REQUESTED"),

    // Lookups
    ("a wrong secret", "call > search, Unauthenticated > fail Unauthenticated, call > search, PermissionDenied > fail PermissionDenied"),
    ("a secret expires", "REQUESTED, Unavailable > fail Unavailable, call > search, Unauthenticated > fail Unavailable"),
    ("a failed search", "call > search, Internal > fail Unavailable"),
    ("an old ID may be reused", "ACCEPTED, Aborted > fail Aborted, wait 601, call > find a, failed > search, no-id > prepare"),
    ("a confirmed ID stays returned", "EXISTING, done > return, wait 601, call > find a, failed > search, id a > find a, failed > fail Internal"),
    ("an old ID is confirmed", "EXISTING, Aborted > fail Aborted, wait 601, call > find a, failed > search, id a > find a, failed > leak a Internal"),
];

/// The state machine's test cases for volumes on storage that shows each change at once. Each case
/// has a title and a script of events with their expected actions.
#[rustfmt::skip]
const NON_REMOTE_VOLUMES: &[(&str, &str)] = &[
    ("a creation needs no second lookup", "REQUESTED, created a complete > finish a, done > return"),
    ("the ID was free", "call > search, id a > find a, missing > prepare, done > create 0, created a complete > finish a, InvalidArgument > delete a"),
    ("a response proves nothing", "REQUESTED, created a complete > finish a, InvalidArgument > leak a InvalidArgument"),
    ("a failed response is checked", "REQUESTED, created a failed > find a, failed > delete a, done > fail Internal"),
    ("an ID from the backend may appear late", "ACCEPTED, missing > poll a"),
    ("an ID from the name appears at once", "call > search, id a > find a, missing > prepare, done > create 0, created a pending > find a, missing > fail Aborted"),
    ("an unexpected ID", "call > search, id a > find a, missing > prepare, done > create 0, created b complete > leak b Internal, call > find b"),
    ("a step is left", "RESUMED, created a unfinished > fail Aborted"),
    ("an error leaves a part", "RESUMED, Internal > find a, unfinished > delete a, done > fail Internal"),
    ("an error leaves a whole volume", "RESUMED, Internal > find a, complete > fail Unavailable"),
    ("a retry tries again", "REFUSED, call > search, no-id > prepare"),
    ("a returned volume looks unfinished", "EXISTING, done > return, call > find a, unfinished > prepare, done > create 0, Internal > find a, unfinished > fail Unavailable"),

    // Duplicates
    ("the later volume is complete", "RESUMED, created b complete > find-duplicate a, complete > delete-duplicate a, done > find b"),
    ("the earlier volume stalls", "STALLED, unfinished > delete-duplicate b, done > find a, unfinished > poll a, wait 301, unfinished > delete a, done > fail Aborted"),
    ("a second volume may stall twice as long", "RESUMED, Internal > find a, unfinished > delete a, done > fail Internal, call > search, id a > find a, unfinished > prepare, done > create 1, created b unfinished > find-duplicate b, missing > find a, wait 599, unfinished > poll a, wait 2, unfinished > delete a"),
    ("a duplicate may have data", "STALLED, complete > leak b Unavailable, call > find a"),
    ("a duplicate is not deleted later", "STALLED, unfinished > delete-duplicate b, Unavailable > leak b Unavailable, call > find a"),
    ("a returned volume is not a duplicate", "EXISTING, done > return, call > find a, unfinished > prepare, done > create 0, created b complete > find-duplicate b"),
];

/// The state machine's test cases for snapshots on remote storage, such as a cloud, which shows
/// changes late. Each case has a title and a script of events with their expected actions.
#[rustfmt::skip]
const SNAPSHOTS: &[(&str, &str)] = &[
    ("it fails before it is cut", "ACCEPTED, pending > poll a, failed > delete a"),
    ("a caller may have its ID", "ACCEPTED, failed > return-not-ready, call > find a, failed > fail Internal"),
    ("a refusal proves nothing", "REQUESTED, AlreadyExists > search, id a > find a, failed > return-not-ready"),
    ("it disappears", "EXISTING, done > return, wait 1800, call > find a, missing > search, no-id > fail Internal, call > search, no-id > fail Internal"),
];

#[test]
fn the_state_machine_for_creating_volumes_and_snapshots_follows_its_transition_table() {
    let remote = Some(Duration::from_secs(10));
    for (table, is_snapshot, lag) in [
        (REMOTE_VOLUMES, false, remote),
        (NON_REMOTE_VOLUMES, false, None),
        (SNAPSHOTS, true, remote),
    ] {
        for (title, row) in table {
            check_row(title, row, is_snapshot, lag);
        }
    }
}

/// Feeds the events of the test script `row` to the creation state machine, and asserts that each
/// event leads to the expected action. `lag` is the delay until a cloud's API shows a change, or
/// `None` for storage that shows each change at once.
fn check_row(title: &str, row: &str, is_snapshot: bool, lag: Option<Duration>) {
    let context = |other_fields| {
        let request = RequestFingerprint { requisite_topology: 0, other_fields };
        CallContext { kind: "object", is_snapshot, lag, request }
    };
    let mut record = NameRecord::default();
    let mut now = Instant::now();
    let (mut machine, mut action) = CreationMachine::start(&mut record, context(0));
    for step in expand_steps(row) {
        if let Some(seconds) = step.strip_prefix("wait ") {
            now += Duration::from_secs(seconds.parse().unwrap());
            continue;
        }
        let (input, expected) = step.split_once(" > ").unwrap();
        match input {
            "call" => (machine, action) = CreationMachine::start(&mut record, context(0)),
            "other-call" => (machine, action) = CreationMachine::start(&mut record, context(1)),
            _ => action = machine.next(action, parse_event(input), now),
        }
        assert_eq!(describe_action(&action), expected, "{title}: after {input}");
        if expected.starts_with("return") {
            machine.record.mark_returned(!is_snapshot);
        }
    }
}

/// Splits a test script at its commas into steps. A step that names another script, such as
/// `REQUESTED`, is replaced with the steps of that script.
fn expand_steps(row: &str) -> Vec<&str> {
    let expand = |step| match step {
        "REQUESTED" => expand_steps(REQUESTED),
        "ACCEPTED" => expand_steps(ACCEPTED),
        "RESUMED" => expand_steps(RESUMED),
        "EXISTING" => expand_steps(EXISTING),
        "REFUSED" => expand_steps(REFUSED),
        "STALLED" => expand_steps(STALLED),
        _ => vec![step],
    };
    row.split(", ").flat_map(expand).collect()
}

/// Parses an event in a test script, such as `missing` (the object was not found), `id a` (the name
/// has the ID `a`), or the name of a gRPC error code.
fn parse_event(text: &str) -> CreationEvent<'static> {
    if let Some(code) = (1..=16).map(Code::from).find(|code| format!("{code:?}") == text) {
        return CreationEvent::Error(Status::new(code, text));
    }
    match Vec::from_iter(text.split(' '))[..] {
        ["done"] => CreationEvent::Done,
        ["no-id"] => CreationEvent::Searched(None),
        ["id", id] => CreationEvent::Searched(Some(id.into())),
        ["created", id, state] => CreationEvent::Created(id.into(), parse_observation(state)),
        ["missing"] => CreationEvent::Found(None),
        _ => CreationEvent::Found(Some(parse_observation(text))),
    }
}

fn parse_observation(text: &str) -> Observation<'static> {
    let state = match text {
        "complete" => ObjectState::Created,
        "unfinished" | "pending" => ObjectState::Unfinished,
        "failed" => ObjectState::Failed("broken"),
        _ => panic!("unknown event {text}"),
    };
    Observation { state, is_busy: text == "pending" }
}

/// Formats an action as the test scripts write it, such as `find a` for a lookup of the ID `a`.
fn describe_action(action: &CreationAction) -> String {
    match action {
        CreationAction::Search => "search".into(),
        CreationAction::Find(id) => format!("find {id}"),
        CreationAction::Poll(id) => format!("poll {id}"),
        CreationAction::Prepare => "prepare".into(),
        CreationAction::Create { spent_tokens } => format!("create {spent_tokens}"),
        CreationAction::Finish(id, _) => format!("finish {id}"),
        CreationAction::Delete(id, _) => format!("delete {id}"),
        CreationAction::FindDuplicate(id) => format!("find-duplicate {id}"),
        CreationAction::DeleteDuplicate(id) => format!("delete-duplicate {id}"),
        CreationAction::Return => "return".into(),
        CreationAction::ReturnNotReady => "return-not-ready".into(),
        CreationAction::Fail(error) => format!("fail {:?}", error.code()),
        CreationAction::ReportLeak(id, error) => format!("leak {id} {:?}", error.code()),
    }
}
