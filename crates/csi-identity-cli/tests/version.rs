//! The files that repeat a version of `Cargo.toml` agree with it.
//! `scripts/release/run set-version` changes them all.

use std::fs;
use std::path::{Path, PathBuf};

const VERSION: &str = env!("CARGO_PKG_VERSION");

#[test]
fn crates_depend_on_this_version_of_each_other() {
    let manifest = read("Cargo.toml");
    let lines: Vec<_> = manifest.lines().filter(|it| it.contains("path = \"crates/")).collect();
    assert!(!lines.is_empty());
    for line in lines {
        assert!(line.contains(&format!("version = \"{VERSION}\"")), "expected {VERSION} in {line}");
    }
}

#[test]
fn the_chart_has_this_version() {
    let chart = read("deploy/charts/csi-driver-loop/Chart.yaml");
    for key in ["version", "appVersion"] {
        let value = chart.lines().find_map(|line| line.strip_prefix(&format!("{key}: ")));
        assert_eq!(value, Some(VERSION), "{key} in Chart.yaml");
    }
}

#[test]
fn manifests_and_docs_name_images_of_this_version() {
    let mut files = vec![root().join("README.md"), root().join("README.zh-CN.md")];
    for folder in ["crates", "deploy", "docs"] {
        find_docs_and_manifests(&root().join(folder), &mut files);
    }
    // This page describes past releases.
    let history = ["docs/upgrade.md", "docs/upgrade-reference.md"];
    files.retain(|file| !history.iter().any(|page| file.ends_with(page)));
    let mut wrong = Vec::new();
    for file in files {
        // Some charts take an image as `{repository: NAME, tag: VERSION}`.
        let text = fs::read_to_string(&file).unwrap().replace(", tag: ", ":");
        for word in text.split(|it: char| !it.is_ascii_alphanumeric() && !"-.:$".contains(it)) {
            // The tags of Kubernetes' sidecars start with a "v".
            if let Some((name, tag)) = word.trim_end_matches(['.', ':']).split_once(':')
                && (name.starts_with("csi-") || name.starts_with('$') || name == "livenessprobe")
                && tag.starts_with(|it: char| it.is_ascii_digit())
                && tag.contains('.')
                && tag != VERSION
            {
                wrong.push(format!("{word} in {}", file.display()));
            }
        }
    }
    assert!(wrong.is_empty(), "expected {VERSION}, got {wrong:#?}");
}

#[test]
fn images_are_built_with_the_rust_that_is_tested() {
    let expected = concat!("FROM rust:", env!("CARGO_PKG_RUST_VERSION"), "-");
    assert!(read("deploy/Dockerfile").contains(expected), "expected {expected} in the Dockerfile");
}

fn find_docs_and_manifests(folder: &Path, found: &mut Vec<PathBuf>) {
    for entry in fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            find_docs_and_manifests(&path, found);
        } else if path.extension().is_some_and(|it| it == "md" || it == "yaml") {
            found.push(path);
        }
    }
}

fn read(file: &str) -> String {
    fs::read_to_string(root().join(file)).unwrap()
}

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").canonicalize().unwrap()
}
