//! Parses a kubeconfig as leniently as kubectl does.
//!
//! Each field can be missing or null, and the last value of a repeated key counts. kube's types
//! allow neither, so one outdated entry would break all contexts. Only the selected cluster and
//! user are converted to kube's types. A value of the wrong type is usually an error, as with
//! kubectl. But a quoted boolean, such as `"true"`, is accepted.

use std::collections::BTreeMap;

use serde::de::{DeserializeOwned, IgnoredAny};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::api::client::yaml;

/// The content of one or more kubeconfigs. Of several entries with one name, the first counts.
#[derive(Default, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) struct Kubeconfig {
    pub(super) current_context: Option<String>,
    pub(super) clusters: Entries<Cluster, IgnoredAny, IgnoredAny>,
    pub(super) users: Entries<IgnoredAny, User, IgnoredAny>,
    pub(super) contexts: Entries<IgnoredAny, IgnoredAny, Context>,
}

/// A list of clusters, users or contexts, without its null items.
#[derive(Deserialize)]
#[serde(from = "Option<Vec<Option<Entry<C, U, X>>>>")]
pub(super) struct Entries<C, U, X>(pub(super) Vec<Entry<C, U, X>>);

/// A cluster, user or context with its name. Each list ignores the keys of the other two lists.
#[derive(Deserialize)]
pub(super) struct Entry<C, U, X> {
    name: Text,
    pub(super) cluster: Option<C>,
    pub(super) user: Option<U>,
    pub(super) context: Option<X>,
}

#[derive(Deserialize)]
pub(super) struct Context {
    pub(super) cluster: Option<String>,
    pub(super) user: Option<String>,
    pub(super) namespace: Option<String>,
}

#[derive(Deserialize, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(super) struct Cluster {
    server: Option<String>,
    insecure_skip_tls_verify: Option<bool>,
    pub(super) certificate_authority: Option<String>,
    certificate_authority_data: Option<String>,
    proxy_url: Option<String>,
    disable_compression: Option<bool>,
    tls_server_name: Option<String>,
    extensions: Option<Vec<OrDefault<Extension>>>,
}

#[derive(Deserialize, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(super) struct User {
    pub(super) username: Option<String>,
    password: Option<String>,
    token: Option<String>,
    #[serde(rename = "tokenFile")]
    pub(super) token_file: Option<String>,
    pub(super) client_certificate: Option<String>,
    client_certificate_data: Option<String>,
    pub(super) client_key: Option<String>,
    client_key_data: Option<String>,
    #[serde(rename = "as")]
    pub(super) impersonate: Option<String>,
    as_uid: Option<String>,
    as_groups: Option<Vec<Text>>,
    as_user_extra: Option<BTreeMap<String, OrDefault<Vec<Text>>>>,
    auth_provider: Option<AuthProvider>,
    pub(super) exec: Option<LoginPlugin>,
    extensions: Option<Vec<OrDefault<Extension>>>,
}

#[derive(Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct LoginPlugin {
    api_version: Option<String>,
    pub(super) command: Option<String>,
    args: Option<Vec<Text>>,
    env: Option<Vec<TextMap>>,
    install_hint: Option<String>,
    pub(super) interactive_mode: Option<String>,
    provide_cluster_info: OrDefault<bool>,
}

#[derive(Deserialize, Serialize)]
struct AuthProvider {
    name: Text,
    config: TextMap,
}

#[derive(Default, Deserialize, Serialize)]
struct Extension {
    name: Text,
    extension: Option<Value>,
}

/// A value that is empty if it is missing or null.
#[derive(Default, Deserialize, Serialize)]
#[serde(from = "Option<T>")]
struct OrDefault<T: Default>(T);

type Text = OrDefault<String>;
type TextMap = OrDefault<BTreeMap<String, Text>>;

impl Kubeconfig {
    /// Parses the YAML documents of a file. The error quotes nothing, because the file has secrets.
    pub(super) fn parse(text: &str) -> Result<Vec<Self>, String> {
        yaml::parse_documents(text)
    }

    /// Adds a kubeconfig with a lower precedence.
    pub(super) fn append(&mut self, next: Self) {
        self.current_context = self.current_context.take().or(next.current_context);
        self.clusters.0.extend(next.clusters.0);
        self.users.0.extend(next.users.0);
        self.contexts.0.extend(next.contexts.0);
    }
}

impl<C, U, X> Entries<C, U, X> {
    pub(super) fn into_entry(self, name: &str) -> Option<Entry<C, U, X>> {
        self.0.into_iter().find(|entry| entry.name.0 == name)
    }
}

/// Converts a cluster or a user to kube's type. Fails for an unknown `interactiveMode`.
pub(super) fn to_kube_type<T: DeserializeOwned>(entry: impl Serialize) -> serde_json::Result<T> {
    serde_json::to_value(entry).and_then(serde_json::from_value)
}

