//! Reads the environment variables of a container, and expands `$(NAME)` as the kubelet does.

use std::borrow::Cow;
use std::collections::BTreeMap;

use serde_json::Value;

use crate::command_line::HIDDEN;
use crate::objects::{entries, text};

/// References can insert this many times the text of a container's command line and variables, plus
/// [`EXTRA_BYTES`]. Without a limit, the values grow exponentially if each variable refers several
/// times to the previous variable.
const MAX_GROWTH: usize = 2;
const EXTRA_BYTES: usize = 256;

/// The environment variables of one container.
pub(crate) struct Variables<'a> {
    /// The expanded value of each variable in `env`, by name.
    pub(crate) values: BTreeMap<&'a str, Cow<'a, str>>,
    /// Whether the container has `envFrom`, which can define any variable.
    pub(crate) has_env_from: bool,
    /// How many bytes further references can insert.
    free_bytes: usize,
}

impl<'a> Variables<'a> {
    /// Reads the `env` of a container.
    ///
    /// A variable with `valueFrom` gets [`HIDDEN`], the placeholder for an unknown value. The
    /// exception is a reference to `metadata.namespace`, which gets `pod_namespace` if that is set.
    pub(crate) fn of_container(container: &'a Value, pod_namespace: Option<&'a str>) -> Self {
        let env = entries(&container["env"]);
        let words = entries(&container["command"]).iter().chain(entries(&container["args"]));
        let written = words.chain(env.iter().map(|variable| &variable["value"]));
        let written_bytes: usize = written.map(|value| text(value).len()).sum();
        let mut variables = Self {
            values: BTreeMap::new(),
            has_env_from: !entries(&container["envFrom"]).is_empty(),
            free_bytes: MAX_GROWTH * written_bytes + EXTRA_BYTES,
        };
        for variable in env {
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
    /// The result is [`HIDDEN`] if the container's references insert too much text.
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
                        self.free_bytes = self.free_bytes.checked_sub(value.len())?;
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
    fn paths_that_build_on_each_other_stay_visible() {
        let kubelet = "/var/snap/microk8s/common/var/lib/kubelet";
        let spec = json!({
            "args": ["--a=$(SOCKET)", "--b=$(SOCKET)", "--c=$(PLUGIN)/data", "--d=$(ROOT)/pods"],
            "env": [
                {"name": "ROOT", "value": kubelet},
                {"name": "PLUGIN", "value": "$(ROOT)/plugins/disk.acme.io"},
                {"name": "SOCKET", "value": "unix://$(PLUGIN)/csi.sock"},
            ],
        });
        let arguments = Container::new(&spec, None).arguments().join(" ");
        assert_eq!(arguments.matches(kubelet).count(), 4, "{arguments}");
    }

    #[test]
    fn many_references_to_a_long_value_become_hidden_and_take_no_memory() {
        let mut env = vec![json!({"name": "A", "value": "x"})];
        env.extend(vec![json!({"name": "A", "value": "$(A)$(A)"}); 10]);
        let spec = json!({"env": env, "args": vec!["--a=$(A)"; 1000]});
        let container = Container::new(&spec, None);
        assert_eq!(container.arguments()[999], HIDDEN);
        assert!(container.arguments().concat().len() < 3 * spec.to_string().len());
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..Default::default() })]

        #[test]
        fn doubling_each_dollar_sign_prevents_the_expansion(text in "[$()Aé]{0,12}") {
            prop_assert_eq!(expand(&text.replace('$', "$$"), &json!([{}])), text);
        }
    }
}
