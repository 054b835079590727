//! The user's StorageClass, VolumeSnapshotClass and Secrets, read as the sidecars read them.

use std::collections::{BTreeMap, HashMap};
use std::{fmt, io};

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use serde_json::Value;

use crate::verify::objects::{self, invalid};

const RESERVED: &str = "csi.storage.k8s.io/";

type Map = HashMap<String, String>;

/// What volumes and snapshots are like. By default they have no parameters and no secrets.
#[derive(Clone, Default)]
pub struct Classes {
    storage: Option<Class>,
    snapshots: Option<Class>,
    /// By their names.
    secrets: BTreeMap<String, Map>,
}

#[derive(Clone)]
struct Class {
    kind: String,
    driver: String,
    parameters: Map,
    mount_options: Vec<String>,
}

impl Classes {
    /// Reads a StorageClass, a VolumeSnapshotClass and Secrets from YAML or JSON, as people and kubectl
    /// save them. Call it for each file. Other objects are skipped, but one of these has to be there.
    ///
    /// A plain map of keys and values is a secret too.
    pub fn read(&mut self, text: &str) -> io::Result<()> {
        let objects = objects::read(text)?;
        let mut is_used = false;
        for object in objects.iter().filter(|it| it.is_object()) {
            match object["kind"].as_str() {
                Some("StorageClass") => set(&mut self.storage, object, "provisioner")?,
                Some("VolumeSnapshotClass") => set(&mut self.snapshots, object, "driver")?,
                Some("Secret") => {
                    let name = object["metadata"]["name"].as_str().unwrap_or_default();
                    self.secrets.insert(name.to_owned(), secret(object)?);
                }
                Some(_) => continue,
                None => self.secrets.entry(String::new()).or_default().extend(strings(object)?),
            }
            is_used = true;
        }
        let expected = "expected a StorageClass, a VolumeSnapshotClass or a Secret";
        if is_used { Ok(()) } else { Err(invalid(expected.to_owned())) }
    }

    /// Replaces each secret in a text by `***`, also in its usual encodings.
    pub fn hide_secrets(&self, text: &str) -> String {
        let values = self.secrets.values().flat_map(Map::values);
        let parts = values.flat_map(|value| value.lines().chain([&**value]));
        let mut all: Vec<_> =
            parts.map(str::trim).filter(|it| !it.is_empty()).flat_map(spellings).collect();
        // One may be a part of another.
        all.sort_by_key(|secret| std::cmp::Reverse(secret.len()));
        all.iter().fold(text.to_owned(), |text, secret| text.replace(secret, "***"))
    }

    /// Refuses classes of another driver, and those whose secrets are missing.
    pub(super) fn check(&self, driver: &str) -> io::Result<()> {
        for class in self.storage.iter().chain(&self.snapshots) {
            let Class { kind, driver: wanted, .. } = class;
            if wanted != driver {
                return Err(invalid(format!(
                    "the {kind} is for {wanted:?}, but the plugin is {driver:?}"
                )));
            }
            if let Some(name) = class.secret_names().find(|name| self.secret(name).is_none()) {
                return Err(invalid(format!(
                    "the {kind} needs the Secret {name:?}; add it with --secrets"
                )));
            }
        }
        Ok(())
    }

    pub(super) fn parameters(&self) -> Map {
        self.storage.as_ref().map(Class::for_driver).unwrap_or_default()
    }

    pub(super) fn snapshot_parameters(&self) -> Map {
        self.snapshots.as_ref().map(Class::for_driver).unwrap_or_default()
    }

    pub(super) fn fs_type(&self) -> String {
        let mut all = self.storage.iter().flat_map(|class| &class.parameters);
        let is_it =
            |key: &str| key.strip_prefix(RESERVED).unwrap_or(key).eq_ignore_ascii_case("fstype");
        all.find(|(key, _)| is_it(key)).map(|(_, name)| name.clone()).unwrap_or_default()
    }

    pub(super) fn mount_options(&self) -> Vec<String> {
        self.storage.iter().flat_map(|class| class.mount_options.clone()).collect()
    }

    /// For a kind of call as the classes name it, such as `node-stage`. If they name no secret at all,
    /// each call gets all.
    pub(super) fn secrets(&self, call: &str) -> Map {
        let classes = || self.storage.iter().chain(&self.snapshots);
        if classes().flat_map(Class::secret_names).next().is_none() {
            return self.secrets.values().flatten().map(|(k, v)| (k.clone(), v.clone())).collect();
        }
        let named = |key: String| classes().find_map(|class| class.parameters.get(&key));
        let for_all =
            || named(format!("{RESERVED}secret-name")).filter(|_| !call.starts_with("snap"));
        let name = named(format!("{RESERVED}{call}-secret-name")).or_else(for_all);
        name.and_then(|name| self.secret(name)).cloned().unwrap_or_default()
    }

    /// A class may have a template for the name, so a single secret fits each.
    fn secret(&self, name: &str) -> Option<&Map> {
        self.secrets.get(name).or(self.secrets.values().next().filter(|_| self.secrets.len() == 1))
    }
}

impl fmt::Debug for Classes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Classes").finish_non_exhaustive()
    }
}

impl Class {
    fn for_driver(&self) -> Map {
        let mut parameters = self.parameters.clone();
        parameters.retain(|key, _| !key.starts_with(RESERVED));
        parameters
    }