impl<C, U, X> Default for Entries<C, U, X> {
    fn default() -> Self {
        Self(Vec::new())
    }
}

impl<C, U, X> From<Option<Vec<Option<Entry<C, U, X>>>>> for Entries<C, U, X> {
    fn from(entries: Option<Vec<Option<Entry<C, U, X>>>>) -> Self {
        Self(entries.into_iter().flatten().flatten().collect())
    }
}

impl<T: Default> From<Option<T>> for OrDefault<T> {
    fn from(value: Option<T>) -> Self {
        Self(value.unwrap_or_default())
    }
}

#[cfg(test)]
mod tests {
    use kube::config;
    use serde_json::json;

    use super::*;

    /// A kubeconfig with all fields. Some strings look like numbers or Booleans.
    const COMPLETE: &str = "
current-context: a
contexts: [{name: a, context: {cluster: a, user: a, namespace: a}}]
clusters:
- name: a
  cluster: {server: a, insecure-skip-tls-verify: true, certificate-authority: b, proxy-url: c,
    certificate-authority-data: d, disable-compression: true, tls-server-name: e,
    extensions: [{name: a, extension: {b: c}}]}
users:
- name: a
  user: {username: no, password: 1e999, token: 0123, tokenFile: a, client-certificate: b,
    client-certificate-data: c, client-key: d, client-key-data: e, as: f, as-uid: 1, as-groups: [g],
    as-user-extra: {a: [b]}, auth-provider: {name: a, config: {b: c}},
    extensions: [{name: a, extension: b}],
    exec: {apiVersion: a, command: b, args: [1.10], env: [{name: a, value: true}], installHint: c,
      interactiveMode: Never, provideClusterInfo: true}}
";

    fn selected_entries(text: &str) -> Value {
        let file = Kubeconfig::parse(text).unwrap().remove(0);
        let cluster = file.clusters.into_entry("a").and_then(|entry| entry.cluster);
        let user = file.users.into_entry("a").and_then(|entry| entry.user);
        let cluster: Option<config::Cluster> = to_kube_type(cluster).unwrap();
        let user: Option<config::AuthInfo> = to_kube_type(user).unwrap();
        json!([cluster, user])
    }

    /// Writes `value` as YAML, but omits or repeats some keys, and replaces some values with null.
    fn with_random_gaps(value: &Value, random: &mut fastrand::Rng) -> String {
        let mut parts = Vec::new();
        match value {
            Value::Array(items) => {
                parts.extend(items.iter().map(|item| with_random_gaps(item, random)));
                parts.extend(random.bool().then(|| "null".to_owned()));
                format!("[{}]", parts.join(", "))
            }
            Value::Object(fields) => {
                for (key, field) in fields {
                    let text = with_random_gaps(field, random);
                    match random.u8(..10) {
                        0 => {}
                        1 => parts.push(format!("{key}: null")),
                        2 => parts.push(format!("{key}: null, {key}: {text}")),
                        _ => parts.push(format!("{key}: {text}")),
                    }
                }
                format!("{{{}}}", parts.join(", "))
            }
            scalar => scalar.to_string(),
        }
    }

    #[test]
    fn a_complete_kubeconfig_has_the_same_values_as_with_the_parser_of_kube() {
        let strict = config::Kubeconfig::from_yaml(COMPLETE).unwrap();
        let expected = json!([strict.clusters[0].cluster, strict.auth_infos[0].auth_info]);
        assert_eq!(selected_entries(COMPLETE), expected);
    }

    #[test]
    fn a_wrongly_indented_key_in_another_entry_is_ignored() {
        let text = "contexts: [{name: b, context: null, cluster: b, user: b}]\n\
            users: [{name: a, user: {token: t}}]";
        assert_eq!(selected_entries(text)[1]["token"], "t");
    }

    #[test]
    fn many_entries_can_share_one_anchor() {
        let aliases = "- {name: a, user: *shared}\n".repeat(150);
        let text = format!("users:\n- {{name: b, user: &shared {{token: t}}}}\n{aliases}");
        assert_eq!(selected_entries(&text)[1]["token"], "t");
    }

    #[test]
    fn any_field_can_be_missing_null_or_repeated() {
        let complete = json!(config::Kubeconfig::from_yaml(COMPLETE).unwrap());
        for seed in 0..300 {
            let text = with_random_gaps(&complete, &mut fastrand::Rng::with_seed(seed));
            assert_eq!(Kubeconfig::parse(&text).err(), None, "{text}");
            let token = &selected_entries(&text)[1]["token"];
            assert!(token.is_null() || token == "0123", "{text}");
        }
    }
}
