//! Formats and parses the CSINode annotation that describes a driver's version, capabilities and
//! health.
//!
//! The annotation has one line `name: value` for each field, because `kubectl describe` prints
//! lines unchanged and truncates long lines. An indented line continues the previous line. Readers
//! skip unknown names, so later versions can add fields.
//!
//! `capabilities` is `none` if the driver has no capabilities, and is missing if
//! GetPluginCapabilities has failed. The namespace in `pod` comes from the service account, or from
//! the context of `--kubeconfig`.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use csi_identity::{Readiness, RegistrationState};
use k8s_openapi::jiff::Timestamp;
use serde::Serialize;

/// The prefix of the key of the CSINode annotation in which a driver publishes its state. The rest
/// of the key is the driver's name, which is always valid in an annotation key.
pub const IDENTITY_ANNOTATION_PREFIX: &str = "csi-identity.github.io/";

/// The width in bytes at which the lines of the driver's CSINode annotation are wrapped.
/// `kubectl describe` shows only 138 bytes of a line.
const MAX_LINE_WIDTH: usize = 100;
/// The size limit of each text, such as an error message, in the driver's CSINode annotation. The
/// limit is needed because all annotations of an object share 256 KiB.
const MAX_TEXT_BYTES: usize = 1024;
const READY_STATE: &str = "ready";
const NOT_READY_STATE: &str = "not_ready";

/// The version, capabilities and health that a driver has published in an annotation on its node's
/// CSINode. The data can be out of date, because a killed driver cannot update the annotation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Identity {
    /// The vendor version from GetPluginInfo.
    pub version: String,
    /// The names of the capabilities from GetPluginCapabilities, or `None` if that call failed.
    pub capabilities: Option<Vec<String>>,
    /// The result of the latest Probe. The state is `ready`, `not_ready` for `ready=false`, or
    /// `broken` for an error.
    pub readiness: Condition,
    /// The parts of the driver's storage that do not work, as reported by the latest Probe.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub faults: Option<String>,
    /// The state of the driver's registration with the kubelet, or `None` if another process
    /// registers the driver.
    pub registration: Option<Condition>,
    /// The pod that has published this state on the CSINode, as `namespace/name`.
    pub pod: Option<String>,
}

/// The state of a driver's readiness or registration, with the start time and the reason.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Condition {
    /// The name of the readiness or registration state, such as `ready` or `registered`. Newer
    /// versions may write states that this version does not know.
    pub state: String,
    /// The time when the driver entered this readiness or registration state, by the clock of the
    /// node.
    pub since: Timestamp,
    /// The explanation of the readiness or registration state, such as the error from Probe. The
    /// text is empty if there is no explanation.
    pub reason: String,
}

impl Identity {
    pub(crate) fn is_ready(&self) -> bool {
        self.readiness.state == READY_STATE
    }

    /// Whether Probe returned `ready=false`, and not an error.
    pub(crate) fn is_starting(&self) -> bool {
        self.readiness.state == NOT_READY_STATE
    }

    pub(crate) fn has_registration_state(&self, state: RegistrationState) -> bool {
        self.registration.as_ref().is_some_and(|registration| registration.state == state.as_str())
    }

    /// Returns the time of the latest change of the readiness or the registration. The driver is
    /// known to have run at that time.
    pub(crate) fn last_change_time(&self) -> Timestamp {
        match &self.registration {
            Some(registration) => registration.since.max(self.readiness.since),
            None => self.readiness.since,
        }
    }

    /// Returns this published driver state with all error messages and reasons cleared, so that two
    /// states can be compared without these texts.
    pub(crate) fn without_reasons(mut self) -> Self {
        self.readiness.reason.clear();
        if let Some(faults) = &mut self.faults {
            faults.clear();
        }
        if let Some(registration) = &mut self.registration {
            registration.reason.clear();
        }
        self
    }
}

