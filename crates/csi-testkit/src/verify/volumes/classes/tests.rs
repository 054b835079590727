use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use serde_json::json;

use super::*;

const SAVED: &str = r#"
kind: CSIDriver
metadata: {name: disk.acme.io}
spec: {podInfoOnMount: true}
---
kind: List
items:
  - kind: StorageClass
    metadata: {name: fast}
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

/// What else a chart or a cluster has.
const OTHERS: &str = r#"
kind: Deployment
metadata: {labels: {app: a, app: b}}
---
{kind: Secret, metadata: {name: webhook}, type: kubernetes.io/tls, data: {tls.key: /w==}}
---
{kind: StorageClass, provisioner: other.io, parameters: {replicas: 3}}
---
{kind: VolumeSnapshotClass, driver: other.io}
---
"#;

fn class(name: &str, parameters: &str) -> String {
    let parameters = parameters.replace('~', "csi.storage.k8s.io/");
    format!(
        "kind: StorageClass\nmetadata: {{name: {name}}}\nprovisioner: disk.acme.io\nparameters: {{{parameters}}}\n---\n"
    )
}

fn secret(name: &str, value: &str) -> String {
    format!("kind: Secret\nmetadata: {{name: {name}}}\nstringData: {{key: {value}}}\n---\n")
}

/// As with `--class` and `--secrets`. An empty text stands for a missing flag.
fn read(class: &str, secrets: &str) -> Result<Settings, String> {
    let mut classes = Classes::default();
    let mut read = || {
        if !class.is_empty() {
            classes.read_parameters(class)?;
        }
        if !secrets.is_empty() {
            classes.read(secrets)?;
        }
        classes.for_driver("disk.acme.io")
    };
    read().map_err(|error| error.to_string())
}

fn map<const N: usize>(entries: [(&str, &str); N]) -> Map {
    entries.map(|(key, value)| (key.to_owned(), value.to_owned())).into()
}

#[test]
fn a_class_gives_its_settings() {
    let with_crlf = format!("\u{feff}{}", SAVED.replace('\n', "\r\n"));
    for text in [SAVED.to_owned(), with_crlf, SAVED.repeat(2), format!("{OTHERS}{SAVED}")] {
        let settings = read(&text, "").unwrap();
        assert_eq!(settings.parameters, map([("thin", "true")]));
        assert_eq!((&*settings.fs_type, settings.has_pod_info), ("xfs", true));
        assert_eq!(settings.mount_options, ["noatime"]);
    }
}

#[test]
fn each_rpc_gets_its_secret() {
    let by_pvc =
        class("a", "~provisioner-secret-name: admin, ~node-stage-secret-name: '${pvc.name}'");
    let for_all = class("a", "~secret-name: admin");
    let in_prod = class("a", "~secret-name: admin, ~secret-namespace: prod");
    let sanity = "CreateVolumeSecret:\n  key: 007\nNodeStageVolumeSecret: {key: two}\nListSnapshotsSecret:\n";
    for (class, secrets, expected) in [
        (SAVED.to_owned(), "", ["one", "two", ""]),
        (String::new(), "key: one", ["one"; 3]),
        (String::new(), "# a comment\r\nexport key=a: b=c\r\n", ["a: b=c"; 3]),
        (String::new(), sanity, ["007", "two", ""]),
        (for_all.clone(), sanity, ["007", "two", ""]),
        (for_all.clone(), "key: one", ["one"; 3]),
        (for_all + OTHERS, &secret("renamed", "one"), ["one"; 3]),
        (class("a", "") + &secret("webhook", "k3y"), "", [""; 3]),
        (class("a", "csiNodeStageSecretName: user") + &secret("user", "two"), "", ["", "two", ""]),
        (
            by_pvc + OTHERS + &secret("admin", "one") + &secret("data", "two"),
            "",
            ["one", "two", ""],
        ),
        (
            in_prod
                + &secret("admin, namespace: dev", "no")
                + &secret("admin, namespace: prod", "one"),
            "",
            ["one"; 3],
        ),
    ] {
        let settings = read(&class, secrets).unwrap();
        let rpcs = ["CreateVolume", "NodeStageVolume", "NodePublishVolume"];
        let keys = rpcs.map(|rpc| settings.secrets(rpc).remove("key").unwrap_or_default());
        assert_eq!(keys, expected, "{class}\n{secrets}");
    }
}

#[test]
fn a_plain_file_after_class_has_parameters_as_they_are_written() {
    let text = "---\nkind: Managed\nmode: 0640\nversion: 1.10\nthin: yes\nempty:\ncsi.storage.k8s.io/pvc/name: a\n";
    let settings = read(text, "").unwrap();
    let expected = [
        ("kind", "Managed"),
        ("mode", "0640"),
        ("version", "1.10"),
        ("thin", "yes"),
        ("empty", ""),
        ("csi.storage.k8s.io/pvc/name", "a"),
    ];
    assert_eq!(settings.parameters, map(expected));
    assert!(settings.secrets("CreateVolume").is_empty());
}

