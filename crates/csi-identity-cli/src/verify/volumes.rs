//! Defines the flags of `verify --volumes`, and turns them into the options of the volume rules.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, ensure};
use csi_identity::{parse_duration, read_text};
use csi_testkit::verify::volumes::{Classes, Options};

/// The maximum size in MiB of each input file with StorageClasses, VolumeSnapshotClasses or
/// secrets.
const MAX_FILE_MIB: u32 = 16;
const MIB: u64 = 1 << 20;

#[derive(Debug, clap::Args)]
#[command(about = None, long_about = None, next_help_heading = "With volumes")]
#[group(id = "with-volumes")]
pub(super) struct VolumeFlags {
    /// Create, fill, copy and delete volumes, to test the declared capabilities
    ///
    /// This needs root. With --command or --restart-command, it also kills the driver and simulates
    /// reboots. Use it only with a storage system for tests.
    #[arg(long)]
    volumes: bool,
    /// Read the StorageClass, VolumeSnapshotClass, CSIDriver and their Secrets from this file
    ///
    /// The file may have other objects too, as the output of helm template does. It may also be
    /// csi-sanity's file of parameters. The flag is repeatable.
    #[arg(long = "class", value_name = "FILE", requires = "volumes")]
    classes: Vec<PathBuf>,
    /// Use the StorageClass or VolumeSnapshotClass with this name, if the files of --class have several for the driver; repeatable
    #[arg(long, value_name = "NAME", requires = "volumes")]
    class_name: Vec<String>,
    /// Read csi-sanity's file of snapshot parameters, or a VolumeSnapshotClass
    #[arg(long, value_name = "FILE", requires = "volumes")]
    snapshot_class: Option<PathBuf>,
    /// Read the driver's credentials from this file, which has Secret objects, csi-sanity's format, or lines of KEY: VALUE or KEY=VALUE; repeatable
    #[arg(long, value_name = "FILE", requires = "volumes")]
    secrets: Vec<PathBuf>,
    /// Run this shell command to kill and restart a driver at --endpoint, such as 'docker restart -t 0 driver'
    #[arg(long, value_name = "COMMAND", requires = "volumes", conflicts_with = "command")]
    restart_command: Option<String>,
    /// Find leaks with this shell command, which prints one line for each volume and snapshot in the backend
    ///
    /// A line that is new after the run is a leak, so leave out columns that change, such as the used
    /// space. ListVolumes and ListSnapshots are compared too, if the driver declares them.
    #[arg(long, value_name = "COMMAND", requires = "volumes")]
    list_command: Option<String>,
    /// Use this node ID to test a detach from another node; nothing is attached to it [default: an invented ID]
    #[arg(long, value_name = "ID", requires = "volumes")]
    other_node_id: Option<String>,
    /// Also test an inline volume, with these attributes
    #[arg(long, value_name = "KEY=VALUE", num_args = 0.., value_parser = parse_attribute, requires = "volumes")]
    inline: Option<Vec<(String, String)>>,
    /// Ask for ReadWriteMany, for a driver that rejects ReadWriteOnce
    #[arg(long, requires = "volumes")]
    read_write_many: bool,
    /// Send the names of PVCs and snapshots to the driver, as the sidecars do with this flag
    #[arg(long, requires = "volumes")]
    extra_create_metadata: bool,
    /// Ask for volumes of this size, such as 1Gi; a plain number is in MiB
    #[arg(long, value_name = "SIZE", default_value = "128Mi", value_parser = parse_size, requires = "volumes")]
    volume_size: u64,
    /// Mount the test volumes below this directory, for a driver that can mount only there [default: a temporary directory]
    #[arg(long, value_name = "DIR", requires = "volumes")]
    kubelet_dir: Option<PathBuf>,
    /// Wait this long for a storage call, a read, a write or one of your commands
    #[arg(long, value_name = "DURATION", default_value = "2m", value_parser = parse_duration, requires = "volumes")]
    volume_timeout: Duration,
    /// Retry a failed storage call for this long, and wait six times as long for the lists of volumes and snapshots to show a change
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = parse_duration, requires = "volumes")]
    retry_for: Duration,
}

impl VolumeFlags {
    /// Returns whether the command line has `--volumes`.
    pub(super) fn is_enabled(&self) -> bool {
        self.volumes
    }