impl Condition {
    /// Creates a readiness or registration state. The time is truncated to whole seconds, and the
    /// reason becomes one line of limited length.
    pub(crate) fn new(state: &str, since: Timestamp, reason: &str) -> Self {
        let since = Timestamp::from_second(since.as_second()).unwrap_or(since);
        Self { state: state.to_owned(), since, reason: sanitize_text(reason) }
    }

    /// Converts the result of a Probe into the readiness [`Condition`] that is published. If the
    /// state is the same as in `previous`, the condition keeps the previous start time.
    pub(crate) fn from_probe(
        readiness: &Readiness,
        previous: Option<&Self>,
        now: Timestamp,
    ) -> Self {
        let (state, reason) = match readiness.reason() {
            None => (READY_STATE, ""),
            Some(reason) if readiness.is_broken() => ("broken", reason),
            Some(reason) => (NOT_READY_STATE, reason),
        };
        let since = match previous {
            Some(previous) if previous.state == state => previous.since,
            _ => now,
        };
        Self::new(state, since, reason)
    }

    fn write(&self, f: &mut fmt::Formatter<'_>, name: &str) -> fmt::Result {
        let Self { state, since, reason } = self;
        let colon = if reason.is_empty() { "" } else { ": " };
        write_field(f, name, &format!("{state} since {since}{colon}{reason}"))
    }

    /// Parses `STATE since TIME`, optionally followed by `: REASON`.
    fn parse(text: &str) -> Result<Self, String> {
        let (head, reason) = text.split_once(": ").unwrap_or((text, ""));
        let invalid = || format!("expected STATE since TIME, got {head:?}");
        let (state, time) = head.split_once(" since ").ok_or_else(invalid)?;
        let since = time.parse().map_err(|_| invalid())?;
        Ok(Self::new(state, since, reason))
    }
}

impl fmt::Display for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write_field(f, "version", &self.version)?;
        match self.capabilities.as_deref() {
            Some([]) => write_field(f, "capabilities", "none")?,
            Some(names) => write_field(f, "capabilities", &names.join(", "))?,
            None => {}
        }
        self.readiness.write(f, "readiness")?;
        if let Some(faults) = &self.faults {
            write_field(f, "faults", faults)?;
        }
        if let Some(registration) = &self.registration {
            registration.write(f, "registration")?;
        }
        if let Some(pod) = &self.pod {
            write_field(f, "pod", pod)?;
        }
        Ok(())
    }
}

impl FromStr for Identity {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let text = text.replace("\n  ", " ");
        let fields: BTreeMap<_, _> = text.lines().filter_map(|line| line.split_once(':')).collect();
        let optional = |name| fields.get(name).map(|value| value.trim());
        let required = |name| optional(name).ok_or_else(|| format!("{name} is missing"));
        let parse_capabilities = |list: &str| {
            list.split(", ").filter(|name| *name != "none").map(sanitize_text).collect()
        };
        Ok(Self {
            version: sanitize_text(required("version")?),
            capabilities: optional("capabilities").map(parse_capabilities),
            readiness: Condition::parse(required("readiness")?)?,
            faults: optional("faults").map(sanitize_text),
            registration: optional("registration").map(Condition::parse).transpose()?,
            pod: optional("pod").map(sanitize_text),
        })
    }
}

/// Turns text from a driver into one line of limited length, without control characters.
pub(crate) fn sanitize_text(text: &str) -> String {
    let words = text.split(|character: char| character.is_whitespace() || character.is_control());
    let line = words.filter(|word| !word.is_empty()).collect::<Vec<_>>().join(" ");
    line[..line.floor_char_boundary(MAX_TEXT_BYTES)].trim_end().to_owned()
}

