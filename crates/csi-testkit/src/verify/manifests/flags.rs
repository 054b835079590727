//! Reads a container's command line as the kubelet and the sidecar read it.

use std::collections::BTreeMap;

/// Replaces text that the manifests do not show, such as a value from a ConfigMap. No real argument
/// can contain this character.
pub(super) const HIDDEN: &str = "\0";

/// The flags that take no separate value, so that `--leader-election false` turns leader election on.
const SWITCHES: [&str; 14] = [
    "alsologtostderr",
    "controller-publish-readonly",
    "enable-capacity",
    "enable-volume-group-snapshots",
    "extra-create-metadata",
    "handle-volume-inuse-error",
    "immediate-topology",
    "leader-election",
    "logtostderr",
    "node-deployment",
    "node-deployment-immediate-binding",
    "publish-identity",
    "register",
    "strict-topology",
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Syntax {
    /// Go's package `flag`, which ignores everything from the first word that is not a flag.
    Go,
    /// pflag and clap, which continue after such a word.
    Gnu,
}

/// The value of a flag or an environment variable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Setting<'a> {
    Absent,
    Given(&'a str),
    Hidden,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Flags {
    values: Vec<(String, String)>,
    /// Whether there may be more flags, as when a shell script starts the sidecar.
    is_hidden: bool,
}

impl<'a> Setting<'a> {
    pub(super) fn new(value: &'a str) -> Self {
        match value {
            "" => Self::Absent,
            _ if value.contains(HIDDEN) => Self::Hidden,
            _ => Self::Given(value),
        }
    }

    pub(super) fn or(self, other: Self) -> Self {
        if self == Self::Absent { other } else { self }
    }

    pub(super) fn given(self) -> Option<&'a str> {
        match self {
            Self::Given(value) => Some(value),
            Self::Absent | Self::Hidden => None,
        }
    }
}

impl Flags {
    pub(super) fn hidden() -> Self {
        Self { values: Vec::new(), is_hidden: true }
    }

    pub(super) fn parse(arguments: &[String], syntax: Syntax) -> Self {
        let mut values = Vec::new();
        let mut arguments = arguments.iter().peekable();
        while let Some(argument) = arguments.next().filter(|argument| *argument != "--") {
            let flag = argument.strip_prefix("--").or(argument.strip_prefix('-'));
            let word = flag.unwrap_or(argument);
            let name = word.split('=').next().unwrap_or_default();
            if name.contains(HIDDEN) {
                return Self::hidden();
            }
            if flag.is_none_or(str::is_empty) {
                match syntax {
                    Syntax::Go => break,
                    Syntax::Gnu => continue,
                }
            }
            let is_value = |next: &&String| !next.starts_with('-') || next.parse::<i64>().is_ok();
            let value = match word.split_once('=') {
                Some((_, value)) => value,
                None if SWITCHES.contains(&name) => "true",
                None => arguments.next_if(is_value).map_or("true", String::as_str),
            };
            values.push((name.to_owned(), value.to_owned()));
        }
        Self { values, is_hidden: false }
    }

    pub(super) fn is_hidden(&self) -> bool {
        self.is_hidden
    }

    /// Returns the last value of a flag.
    pub(super) fn get(&self, name: &str) -> Setting<'_> {
        if self.is_hidden {
            return Setting::Hidden;
        }
        self.all(name).last().map_or(Setting::Absent, Setting::new)
    }

    pub(super) fn all<'a>(&'a self, name: &str) -> impl Iterator<Item = &'a str> {
        let values = self.values.iter().filter(move |(flag, _)| flag == name);
        values.map(|(_, value)| value.as_str())
    }

    /// Returns `None` if the manifests do not show whether the switch is on.
    pub(super) fn switch(&self, name: &str, default: bool) -> Option<bool> {
        match self.get(name) {
            Setting::Absent => Some(default),
            Setting::Given(value) => go_bool(value),
            Setting::Hidden => None,
        }
    }

    /// Returns `None` if the manifests do not show whether the feature gate is on.
    pub(super) fn gate(&self, name: &str, default: bool) -> Option<bool> {
        let mut is_on = Some(default).filter(|_| !self.is_hidden);
        for entry in self.all("feature-gates").flat_map(|gates| gates.split(',')) {
            let (gate, value) = entry.split_once('=').unwrap_or((entry, ""));
            if gate.trim() == name {
                is_on = go_bool(value.trim());
            } else if gate.contains(HIDDEN) || gate.trim().starts_with("All") {
                // AllAlpha and AllBeta depend on the stage of each gate in each version.
                is_on = None;
            }
        }
        is_on
    }
}