    /// Builds the options for the driver tests that create volumes, and reads the user's files with
    /// StorageClasses and secrets. Returns `None` if `--volumes` was not given.
    pub(super) fn options(&self) -> anyhow::Result<Option<Options>> {
        if !self.volumes {
            return Ok(None);
        }
        ensure!(cfg!(target_os = "linux"), "--volumes needs Linux");
        let mut options = Options::default();
        let classes = &mut options.classes;
        read_files(&self.classes, classes, Classes::read_parameters)?;
        read_files(self.snapshot_class.as_slice(), classes, Classes::read_snapshot_parameters)?;
        read_files(&self.secrets, classes, Classes::read)?;
        for name in &self.class_name {
            classes.choose(name);
        }
        options.restart_command = self.restart_command.clone();
        options.list_command = self.list_command.clone();
        options.other_node_id = self.other_node_id.clone();
        options.inline = self.inline.clone();
        options.read_write_many = self.read_write_many;
        options.extra_create_metadata = self.extra_create_metadata;
        options.size = self.volume_size;
        options.kubelet_dir = self.kubelet_dir.clone();
        options.timeout = self.volume_timeout;
        options.retry_for = self.retry_for;
        Ok(Some(options))
    }
}

/// Reads each file, and calls `add` to parse the file's StorageClasses, snapshot classes or secrets
/// into `classes`.
fn read_files(
    files: &[PathBuf],
    classes: &mut Classes,
    add: fn(&mut Classes, &str) -> io::Result<()>,
) -> anyhow::Result<()> {
    let mut read_file = |file: &PathBuf| -> anyhow::Result<()> {
        let text = read_text(file, MAX_FILE_MIB)?;
        Ok(add(classes, &text)?)
    };
    for file in files {
        read_file(file).with_context(|| format!("cannot use {}", file.display()))?;
    }
    Ok(())
}

/// Parses an attribute of an inline volume, which has the form `KEY=VALUE`.
fn parse_attribute(text: &str) -> Result<(String, String), &'static str> {
    let (key, value) = text.split_once('=').ok_or("expected KEY=VALUE")?;
    Ok((key.to_owned(), value.to_owned()))
}

/// Parses the value of `--volume-size`, such as `1Gi` or `20G`, into bytes. A plain number is in
/// MiB. The size must be between 16Mi and 1024Ti.
fn parse_size(text: &str) -> Result<u64, &'static str> {
    const INVALID_SIZE: &str = "expected a size such as 512Mi or 1Gi";
    let number = text.trim_end_matches(char::is_alphabetic);
    let is_plain_number = number == text;
    let unit: u64 = match text[number.len()..].trim_end_matches('B') {
        "" if is_plain_number => MIB,
        "Mi" => MIB,
        "Gi" => 1 << 30,
        "Ti" => 1 << 40,
        "M" => 1_000_000,
        "G" => 1_000_000_000,
        "T" => 1_000_000_000_000,
        _ => return Err(INVALID_SIZE),
    };
    let number: f64 = number.parse().map_err(|_| INVALID_SIZE)?;
    let bytes = number * unit as f64;
    if bytes < (16 * MIB) as f64 {
        return Err("expected at least 16Mi");
    }
    // csi-sanity takes its size in bytes. Any usable byte count is at least this large when it is
    // read as MiB.
    if is_plain_number && bytes >= (16 * MIB * MIB) as f64 {
        return Err("a plain number is in MiB, not in bytes; add a unit, as in 1Gi");
    }
    if bytes > (1_u64 << 50) as f64 {
        return Err("expected at most 1024Ti");
    }
    Ok(bytes.ceil() as u64)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    #[test]
    fn volume_size_flag_accepts_valid_sizes_and_rejects_invalid_sizes_with_a_reason() {
        for (text, bytes) in
            [("128", 128 << 20), ("1Gi", 1 << 30), ("1.5GiB", 3 << 29), ("20G", 20_000_000_000)]
        {
            assert_eq!(parse_size(text), Ok(bytes), "{text}");
        }
        for (text, message) in [
            ("1gi", "expected a size"),
            ("64B", "expected a size"),
            ("NaN", "expected a size"),
            ("-1Gi", "at least 16Mi"),
            ("1073741824", "not in bytes"),
            ("2000Ti", "at most"),
        ] {
            assert!(parse_size(text).is_err_and(|error| error.contains(message)), "{text}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..Default::default() })]

        #[test]
        fn volume_size_flag_converts_mib_to_bytes_and_rejects_sizes_below_16_mib(mib in 16..1_u64 << 24, other in "\\PC{0,8}") {
            prop_assert_eq!(parse_size(&mib.to_string()), Ok(mib << 20));
            prop_assert_eq!(parse_size(&format!("{mib}Mi")), Ok(mib << 20));
            prop_assert!(parse_size(&other).ok().is_none_or(|bytes| bytes >= 16 * MIB));
        }
    }
}