#[test]
fn one_of_several_classes_can_be_chosen() {
    let mut classes = Classes::default();
    classes.read(&(class("a", "tier: a") + &class("b", "tier: b"))).unwrap();
    classes.choose("b");
    assert_eq!(classes.for_driver("disk.acme.io").unwrap().parameters, map([("tier", "b")]));
    classes.choose("c");
    let error = classes.for_driver("disk.acme.io").err().unwrap();
    assert_eq!(error.to_string(), r#"the files have no class "c" for the driver "disk.acme.io""#);
}

#[test]
fn the_user_is_told_which_secrets_are_not_sent() {
    let remarks = read(&(class("a", "") + &secret("webhook", "k3y")), "").unwrap().remarks;
    assert_eq!(remarks[1], "not sending these secrets, because no class refers to them: webhook");
}

#[test]
fn secrets_are_hidden_in_each_spelling_and_settings_are_not() {
    let mut classes = Classes::default();
    classes.read(r#"{password: "a&b/c", key: "first\nsecond\n", lun: "0", pin: "12"}"#).unwrap();
    let hidden =
        classes.hide_secrets(r"a&b/c a\u0026b/c a%26b%2Fc YSZiL2M= second first\nsecond 12");
    assert_eq!(hidden, ["***"; 7].join(" "));
    assert_eq!(classes.hide_secrets("pool 120 has 0 bytes"), "pool 120 has 0 bytes");
    classes.read("cloud.conf: |\n  region = west\n  password = \"hunter2\"\n").unwrap();
    classes.read_parameters("{token: misplaced, pool: tank}").unwrap();
    assert_eq!(classes.hide_secrets("hunter2 misplaced west tank"), "*** *** west tank");
}

#[test]
fn rejected() {
    let two_names = class("a", "~provisioner-secret-name: admin, ~node-stage-secret-name: user");
    let by_pvc = class("a", "~secret-name: '${pvc.name}'");
    for (class, secrets, expected) in [
        (SAVED.replace("disk.acme.io", "other"), "", r#"the StorageClass is for "other", but"#),
        (
            format!("{SAVED}{{kind: VolumeSnapshotClass, driver: disk}}"),
            "",
            r#"is for "disk", but"#,
        ),
        (SAVED.replace("{name: user}", "{name: other}"), "", r#"needs the Secret "user""#),
        (two_names.clone(), &secret("admin", "one"), r#"needs the Secret "user""#),
        (two_names, "key: one", r#"need the Secrets ["admin", "user"]"#),
        (
            by_pvc + &secret("a", "one") + &secret("b", "two"),
            "",
            "got a and b; give only the right one",
        ),
        (
            String::new(),
            &(secret("a", "one") + &secret("b", "two")),
            r#"different values for "key""#,
        ),
        (SAVED.replace(r#""true""#, "true"), "", r#"invalid value of "thin": expected text"#),
        (SAVED.replace("b25l", "one!"), "", r#"invalid data "key""#),
        (SAVED.replace("[noatime]", "noatime"), "", "invalid mountOptions"),
        (
            SAVED.replace("/fstype", "/fsType"),
            "",
            r#"unknown parameter "csi.storage.k8s.io/fsType""#,
        ),
        (class("a", "") + &class("b", ""), "", r#"got ["a", "b"]; select one with --class-name"#),
        ("pool: tank".into(), &class("a", ""), "a file of plain parameters, got both"),
        (SAVED.replace("mountOptions", "mountoptions"), "", r#"unknown field "mountoptions""#),
        (
            class("a", "~secret-name: a, ~secret-namespace: test")
                + &secret("a, namespace: prod", "one"),
            "",
            r#"needs the Secret "a""#,
        ),
        ("apiVersion: v1\nkind: Pod".into(), "", r#"or a Secret, got the kind "Pod""#),
        ("image: {tag: v1}".into(), "", r#"got a nested value for "image""#),
        (format!("{SAVED}pool: tank"), "", "got a document without `kind`"),
        (String::new(), "a: b\npassword: 'one", "invalid YAML in line 2"),
        (String::new(), "a: b\na: c", "each key once"),
        (String::new(), "a=b\npassword='one'", "line 2: the quotes may or may not"),
        (String::new(), "a=b\npassword: 'one'", "line 2: expected KEY=VALUE"),
        (String::new(), "a=b\na=c", "line 2: the key has a value already"),
        (String::new(), "CreateVolumeSecret: {}\nStageSecret: {}", r#"got "StageSecret""#),
    ] {
        let error = read(&class, secrets).err().unwrap_or_else(|| panic!("{class}\n{secrets}"));
        assert!(error.contains(expected) && !error.contains("'one"), "{error}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), cases: 128, ..Default::default() })]

    #[test]
    fn a_secret_arrives_as_it_was_saved_in_each_format(value in "[^\"'\\pC]\\PC{0,40}") {
        for text in [
            json!({"kind": "Secret", "data": {"key": BASE64_STANDARD.encode(&value)}}).to_string(),
            json!({"key": value}).to_string(),
            json!({"CreateVolumeSecret": {"key": value}}).to_string(),
            format!("key={value}\n"),
        ] {
            prop_assert_eq!(&read("", &text).unwrap().secrets("CreateVolume")["key"], &value);
        }
    }

    #[test]
    fn no_secret_stays_in_a_message(value in "[!-)+-~]{1,12}", before in "[ =:]", after in "[ ,]") {
        let mut classes = Classes::default();
        classes.read(&json!({"password": value}).to_string()).unwrap();
        let hidden = classes.hide_secrets(&format!("\u{e4}{before}{value}{after}\u{e4}"));
        prop_assert!(!hidden.contains(&format!("{before}{value}{after}")), "{hidden}");
    }
}