/// Replaces each `$(NAME)` as the kubelet does. An undefined reference stays, unless `envFrom` may
/// define the variable.
pub(super) fn expand(text: &str, variables: &BTreeMap<&str, String>, has_env_from: bool) -> String {
    // Variables that each repeat the previous one would grow exponentially.
    const MAX_BYTES: usize = 128 << 10;
    let mut expanded = String::new();
    let mut rest = text;
    while let Some((before, after)) = rest.split_once('$') {
        expanded += before;
        let reference = after.strip_prefix('(').and_then(|inner| inner.split_once(')'));
        if let Some((name, after)) = reference {
            match variables.get(name) {
                Some(value) => expanded += value,
                None if has_env_from => expanded += HIDDEN,
                None => expanded += &format!("$({name})"),
            }
            rest = after;
        } else {
            expanded.push('$');
            rest = after.strip_prefix('$').unwrap_or(after);
        }
        if expanded.len() > MAX_BYTES {
            return HIDDEN.to_owned();
        }
    }
    expanded + rest
}

fn go_bool(value: &str) -> Option<bool> {
    match value {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Some(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Some(false),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    fn parse(line: &str, syntax: Syntax) -> Flags {
        Flags::parse(&line.split(' ').map(str::to_owned).collect::<Vec<_>>(), syntax)
    }

    #[test]
    fn a_switch_takes_no_separate_value() {
        let line = "--leader-election false --csi-address=/csi/csi.sock";
        assert_eq!(parse(line, Syntax::Go).switch("leader-election", false), Some(true));
        assert_eq!(parse(line, Syntax::Go).get("csi-address"), Setting::Absent);
        assert_eq!(parse(line, Syntax::Gnu).get("csi-address"), Setting::Given("/csi/csi.sock"));
    }

    #[test]
    fn feature_gates_add_up() {
        for (line, expected) in [
            ("--v=2", Some(true)),
            ("--feature-gates=Topology=false --feature-gates=Other=true", Some(false)),
            ("-feature-gates Topology=0,Topology=True", Some(true)),
            ("--feature-gates=\0", None),
            ("--feature-gates=AllBeta=false", None),
            ("\0", None),
        ] {
            assert_eq!(parse(line, Syntax::Go).gate("Topology", true), expected, "{line}");
        }
    }

    #[test]
    fn variables_are_expanded_as_by_the_kubelet() {
        let variables = BTreeMap::from([("A", "x".to_owned())]);
        for (text, expected) in
            [("$(A)/$(A)", "x/x"), ("$$(A)", "$(A)"), ("$(B)", "$(B)"), ("$A $(A", "$A $(A")]
        {
            assert_eq!(expand(text, &variables, false), expected);
        }
        assert_eq!(expand("$(A)$(B)", &variables, true), format!("x{HIDDEN}"));
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..Default::default() })]

        #[test]
        fn the_last_value_wins_in_every_spelling(
            flags in prop::collection::vec(("[abc]", "-[1-9]|[a-z/=é]{1,5}", "--?", "[= ]"), 1..8)
        ) {
            let words = flags.iter().map(|(name, value, dashes, separator)| {
                format!("{dashes}{name}{separator}{value}")
            });
            let parsed = parse(&words.collect::<Vec<_>>().join(" "), Syntax::Go);
            let last: BTreeMap<_, _> = flags.iter().map(|(name, value, ..)| (name, value)).collect();
            for (name, value) in last {
                prop_assert_eq!(parsed.get(name), Setting::Given(value));
            }
        }

        #[test]
        fn escaped_text_is_not_expanded(text in "[$()Aé]{0,12}") {
            let variables = BTreeMap::from([("A", "x".to_owned())]);
            prop_assert_eq!(expand(&text.replace('$', "$$"), &variables, true), text);
        }
    }
}
