//! Expands the environment variables in configuration values.
//!
//! A variable may come from a Secret. So messages quote a value as it is written in the file, such
//! as `${ARRAY}:3260`, and never what it expands to.

use std::{env, fmt};

use csi_identity::InvalidValue;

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
        let secret = replace_variables(text, read_env_variable).map_err(anyhow::Error::msg)?;
        Ok(Self { written: text.to_owned(), secret })
    }

    /// Expands `${NAME}` and `$(NAME)` in an address, URL or path. A plain `$NAME` is kept, because
    /// Redfish URLs contain parts such as `$metadata`.
    pub(super) fn bracketed(text: &str) -> anyhow::Result<Self> {
        let mut parts = text.split('$');
        let mut secret = parts.next().unwrap_or_default().to_owned();
        for part in parts {
            let with_dollar = format!("${part}");
            if part.starts_with(['(', '{']) {
                secret += &Self::new(&with_dollar)?.secret;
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

fn read_env_variable(name: &str) -> Option<String> {
    env::var(name).ok()
}

/// Replaces `$NAME`, `${NAME}` and `$(NAME)` with the value that `lookup` returns for the name. A
/// `$` without a name is kept. Fails if a variable is not set, or a closing bracket is missing.
fn replace_variables(
    text: &str,
    lookup: impl Fn(&str) -> Option<String>,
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
