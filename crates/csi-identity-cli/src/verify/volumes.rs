//! The flags of `csi-identity verify --volumes`

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context;
use csi_identity::{parse_duration, read_limited};
use csi_testkit::verify::volumes::Options;

/// The size limit of each file with classes or secrets.
const MAX_FILE_MIB: u32 = 16;

#[derive(Debug, clap::Args)]
#[command(about = None, long_about = None, next_help_heading = "With volumes")]
#[group(id = "with-volumes")]
pub(super) struct Volumes {
    /// Create, fill, copy and delete volumes, to prove each declared capability
    ///
    /// It needs root. With --command, it also kills the plugin and simulates reboots; each start
    /// gets a new HOME. Use only with a test storage system.
    #[arg(long)]
    volumes: bool,
    /// Take the StorageClass and VolumeSnapshotClass from this file; can be repeated
    #[arg(long = "class", value_name = "FILE", requires = "volumes")]
    classes: Vec<PathBuf>,
    /// Take secrets from this file, with Secrets or with lines of KEY: VALUE
    #[arg(long, value_name = "FILE", requires = "volumes")]
    secrets: Option<PathBuf>,
    /// Also try an inline volume, with these attributes
    #[arg(long, value_name = "KEY=VALUE", num_args = 0.., value_parser = attribute, requires = "volumes")]
    inline: Option<Vec<(String, String)>>,
    /// Ask for ReadWriteMany, for a plugin that refuses ReadWriteOnce
    #[arg(long, requires = "volumes")]
    read_write_many: bool,
    /// Tell the plugin the names of claims and snapshots, as the sidecars do with this flag
    #[arg(long, requires = "volumes")]
    extra_create_metadata: bool,
    /// Ask for volumes of this size; some grow to twice that
    #[arg(long, value_name = "MIB", default_value = "128", value_parser = clap::value_parser!(u32).range(16..), requires = "volumes")]
    volume_size: u32,
    /// Mount in a new folder below this one, for a plugin that sees only it [default: a temporary folder]
    #[arg(long, value_name = "DIR", requires = "volumes")]
    kubelet_dir: Option<PathBuf>,
    /// Wait this long for a storage call, or for a read or write
    #[arg(long, value_name = "DURATION", default_value = "2m", value_parser = parse_duration, requires = "volumes")]
    volume_timeout: Duration,
    /// Repeat a storage call that fails for this long
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = parse_duration, requires = "volumes")]
    retry_for: Duration,
}

impl Volumes {
    /// None without --volumes.
    pub(super) fn options(&self) -> anyhow::Result<Option<Options>> {
        if !self.volumes {
            return Ok(None);
        }
        let mut options = Options::default();
        for file in self.classes.iter().chain(&self.secrets) {
            let text =
                read_limited(file, MAX_FILE_MIB).and_then(|bytes| io::read_to_string(&*bytes));
            let read = text.and_then(|text| options.classes.read(&text));
            read.with_context(|| format!("cannot use {}", file.display()))?;
        }
        options.inline = self.inline.clone();
        options.read_write_many = self.read_write_many;
        options.extra_create_metadata = self.extra_create_metadata;
        options.size = u64::from(self.volume_size) << 20;
        options.kubelet_dir = self.kubelet_dir.clone();
        (options.timeout, options.retry_for) = (self.volume_timeout, self.retry_for);
        Ok(Some(options))
    }
}

fn attribute(text: &str) -> Result<(String, String), &'static str> {
    let (key, value) = text.split_once('=').ok_or("expected KEY=VALUE")?;
    Ok((key.to_owned(), value.to_owned()))
}
