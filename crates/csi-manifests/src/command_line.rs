//! Reads a container's command line as the kubelet and the sidecar read it.
//!
//! A value is *hidden* if it cannot be read from the manifests, for example because it comes from a
//! ConfigMap or a Secret.

use crate::sidecars::Flag;
use crate::sidecars::go::{self, Argument, Syntax, boolean};

/// A placeholder for text that cannot be read from the manifests, such as a value from a ConfigMap.
///
/// The placeholder is the NUL character, which no real argument can contain.
pub const HIDDEN: &str = "\0";

/// The value of a container's command-line flag or environment variable, as far as the manifests
/// show it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Setting<'a> {
    /// The flag or variable is not set, or is empty.
    Absent,
    /// The manifests set the flag or variable to this value.
    Given(&'a str),
    /// The manifests do not show the value, for example because the value comes from a ConfigMap.
    Hidden,
}

/// The parsed flags of one container.
#[derive(Clone, Debug, Default)]
pub struct ContainerFlags {
    /// The flags with their values, in the order of the command line.
    pub values: Vec<Argument>,
    /// Whether the container may get flags that the manifests do not show, for example because a
    /// shell script starts the sidecar.
    is_hidden: bool,
}

impl<'a> Setting<'a> {
    /// Classifies the value of a flag or environment variable. An empty value gives `Absent`. A
    /// value that contains [`HIDDEN`], the placeholder for text that cannot be read from the
    /// manifests, gives `Hidden`. Any other value gives `Given`.
    pub fn new(value: &'a str) -> Self {
        if value.is_empty() {
            Self::Absent
        } else if value.contains(HIDDEN) {
            Self::Hidden
        } else {
            Self::Given(value)
        }
    }

    /// Returns this value of a flag or environment variable, or `fallback` if the flag or variable
    /// is not set.
    pub fn or(self, fallback: Self) -> Self {
        if self == Self::Absent { fallback } else { self }
    }

    /// Returns the value of the flag or environment variable, or `None` if it is not set or cannot
    /// be read from the manifests.
    pub fn given(self) -> Option<&'a str> {
        match self {
            Self::Given(value) => Some(value),
            Self::Absent | Self::Hidden => None,
        }
    }
}

impl ContainerFlags {
    /// Returns a value that stands for unknown flags. It is used for a container whose command line
    /// cannot be read from the manifests.
    pub fn hidden() -> Self {
        Self { values: Vec::new(), is_hidden: true }
    }

    /// Parses the command-line arguments of a container into flags.
    ///
    /// An argument can contain [`HIDDEN`], the placeholder for text that cannot be read from the
    /// manifests, such as a value from a ConfigMap. If that text could be the name of a flag, the
    /// values of all flags count as unknown.
    pub fn parse(arguments: &[String], syntax: Syntax) -> Self {
        let (mut values, positional_words) = go::split_command_line(arguments, syntax);
        let has_hidden_flag = values.iter().any(|flag| flag.name.contains(HIDDEN));
        let has_hidden_word = positional_words
            .iter()
            .filter_map(|word| word.split('=').next())
            .any(|name| name.contains(HIDDEN));
        if has_hidden_flag || has_hidden_word {
            return Self::hidden();
        }
        values.shrink_to_fit();
        Self { values, is_hidden: false }
    }

    /// Whether the container may get flags that the manifests do not show.
    pub fn is_hidden(&self) -> bool {
        self.is_hidden
    }

