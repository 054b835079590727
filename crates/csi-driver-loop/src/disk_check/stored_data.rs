//! Tests that the driver reads every field of the JSON files in the archives of `tests/stored`.

use std::fs;
use std::path::Path;
use std::process::Command;

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

use super::generation::Generation;
use super::records::DiskRecord;
use crate::images::metadata::ImageMetadata;

#[test]
fn every_stored_field_survives_reading_and_writing() {
    let mut fields = Vec::new();
    for commit in ["eb26483", "d5bd879", "e495c4f", "cf7eca2"] {
        let dir = tempfile::tempdir().unwrap();
        let archive = format!("{}/tests/stored/node-{commit}.tar.gz", env!("CARGO_MANIFEST_DIR"));
        let tar = Command::new("tar").args(["-xvzf", &archive]).current_dir(&dir).output().unwrap();
        assert!(tar.status.success(), "{tar:?}");
        for name in String::from_utf8(tar.stdout).unwrap().lines() {
            let file = dir.path().join(name);
            fields.extend(match Vec::from_iter(name.split('/'))[..] {
                ["disks", ""] => continue,
                ["disks", disk] if !disk.starts_with('.') => kept_fields::<DiskRecord>(&file),
                [_, "generation"] => kept_fields::<Generation>(&file),
                [_, _, image] if image.ends_with(".json") => kept_fields::<ImageMetadata>(&file),
                _ => continue,
            });
        }
    }
    for field in ["reserved", "family", "mount_options", "birth", "rewritten", "number"] {
        assert!(fields.contains(&field.to_owned()), "no file has {field}");
    }
}

/// Asserts that `T` keeps the value of each field of a JSON file, and returns the fields' names.
fn kept_fields<T: DeserializeOwned + Serialize>(file: &Path) -> Vec<String> {
    let text = fs::read(file).unwrap();
    let mut stored: Map<String, Value> = serde_json::from_slice(&text).unwrap();
    // The driver needs no such flag, because it refuses every pool whose images were moved away.
    stored.remove("was_renamed");
    let written = serde_json::to_value(serde_json::from_slice::<T>(&text).unwrap()).unwrap();
    for (field, value) in &stored {
        assert_eq!(written[field], *value, "{field} in {}", file.display());
    }
    stored.keys().cloned().collect()
}
