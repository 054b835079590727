//! Tests how files with classes, parameters and secrets are read, and how secrets are hidden.

#[path = "../../../../tests/manifests/noise.rs"]
mod noise;

use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use serde_json::json;

use super::*;

/// The CSIDriver, StorageClass and Secrets of the driver `disk.acme.io`, as a user would save them.
const DRIVER_OBJECTS: &str = r#"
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

/// Kubernetes objects that do not belong to the driver, as a Helm chart or a cluster export may
/// contain them.
const UNRELATED_OBJECTS: &str = r#"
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

/// Returns the YAML of a StorageClass for the driver. `~` in `parameters` stands for
/// `csi.storage.k8s.io/`.
fn storage_class_yaml(name: &str, parameters: &str) -> String {
    let parameters = parameters.replace('~', "csi.storage.k8s.io/");
    format!(
        "kind: StorageClass\nmetadata: {{name: {name}}}\nprovisioner: disk.acme.io\nparameters: {{{parameters}}}\n---\n"
    )
}

/// Returns the YAML of a Secret that has this value under the key `key`.
fn secret_yaml(name: &str, value: &str) -> String {
    format!("kind: Secret\nmetadata: {{name: {name}}}\nstringData: {{key: {value}}}\n---\n")
}

/// Parses two texts as if they were the files for the flags `--class` and `--secrets`. Returns the
/// parameters and secrets for the driver's requests. An empty text means that the flag is not
/// given.
fn read_settings(class: &str, secrets: &str) -> Result<RequestSettings, String> {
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

fn string_map<const N: usize>(entries: [(&str, &str); N]) -> StringMap {
    entries.map(|(key, value)| (key.to_owned(), value.to_owned())).into()
}

#[test]
fn verify_command_reads_the_settings_for_its_test_volumes_from_a_storage_class() {
    let with_crlf = format!("\u{feff}{}", DRIVER_OBJECTS.replace('\n', "\r\n"));
    for text in [
        DRIVER_OBJECTS.to_owned(),
        with_crlf,
        DRIVER_OBJECTS.repeat(2),
        format!("{UNRELATED_OBJECTS}{DRIVER_OBJECTS}"),
    ] {
        let settings = read_settings(&text, "").unwrap();
        assert_eq!(settings.parameters, string_map([("thin", "true")]));
        assert_eq!((&*settings.fs_type, settings.has_pod_info), ("xfs", true));
        assert_eq!(settings.mount_options, ["noatime"]);
    }
}

#[test]
fn verify_command_picks_the_secret_for_each_rpc_from_the_storage_class_or_the_secrets_file() {
    let by_pvc = storage_class_yaml(
        "a",
        "~provisioner-secret-name: admin, ~node-stage-secret-name: '${pvc.name}'",
    );
    let for_all = storage_class_yaml("a", "~secret-name: admin");
    let in_prod = storage_class_yaml("a", "~secret-name: admin, ~secret-namespace: prod");
    let sanity = "CreateVolumeSecret:\n  key: 007\nNodeStageVolumeSecret: {key: two}\nListSnapshotsSecret:\n";
    for (class, secrets, expected) in [
        (DRIVER_OBJECTS.to_owned(), "", ["one", "two", ""]),
        (String::new(), "key: one", ["one"; 3]),
        (String::new(), "# a comment\r\nexport key=a: b=c\r\n", ["a: b=c"; 3]),
        (String::new(), sanity, ["007", "two", ""]),
        (for_all.clone(), sanity, ["007", "two", ""]),
        (for_all.clone(), "key: one", ["one"; 3]),
        (for_all + UNRELATED_OBJECTS, &secret_yaml("renamed", "one"), ["one"; 3]),
        (storage_class_yaml("a", "") + &secret_yaml("webhook", "k3y"), "", [""; 3]),
        (
            storage_class_yaml("a", "csiNodeStageSecretName: user") + &secret_yaml("user", "two"),
            "",
            ["", "two", ""],
        ),
        (
            by_pvc + UNRELATED_OBJECTS + &secret_yaml("admin", "one") + &secret_yaml("data", "two"),
            "",
            ["one", "two", ""],
        ),
        (
            in_prod
                + &secret_yaml("admin, namespace: dev", "no")
                + &secret_yaml("admin, namespace: prod", "one"),
            "",
            ["one"; 3],
        ),
    ] {
        let settings = read_settings(&class, secrets).unwrap();
        let rpcs = ["CreateVolume", "NodeStageVolume", "NodePublishVolume"];
        let keys = rpcs.map(|rpc| settings.secrets(rpc).remove("key").unwrap_or_default());
        assert_eq!(keys, expected, "{class}\n{secrets}");
    }
}

#[test]
fn volume_parameters_in_a_yaml_file_are_read_as_strings_even_if_they_look_like_numbers() {
    let text = "---\nkind: Managed\nmode: 0640\nversion: 1.10\nthin: yes\nempty:\ncsi.storage.k8s.io/pvc/name: a\n";
    let settings = read_settings(text, "").unwrap();
    let expected = [
        ("kind", "Managed"),
        ("mode", "0640"),
        ("version", "1.10"),
        ("thin", "yes"),
        ("empty", ""),
        ("csi.storage.k8s.io/pvc/name", "a"),
    ];
    assert_eq!(settings.parameters, string_map(expected));
    assert!(settings.secrets("CreateVolume").is_empty());
}

#[test]
fn choosing_a_storage_class_by_name_returns_its_parameters_or_an_error_if_the_class_is_missing() {
    let mut classes = Classes::default();
    classes
        .read(&(storage_class_yaml("a", "tier: a") + &storage_class_yaml("b", "tier: b")))
        .unwrap();
    classes.choose("b");
    assert_eq!(classes.for_driver("disk.acme.io").unwrap().parameters, string_map([("tier", "b")]));
    classes.choose("c");
    let error = classes.for_driver("disk.acme.io").err().unwrap();
    assert_eq!(error.to_string(), r#"the files have no class "c" for the driver "disk.acme.io""#);
}

#[test]
fn verify_command_tells_the_user_that_a_secret_is_ignored_if_no_storage_class_refers_to_the_secret()
{
    let remarks =
        read_settings(&(storage_class_yaml("a", "") + &secret_yaml("webhook", "k3y")), "")
            .unwrap()
            .remarks;
    assert_eq!(remarks[1], "not sending these secrets, because no class refers to them: webhook");
}

#[test]
fn redaction_hides_passwords_even_if_encoded_but_keeps_harmless_values_such_as_a_region() {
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
fn only_distinctive_passwords_prove_a_leak_and_they_are_also_found_inside_a_file() {
    let mut classes = Classes::default();
    let secrets = json!({
        "config.json": r#"{"user":"csi-user-1","password":"in-json-1","keyFile":"/etc/key-1.pem"}"#,
        "cloud.conf": "password = \"in-file-2\" # since May\ntoken=in-file-3;region=eu-west-1",
        "AWS_SECRET_ACCESS_KEY": "aws-secret-4",
        "accessKey": "AKIA-public-5",
        "tokenURL": "https://login.acme.io/v1",
        "mapping": "zone-map-6",
        "username": "shared-name-7",
        "password": "shared-name-7",
        "adminKey": "admin",
    });
    classes.read(&secrets.to_string()).unwrap();
    let log = "csi-user-1 in-json-1 /etc/key-1.pem in-file-2 in-file-3 eu-west-1 aws-secret-4 \
               AKIA-public-5 https://login.acme.io/v1 zone-map-6 shared-name-7 admin";
    let telltales = classes.telltale_secrets(&StringMap::new());
    let is_telltale = |word: &&str| telltales.iter().any(|(_, secret)| secret == word);
    let found: Vec<_> = log.split(' ').filter(is_telltale).collect();
    assert_eq!(found, ["in-json-1", "in-file-2", "in-file-3", "aws-secret-4"]);
    assert_eq!(classes.hide_secrets(&found.join(" ")), "*** *** *** ***");
}

/// Returns whether a log with `value` proves that the driver has exposed one of these secrets.
fn proves_leak(secrets: &Value, value: &str) -> bool {
    let mut classes = Classes::default();
    classes.read(&secrets.to_string()).unwrap();
    classes.telltale_secrets(&StringMap::new()).iter().any(|(_, secret)| secret == value)
}

#[test]
fn a_secrets_own_key_that_ends_in_key_or_secret_proves_a_leak() {
    for key in ["luksKey", "akSecret", "msisecret", "chapInitiatorSecret", "encryption_key", "key"]
    {
        assert!(proves_leak(&json!({key: "tr0ub4dor-3"}), "tr0ub4dor-3"), "{key}");
    }
    let also_in_file = json!({"userKey": "tr0ub4dor-3", "keyring": "[admin]\nkey = tr0ub4dor-3"});
    assert!(proves_leak(&also_in_file, "tr0ub4dor-3"));
}

#[test]
fn a_setting_in_a_file_a_path_the_id_of_a_key_and_a_parameter_prove_no_leak() {
    for (secrets, value) in [
        (json!({"config.yaml": "labelKey: topology.acme.io/zone"}), "topology.acme.io/zone"),
        (json!({"config.yaml": "tlsSecret: array-tls-2027"}), "array-tls-2027"),
        (json!({"clientKey": "/etc/array/client.key"}), "/etc/array/client.key"),
        (json!({"accessKey": "AKIA-public-5"}), "AKIA-public-5"),
        (json!({"AWS_ACCESS_KEY_ID": "AKIA-public-5"}), "AKIA-public-5"),
        (json!({"sshPublicKey": "ssh-ed25519-1"}), "ssh-ed25519-1"),
        (json!({"cacheBypass": "large-files-2"}), "large-files-2"),
    ] {
        assert!(!proves_leak(&secrets, value), "{secrets}");
    }
    let mut classes = Classes::default();
    classes.read_snapshot_parameters("tagKey: backup-2027").unwrap();
    assert_eq!(classes.telltale_secrets(&StringMap::new()), []);
}

#[test]
fn reading_an_invalid_storage_class_file_or_secrets_file_fails_with_an_error_that_names_the_mistake()
 {
    let two_names =
        storage_class_yaml("a", "~provisioner-secret-name: admin, ~node-stage-secret-name: user");
    let by_pvc = storage_class_yaml("a", "~secret-name: '${pvc.name}'");
    for (class, secrets, expected) in [
        (
            DRIVER_OBJECTS.replace("disk.acme.io", "other"),
            "",
            r#"the StorageClass is for "other", but"#,
        ),
        (
            format!("{DRIVER_OBJECTS}{{kind: VolumeSnapshotClass, driver: disk}}"),
            "",
            r#"is for "disk", but"#,
        ),
        (DRIVER_OBJECTS.replace("{name: user}", "{name: other}"), "", r#"needs the Secret "user""#),
        (two_names.clone(), &secret_yaml("admin", "one"), r#"needs the Secret "user""#),
        (two_names, "key: one", r#"need the Secrets ["admin", "user"]"#),
        (
            by_pvc + &secret_yaml("a", "one") + &secret_yaml("b", "two"),
            "",
            "got a and b; give only the right one",
        ),
        (
            String::new(),
            &(secret_yaml("a", "one") + &secret_yaml("b", "two")),
            r#"different values for "key""#,
        ),
        (
            DRIVER_OBJECTS.replace(r#""true""#, "true"),
            "",
            r#"invalid value of "thin": expected text"#,
        ),
        (DRIVER_OBJECTS.replace("b25l", "one!"), "", r#"invalid data "key""#),
        (DRIVER_OBJECTS.replace("[noatime]", "noatime"), "", "invalid mountOptions"),
        (
            DRIVER_OBJECTS.replace("/fstype", "/fsType"),
            "",
            r#"unknown parameter "csi.storage.k8s.io/fsType""#,
        ),
        (
            storage_class_yaml("a", "") + &storage_class_yaml("b", ""),
            "",
            r#"got ["a", "b"]; select one with --class-name"#,
        ),
        ("pool: tank".into(), &storage_class_yaml("a", ""), "a file of plain parameters, got both"),
        (
            DRIVER_OBJECTS.replace("mountOptions", "mountoptions"),
            "",
            r#"unknown field "mountoptions""#,
        ),
        (
            storage_class_yaml("a", "~secret-name: a, ~secret-namespace: test")
                + &secret_yaml("a, namespace: prod", "one"),
            "",
            r#"needs the Secret "a""#,
        ),
        ("apiVersion: v1\nkind: Pod".into(), "", r#"or a Secret, got the kind "Pod""#),
        ("image: {tag: v1}".into(), "", r#"got a nested value for "image""#),
        (format!("{DRIVER_OBJECTS}pool: tank"), "", "got a document without `kind`"),
        (String::new(), "a: b\npassword: 'one", "invalid YAML in line 2"),
        (String::new(), "a: b\na: c", "each key once"),
        (String::new(), "a=b\npassword='one'", "line 2: the quotes may or may not"),
        (String::new(), "a=b\npassword: 'one'", "line 2: expected KEY=VALUE"),
        (String::new(), "a=b\na=c", "line 2: the key has a value already"),
        (String::new(), "CreateVolumeSecret: {}\nStageSecret: {}", r#"got "StageSecret""#),
    ] {
        let error =
            read_settings(&class, secrets).err().unwrap_or_else(|| panic!("{class}\n{secrets}"));
        assert!(error.contains(expected) && !error.contains("'one"), "{error}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), cases: 128, ..Default::default() })]

    #[test]
    fn a_random_secret_value_is_read_unchanged_from_each_supported_secrets_file_format(value in "[^\"'\\pC]\\PC{0,40}") {
        for text in [
            json!({"kind": "Secret", "data": {"key": BASE64_STANDARD.encode(&value)}}).to_string(),
            json!({"key": value}).to_string(),
            json!({"CreateVolumeSecret": {"key": value}}).to_string(),
            format!("key={value}\n"),
        ] {
            prop_assert_eq!(&read_settings("", &text).unwrap().secrets("CreateVolume")["key"], &value);
        }
    }

    #[test]
    fn a_random_password_from_the_secrets_file_is_redacted_from_a_message(value in "[!-)+-~]{1,12}", before in "[ =:]", after in "[ ,]") {
        let mut classes = Classes::default();
        classes.read(&json!({"password": value}).to_string()).unwrap();
        let hidden = classes.hide_secrets(&format!("\u{e4}{before}{value}{after}\u{e4}"));
        prop_assert!(!hidden.contains(&format!("{before}{value}{after}")), "{hidden}");
    }
}

#[test]
fn noise_in_files_of_classes_parameters_and_secrets_does_not_change_the_settings() {
    use noise::{with_line_noise, with_yaml_noise};

    let meaning = |class: &str, secrets: &str| {
        let mut classes = Classes::default();
        classes.read_parameters(class).unwrap();
        classes.read(secrets).unwrap();
        (classes.objects, classes.parameters, classes.secrets, classes.secrets_by_rpc)
    };
    let parameters = "mode: 0640\ncommit: 1234e567\npool:\n  fast";
    let sanity_secrets = "CreateVolumeSecret:\n  key: 1.10\nNodeStageVolumeSecret:\n  key: two";
    let assignments = "user=admin\nkey=a: b";
    for seed in 0..30 {
        let random = &mut fastrand::Rng::with_seed(seed);
        for (class, secrets) in [(DRIVER_OBJECTS, sanity_secrets), (parameters, parameters)] {
            let noisy = meaning(&with_yaml_noise(class, random), &with_yaml_noise(secrets, random));
            assert!(noisy == meaning(class, secrets), "seed {seed}: {class}");
        }
        let text = with_line_noise(assignments, random);
        assert!(meaning(&text, &text) == meaning(assignments, assignments), "seed {seed}");
    }
}