/// Writes `name: value`, and wraps a long value onto indented lines.
fn write_field(f: &mut fmt::Formatter<'_>, name: &str, value: &str) -> fmt::Result {
    write!(f, "{name}:")?;
    let mut column = name.len() + 1;
    for word in value.split_whitespace() {
        if column + 1 + word.len() > MAX_LINE_WIDTH {
            f.write_str("\n ")?;
            column = 1;
        }
        write!(f, " {word}")?;
        column += 1 + word.len();
    }
    writeln!(f)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;
    use proptest::{collection, option};

    use super::*;

    const EXAMPLE_ANNOTATION: &str = "\
version: 1.2.3
capabilities: CONTROLLER_SERVICE, VOLUME_EXPANSION_ONLINE
readiness: not_ready since 2026-01-02T03:04:05Z: array: cannot connect to 192.0.2.10:3260:
  connection refused
registration: registered since 2026-01-01T00:00:00Z
pod: kube-system/disk-x7k2p
";

    #[test]
    fn parsing_and_formatting_the_drivers_csinode_annotation_keeps_known_fields_and_drops_unknown_ones()
     {
        let identity: Identity =
            format!("newer: a\n  version: b\n{EXAMPLE_ANNOTATION}").parse().unwrap();
        assert!(identity.readiness.reason.ends_with("3260: connection refused"));
        assert_eq!(identity.to_string(), EXAMPLE_ANNOTATION);
    }

    #[test]
    fn parsing_the_drivers_csinode_annotation_fails_if_a_required_field_is_missing_or_invalid() {
        for (text, message) in [
            ("", "version is missing"),
            ("version: 1\nreadiness: ready", "expected STATE since TIME, got \"ready\""),
        ] {
            assert_eq!(text.parse::<Identity>().unwrap_err(), message);
        }
    }

    #[test]
    fn an_unready_drivers_readiness_timestamp_changes_when_it_becomes_ready_but_not_for_a_new_error_message()
     {
        let early = Timestamp::UNIX_EPOCH;
        let late = Timestamp::from_second(9).unwrap();
        let last = Condition::from_probe(&Readiness::waiting("a"), None, early);
        let since = |readiness| Condition::from_probe(&readiness, Some(&last), late).since;
        assert_eq!(since(Readiness::waiting("b")), early);
        assert_eq!(since(Readiness::Ready), late);
    }

    /// A proptest pattern that generates arbitrary text. The text often contains newlines, colons
    /// and the other separators of the driver's CSINode annotation.
    const ANY_TEXT_PATTERN: &str =
        "((?s:.){0,9}|\n|\n  |: | since |\npod: a/b|\u{1b}|\u{85}){0,200}";

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), cases: 64, ..Default::default() })]

        #[test]
        fn any_driver_state_is_formatted_as_an_annotation_with_short_lines_and_parsed_back_unchanged(
            version in ANY_TEXT_PATTERN,
            reason in ANY_TEXT_PATTERN,
            capabilities in option::of(collection::vec("[A-Z_]{1,40}", 0..9)),
            seconds in 0..4_000_000_000_i64,
        ) {
            let readiness = Condition::new("broken", Timestamp::from_second(seconds)?, &reason);
            let version = sanitize_text(&version);
            let registration = Some(readiness.clone());
            let faults = Some(sanitize_text(&reason));
            let identity = Identity { version, capabilities, readiness, faults, registration, pod: None };
            let text = identity.to_string();
            let is_forbidden = |character: char| character.is_control() && character != '\n';
            prop_assert!(!text.contains(is_forbidden), "{text:?}");
            let is_wrapped = |line: &str| line.len() <= MAX_LINE_WIDTH || !line.trim().contains(' ');
            prop_assert!(text.lines().all(is_wrapped));
            prop_assert_eq!(text.parse(), Ok(identity));
        }

        #[test]
        fn parsing_a_csinode_annotation_with_random_text_inserted_does_not_panic(position in 0..EXAMPLE_ANNOTATION.len(), damage in ANY_TEXT_PATTERN) {
            let (before, after) = EXAMPLE_ANNOTATION.split_at(position);
            let _ = format!("{before}{damage}{after}").parse::<Identity>();
        }
    }
}