    /// Returns the value of the command-line flag with this name. If the flag is repeated, its last
    /// value applies.
    pub fn get(&self, name: &str) -> Setting<'_> {
        if self.is_hidden {
            return Setting::Hidden;
        }
        self.all_values(name).last().map_or(Setting::Absent, Setting::new)
    }

    /// Returns the value of each occurrence of a flag. A flag without a value gives `true`.
    pub fn all_values<'a>(&'a self, name: &str) -> impl Iterator<Item = &'a str> {
        self.values
            .iter()
            .filter(move |flag| flag.name == name)
            .map(|flag| flag.value.as_deref().unwrap_or("true"))
    }

    /// Returns the name and value of each feature gate that the flag `--feature-gates` sets.
    pub fn feature_gates(&self) -> impl Iterator<Item = (&str, &str)> {
        self.all_values("feature-gates")
            .flat_map(|gates| gates.split(','))
            .map(|entry| entry.split_once('=').unwrap_or((entry, "")))
            .map(|(gate, value)| (gate.trim(), value.trim()))
            .filter(|(gate, value)| !gate.is_empty() || !value.is_empty())
    }

    /// Whether the arguments explicitly set this flag or feature gate.
    pub fn sets(&self, flag: &Flag) -> bool {
        self.all_values(flag.name).next().is_some()
            || self.feature_gates().any(|(gate, _)| gate == flag.name)
    }

    /// Returns the value of a Boolean flag, or `default` if the flag is absent.
    ///
    /// Returns `None` if the value is invalid, or if the manifests do not show the value.
    pub fn bool_value(&self, name: &str, default: bool) -> Option<bool> {
        match self.get(name) {
            Setting::Absent => Some(default),
            Setting::Given(value) => boolean(value),
            Setting::Hidden => None,
        }
    }

    /// Returns whether a feature gate is on, or `default` if `--feature-gates` does not set it.
    ///
    /// Returns `None` if the value is invalid, or if the manifests do not show the value.
    pub fn gate_is_on(&self, name: &str, default: bool) -> Option<bool> {
        let mut is_on = if self.is_hidden { None } else { Some(default) };
        for (gate, value) in self.feature_gates() {
            if gate == name {
                is_on = boolean(value);
            } else if gate.contains(HIDDEN) || gate.starts_with("All") {
                // The effect of AllAlpha and AllBeta is unknown, because it depends on the stage
                // of the feature gate in the sidecar's version.
                is_on = None;
            }
        }
        is_on
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    fn parse_line(line: &str, syntax: Syntax) -> ContainerFlags {
        let arguments: Vec<_> = line.split(' ').map(str::to_owned).collect();
        ContainerFlags::parse(&arguments, syntax)
    }

    #[test]
    fn a_boolean_sidecar_flag_does_not_take_the_next_argument_as_its_value() {
        let line = "--leader-election false --csi-address=/csi/csi.sock";
        assert_eq!(parse_line(line, Syntax::Go).bool_value("leader-election", false), Some(true));
        assert_eq!(parse_line(line, Syntax::Go).get("csi-address"), Setting::Absent);
        assert_eq!(
            parse_line(line, Syntax::Gnu).get("csi-address"),
            Setting::Given("/csi/csi.sock")
        );
    }

    #[test]
    fn the_last_setting_of_a_feature_gate_wins_and_an_unresolvable_argument_makes_the_gate_unknown()
    {
        for (line, expected) in [
            ("--v=2", Some(true)),
            ("--feature-gates=Topology=false --feature-gates=Other=true", Some(false)),
            ("-feature-gates Topology=0,Topology=True", Some(true)),
            ("--feature-gates=\0", None),
            ("--feature-gates=AllBeta=false", None),
            ("\0", None),
        ] {
            assert_eq!(
                parse_line(line, Syntax::Go).gate_is_on("Topology", true),
                expected,
                "{line}"
            );
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..Default::default() })]

        #[test]
        fn the_last_value_of_a_repeated_flag_wins_with_one_or_two_dashes_and_with_equals_sign_or_space(
            flags in prop::collection::vec(("[abc]", "-[1-9]|[a-z/=é]{1,5}", "--?", "[= ]"), 1..8)
        ) {
            let words = flags.iter().map(|(name, value, dashes, separator)| {
                format!("{dashes}{name}{separator}{value}")
            });
            let parsed = parse_line(&words.collect::<Vec<_>>().join(" "), Syntax::Go);
            let last_values: BTreeMap<_, _> =
                flags.iter().map(|(name, value, ..)| (name, value)).collect();
            for (name, value) in last_values {
                prop_assert_eq!(parsed.get(name), Setting::Given(value));
            }
        }
    }
}