    fn secret_names(&self) -> impl Iterator<Item = &String> {
        let is_name = |key: &str| key.starts_with(RESERVED) && key.ends_with("secret-name");
        self.parameters.iter().filter(move |(key, _)| is_name(key)).map(|(_, name)| name)
    }
}

fn spellings(secret: &str) -> [String; 6] {
    let json = Value::from(secret).to_string();
    let json = json[1..json.len() - 1].to_owned();
    let of_go = json.replace('&', "\\u0026").replace('<', "\\u003c").replace('>', "\\u003e");
    let in_url =
        secret.bytes().map(|byte| match byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) {
            true => char::from(byte).to_string(),
            false => format!("%{byte:02X}"),
        });
    let debug = secret.escape_debug().to_string();
    [secret.to_owned(), debug, json, of_go, in_url.collect(), BASE64_STANDARD.encode(secret)]
}

fn set(class: &mut Option<Class>, object: &Value, driver_field: &str) -> io::Result<()> {
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let kind = text(&object["kind"]);
    if class.is_some() {
        return Err(invalid(format!(
            "expected one {kind}, got several; check each in a separate run"
        )));
    }
    let (driver, parameters) = (text(&object[driver_field]), strings(&object["parameters"])?);
    let mount_options = object["mountOptions"].as_array().into_iter().flatten().map(text).collect();
    *class = Some(Class { kind, driver, parameters, mount_options });
    Ok(())
}

fn secret(object: &Value) -> io::Result<Map> {
    let mut values = strings(&object["data"])?;
    for (key, value) in &mut values {
        let bytes = BASE64_STANDARD.decode(value.split_whitespace().collect::<String>()).ok();
        let text = bytes.and_then(|bytes| String::from_utf8(bytes).ok());
        *value =
            text.ok_or_else(|| invalid(format!("invalid data {key:?}: expected text in base64")))?;
    }
    values.extend(strings(&object["stringData"])?);
    Ok(values)
}

/// The API server refuses numbers and booleans here too.
fn strings(map: &Value) -> io::Result<Map> {
    let entries = map.as_object().into_iter().flatten().map(|(key, value)| match value {
        Value::String(text) => Ok((key.clone(), text.clone())),
        Value::Null => Ok((key.clone(), String::new())),
        _ => Err(invalid(format!("invalid value of {key:?}: expected text; put it in quotes"))),
    });
    entries.collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;
    use serde_json::json;

    use super::*;

    const SAVED: &str = r#"
kind: CSIDriver
---
kind: List
items:
  - kind: StorageClass
    provisioner: disk.acme.io
    mountOptions: [noatime]
    parameters:
      thin: "true"
      csi.storage.k8s.io/fstype: xfs
      csi.storage.k8s.io/provisioner-secret-name: admin
      csi.storage.k8s.io/node-stage-secret-name: user
---
{"kind": "Secret", "metadata": {"name": "admin"}, "data": {"key": "b25l"}}
---
kind: Secret
metadata: {name: user}
stringData: {key: two}
---
"#;

    fn read(text: &str) -> Result<Classes, String> {
        let mut classes = Classes::default();
        let read = classes.read(text).and_then(|()| classes.check("disk.acme.io"));
        read.map(|()| classes).map_err(|error| error.to_string())
    }

    #[test]
    fn each_call_gets_what_the_class_names_for_it() {
        for text in [SAVED.to_owned(), format!("\u{feff}{}", SAVED.replace('\n', "\r\n"))] {
            let classes = read(&text).unwrap();
            assert_eq!(classes.parameters(), [("thin".to_owned(), "true".to_owned())].into());
            assert_eq!(
                (classes.fs_type(), classes.mount_options()),
                ("xfs".into(), vec!["noatime".into()])
            );
            let keys = ["provisioner", "node-stage", "node-publish"]
                .map(|it| classes.secrets(it).remove("key"));
            assert_eq!(keys, [Some("one".into()), Some("two".into()), None]);
        }
        assert_eq!(read("password: one").unwrap().secrets("node-publish")["password"], "one");
    }

    #[test]
    fn secrets_are_hidden_in_each_spelling() {
        let classes = read(r#"{password: "a&b/c", key: "first\nsecond\n"}"#).unwrap();
        let hidden =
            classes.hide_secrets(r"a&b/c a\u0026b/c a%26b%2Fc YSZiL2M= second first\nsecond");
        assert_eq!(hidden, ["***"; 6].join(" "));
    }

    #[test]
    fn rejected() {
        for (text, expected) in [
            (SAVED.replace("disk.acme.io", "other"), r#"the StorageClass is for "other", but"#),
            (SAVED.replace("{name: user}", "{name: other}"), r#"needs the Secret "user""#),
            (SAVED.replace(r#""true""#, "true"), r#"invalid value of "thin": expected text"#),
            (SAVED.replace("b25l", "one!"), r#"invalid data "key""#),
            (SAVED.repeat(2), "expected one StorageClass"),
            ("kind: Pod".into(), "expected a StorageClass"),
            ("a: b\npassword: 'one".into(), "invalid YAML in line 2"),
        ] {
            let error = read(&text).unwrap_err();
            assert!(error.contains(expected) && !error.contains("'one"), "{error}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), cases: 64, ..Default::default() })]

        #[test]
        fn a_secret_arrives_as_it_was_saved(value in "\\PC{0,40}\n?") {
            let secret = json!({"kind": "Secret", "data": {"key": BASE64_STANDARD.encode(&value)}});
            prop_assert_eq!(&read(&secret.to_string()).unwrap().secrets("provisioner")["key"], &value);
        }
    }
}
