//! Tests that each file that repeats a version from `Cargo.toml` has the current version.
//!
//! `scripts/release/run set-version` changes all these files.

use std::fs;
use std::path::{Path, PathBuf};

const VERSION: &str = env!("CARGO_PKG_VERSION");

#[test]
fn dependencies_between_workspace_crates_require_exactly_the_workspace_version() {
    let manifest = read_repository_file("Cargo.toml");
    let lines: Vec<_> = manifest.lines().filter(|line| line.contains("path = \"crates/")).collect();
    assert!(!lines.is_empty());
    for line in lines {
        let expected = format!("version = \"={VERSION}\"");
        assert!(line.contains(&expected), "expected {expected} in {line}");
    }
}

#[test]
fn the_helm_chart_has_the_workspace_version() {
    let chart = read_repository_file("deploy/charts/csi-driver-loop/Chart.yaml");
    for key in ["version", "appVersion"] {
        let value = chart.lines().find_map(|line| line.strip_prefix(&format!("{key}: ")));
        assert_eq!(value, Some(VERSION), "{key} in Chart.yaml");
    }
}

#[test]
fn image_tags_in_manifests_and_docs_equal_the_workspace_version() {
    let mut files =
        vec![repository_root().join("README.md"), repository_root().join("README.zh-CN.md")];
    for directory in ["crates", "deploy", "docs"] {
        find_docs_and_manifests(&repository_root().join(directory), &mut files);
    }
    let mut outdated_tags = Vec::new();
    for file in files {
        // Some charts take an image as `{repository: NAME, tag: VERSION}`.
        let text = fs::read_to_string(&file).unwrap().replace(", tag: ", ":");
        let is_separator =
            |character: char| !character.is_ascii_alphanumeric() && !"-.:$".contains(character);
        for word in text.split(is_separator) {
            // The tags of Kubernetes' sidecars start with a "v".
            if let Some((name, tag)) = word.trim_end_matches(['.', ':']).split_once(':')
                && (name.starts_with("csi-") || name.starts_with('$') || name == "livenessprobe")
                && tag.starts_with(|character: char| character.is_ascii_digit())
                && tag.contains('.')
                && tag != VERSION
            {
                outdated_tags.push(format!("{word} in {}", file.display()));
            }
        }
    }
    assert!(outdated_tags.is_empty(), "expected {VERSION}, got {outdated_tags:#?}");
}

#[test]
fn the_dockerfile_uses_the_rust_version_of_cargo_toml() {
    let expected = concat!("FROM rust:", env!("CARGO_PKG_RUST_VERSION"), "-");
    assert!(
        read_repository_file("deploy/Dockerfile").contains(expected),
        "expected {expected} in the Dockerfile"
    );
}

/// Adds all Markdown and YAML files in a directory and its subdirectories to `found`.
fn find_docs_and_manifests(directory: &Path, found: &mut Vec<PathBuf>) {
    for entry in fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            find_docs_and_manifests(&path, found);
        } else if path.extension().is_some_and(|extension| extension == "md" || extension == "yaml")
        {
            found.push(path);
        }
    }
}

fn read_repository_file(file: &str) -> String {
    fs::read_to_string(repository_root().join(file)).unwrap()
}

fn repository_root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").canonicalize().unwrap()
}
