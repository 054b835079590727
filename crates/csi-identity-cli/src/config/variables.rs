//! Expands the environment variables in configuration values.
//!
//! A variable may come from a Secret. So messages quote a value as it is written in the file, such
//! as `${ARRAY}:3260`, and never what it expands to.
//!
//! `switch` reads a file for containers whose variables it cannot see. It parses the file inside
//! [`without_environment`], where the values stay unknown.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::{env, fmt};

use csi_identity::InvalidValue;

/// The values that an unknown variable may have: a host or port, an address, a URL, a scheme, a
/// directory and an IPv6 address.
const SAMPLE_VALUES: [&str; 6] = ["1", "a:1", "https://a", "https", "/a", "::1"];

thread_local! {
    /// The variables that were used so far inside [`without_environment`]. serde has no way to pass
    /// this state to the functions that deserialize a value.
    static UNKNOWN_VARIABLES: RefCell<Option<BTreeSet<String>>> = const { RefCell::new(None) };
}

/// Runs `parse` without reading any environment variable. Also returns the variables that it uses.
pub(crate) fn without_environment<T>(parse: impl FnOnce() -> T) -> (T, BTreeSet<String>) {
    UNKNOWN_VARIABLES.set(Some(BTreeSet::new()));
    let result = parse();
    (result, UNKNOWN_VARIABLES.take().unwrap_or_default())
}

/// A configuration value whose environment variables have been expanded. `Debug` shows the value as
/// it is written, and there is no `Display`.
#[derive(Clone, PartialEq)]
pub(crate) struct Expanded {
    written: String,
    secret: String,
}

impl Expanded {
    /// Expands `$NAME`, `${NAME}` and `$(NAME)`. Fails if a variable is not set.
    pub(super) fn new(text: &str) -> anyhow::Result<Self> {
        let secret = replace_variables(text, read_variable).map_err(anyhow::Error::msg)?;
        Ok(Self { written: text.to_owned(), secret })
    }

    /// Expands `${NAME}` and `$(NAME)` in an address, URL or path. A plain `$NAME` is kept, because
    /// Redfish URLs contain parts such as `$metadata`.
    pub(super) fn bracketed(text: &str) -> anyhow::Result<Self> {
        Self::bracketed_with(text, read_variable)
    }

    /// Expands an address like [`Self::bracketed`]. If the variables are unknown, tries sample values
    /// until the address `is_valid`, so that only the mistakes outside the variables remain.
    pub(super) fn address(text: &str, is_valid: impl Fn(&Self) -> bool) -> anyhow::Result<Self> {
        let address = Self::bracketed(text)?;
        if UNKNOWN_VARIABLES.with_borrow(Option::is_none) {
            return Ok(address);
        }
        let mut samples = SAMPLE_VALUES.into_iter().filter_map(|sample| {
            let mut first = Some(sample);
            Self::bracketed_with(text, |_| Some(first.take().unwrap_or("1").to_owned())).ok()
        });
        Ok(samples.find(is_valid).unwrap_or(address))
    }

    fn bracketed_with(
        text: &str,
        mut lookup: impl FnMut(&str) -> Option<String>,
    ) -> anyhow::Result<Self> {
        let mut parts = text.split('$');
        let mut secret = parts.next().unwrap_or_default().to_owned();
        for part in parts {
            let with_dollar = format!("${part}");
            if part.starts_with(['(', '{']) {
                secret +=
                    &replace_variables(&with_dollar, &mut lookup).map_err(anyhow::Error::msg)?;
            } else {
                secret += &with_dollar;
            }
        }
        Ok(Self { written: text.to_owned(), secret })
    }

    /// Returns the value as it is written in the file.
    pub(super) fn written(&self) -> &str {
        &self.written
    }

    /// Returns the expanded value, which no message may quote.
    pub(super) fn secret(&self) -> &str {
        &self.secret
    }

    /// Returns whether the value contained a variable.
    pub(super) fn has_variables(&self) -> bool {
        self.written != self.secret
    }

    /// Passes the expanded value to `parse`. If the value contained a variable, the error quotes the
    /// value as it is written.
    pub(super) fn parse<T>(
        &self,
        parse: impl FnOnce(&str) -> Result<T, InvalidValue>,
    ) -> Result<T, InvalidValue> {
        let result = parse(&self.secret);
        if self.has_variables() {
            result.map_err(|error| error.quoting(&self.written))
        } else {
            result
        }
    }
}

/// Takes a value literally, such as the value of a flag.
impl From<String> for Expanded {
    fn from(text: String) -> Self {
        Self { written: text.clone(), secret: text }
    }
}

impl fmt::Debug for Expanded {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.written.fmt(f)
    }
}

/// Returns the value of an environment variable. An unknown variable stays `${NAME}`.
fn read_variable(name: &str) -> Option<String> {
    UNKNOWN_VARIABLES.with_borrow_mut(|unknown| {
        let Some(names) = unknown else { return env::var(name).ok() };
        names.insert(name.to_owned());
        Some(format!("${{{name}}}"))
    })
}

/// Replaces `$NAME`, `${NAME}` and `$(NAME)` with the value that `lookup` returns for the name. A
/// `$` without a name is kept. Fails if a variable is not set, or a closing bracket is missing.
fn replace_variables(
    text: &str,
    mut lookup: impl FnMut(&str) -> Option<String>,
) -> Result<String, String> {
    let is_name_character = |character: char| character.is_ascii_alphanumeric() || character == '_';
    let mut replaced = String::new();
    let mut rest = text;
    while let Some((before, after)) = rest.split_once('$') {
        replaced.push_str(before);
        let (name, after_variable) = match after.chars().next() {
            Some(open @ ('{' | '(')) => {
                let close = if open == '{' { '}' } else { ')' };
                after[1..].split_once(close).ok_or_else(|| format!("{text:?} has no {close:?}"))?
            }
            _ => {
                let name_end = after.find(|character| !is_name_character(character));
                after.split_at(name_end.unwrap_or(after.len()))
            }
        };
        if name.is_empty() {
            replaced.push('$');
        } else {
            let Some(value) = lookup(name) else {
                return Err(format!("the environment variable {name} is not set"));
            };
            replaced.push_str(&value);
        }
        rest = after_variable;
    }
    Ok(replaced + rest)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    /// Replaces the variables in a text, in an environment that has only `NODE=node-1`.
    fn replace_with_node_variable(text: &str) -> Result<String, String> {
        replace_variables(text, |name| (name == "NODE").then(|| "node-1".to_owned()))
    }

    #[test]
    fn environment_variables_in_config_values_are_expanded_and_an_unset_variable_is_an_error() {
        for (text, expected) in [
            ("$NODE", "node-1"),
            ("${NODE}", "node-1"),
            ("$(NODE)", "node-1"),
            ("rack-$NODE.local", "rack-node-1.local"),
            ("5 $", "5 $"),
            ("plain", "plain"),
        ] {
            assert_eq!(replace_with_node_variable(text).unwrap(), expected);
        }
        assert_eq!(
            replace_with_node_variable("$NODES").unwrap_err(),
            "the environment variable NODES is not set"
        );
        assert_eq!(replace_with_node_variable("${NODE").unwrap_err(), "\"${NODE\" has no '}'");
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..Default::default() })]

        #[test]
        fn expanding_variables_in_random_text_never_panics_and_keeps_text_without_a_dollar_sign(text in ".{0,40}") {
            let replaced = replace_with_node_variable(&text);
            if !text.contains('$') {
                prop_assert_eq!(replaced.unwrap(), text);
            }
        }
    }
}
