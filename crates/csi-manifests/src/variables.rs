//! Reads the environment variables of a container, and expands `$(NAME)` as the kubelet does.

use std::borrow::Cow;
use std::collections::BTreeMap;

use serde_json::Value;

use crate::command_line::HIDDEN;
use crate::objects::{entries, text};

/// The limit on the text that `$(NAME)` references insert into all containers together.
pub(crate) const MAX_INSERTED_BYTES: usize = 32 << 20;
/// The limit on one expanded value, because the values grow exponentially if each variable refers
/// several times to the previous variable. Linux accepts no longer argument or variable.
const MAX_EXPANDED_BYTES: usize = 128 << 10;

/// The environment variables of one container.
pub(crate) struct Variables<'a> {
    /// The expanded value of each variable in `env`, by name.
    pub(crate) values: BTreeMap<&'a str, Cow<'a, str>>,
    /// Whether the container has `envFrom`, which can define any variable.
    pub(crate) has_env_from: bool,
    /// The size of the text that the references so far stand for, also in values that are hidden.
    pub(crate) inserted_bytes: usize,
}

impl<'a> Variables<'a> {
    /// Reads the `env` of a container.
    ///
    /// A variable with `valueFrom` gets [`HIDDEN`], the placeholder for an unknown value. The
    /// exception is a reference to `metadata.namespace`, which gets `pod_namespace` if that is set.
    pub(crate) fn of_container(container: &'a Value, pod_namespace: Option<&'a str>) -> Self {
        let mut variables = Self {
            values: BTreeMap::new(),
            has_env_from: !entries(&container["envFrom"]).is_empty(),
            inserted_bytes: 0,
        };
        for variable in entries(&container["env"]) {
            let source = &variable["valueFrom"];
            let value = if source.is_null() {
                variables.expand_value(&variable["value"])
            } else if source["fieldRef"]["fieldPath"] == "metadata.namespace" {
                pod_namespace.unwrap_or(HIDDEN).into()
            } else {
                HIDDEN.into()
            };
            variables.values.insert(text(&variable["name"]), value);
        }
        variables
    }

    /// Converts the YAML value of an argument or variable to text, and expands each `$(NAME)`.
    ///
    /// The result is [`HIDDEN`] if references make it too long.
    pub(crate) fn expand_value(&mut self, value: &'a Value) -> Cow<'a, str> {
        match value {
            Value::String(text) if !text.contains('$') => text.into(),
            Value::String(text) => self.expand(text).map_or(HIDDEN.into(), Cow::Owned),
            Value::Null => "".into(),
            other => other.to_string().into(),
        }
    }

    /// Replaces each `$(NAME)` in a text with the value of that variable.
    ///
    /// A reference to an undefined variable stays unchanged, unless the container has `envFrom`,
    /// which may define the variable. The reference then becomes [`HIDDEN`].
    fn expand(&mut self, text: &str) -> Option<String> {
        let mut expanded = String::new();
        let (mut rest, without_references) = text.split_at(text.rfind(')').map_or(0, |at| at + 1));
        while let Some((before_dollar, after_dollar)) = rest.split_once('$') {
            expanded += before_dollar;
            let reference = after_dollar.strip_prefix('(').and_then(|inner| inner.split_once(')'));
            if let Some((name, after_reference)) = reference {
                match self.values.get(name) {
                    Some(value) => {
                        self.inserted_bytes = self.inserted_bytes.saturating_add(value.len());
                        if self.inserted_bytes > MAX_INSERTED_BYTES
                            || expanded.len() + value.len() > MAX_EXPANDED_BYTES
                        {
                            return None;
                        }
                        expanded += value;
                    }
                    None if self.has_env_from => expanded += HIDDEN,
                    None => expanded += &format!("$({name})"),
                }
                rest = after_reference;
            } else {
                // `$$` is an escaped dollar sign, so the second sign is skipped.
                expanded.push('$');
                rest = after_dollar.strip_prefix('$').unwrap_or(after_dollar);
            }
        }
        Some([&expanded, rest, &without_references.replace("$$", "$")].concat())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;
    use serde_json::json;

    use super::*;
    use crate::workload::Container;

    fn expand(argument: &str, env_from: &Value) -> String {
        let env = json!([{"name": "A", "value": "x"}]);
        let spec = json!({"args": [argument], "env": env, "envFrom": env_from});
        Container::new(&spec, None).arguments()[0].clone()
    }

    #[test]
    fn references_in_arguments_are_expanded_as_the_kubelet_does() {
        for (text, expected) in [
            ("$(A)/$(A)", "x/x"),
            ("$$(A)", "$(A)"),
            ("$(B)", "$(B)"),
            ("$A $(A", "$A $(A"),
            ("$(A)$($$$", "x$($$"),
        ] {
            assert_eq!(expand(text, &Value::Null), expected);
        }
        assert_eq!(expand("$(A)$(B)", &json!([{}])), format!("x{HIDDEN}"));
    }

    #[test]
    fn a_value_that_grows_too_long_is_hidden_and_the_other_values_stay_visible() {
        let mut env = vec![json!({"name": "A", "value": "x"}), json!({"name": "B", "value": "y"})];
        env.extend(vec![json!({"name": "A", "value": "$(A)$(A)"}); 18]);
        let spec = json!({"env": env, "args": ["$(A)", "--b=$(B)"]});
        assert_eq!(Container::new(&spec, None).arguments(), [HIDDEN, "--b=y"]);
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..Default::default() })]

        #[test]
        fn doubling_each_dollar_sign_prevents_the_expansion(text in "[$()Aé]{0,12}") {
            prop_assert_eq!(expand(&text.replace('$', "$$"), &json!([{}])), text);
        }
    }
}
