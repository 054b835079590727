//! `csi-identity switch`: replaces the upstream sidecars in a driver's manifests.
//!
//! This module reads the flags and the files. The crate csi-manifests rewrites the manifests.

#[cfg(test)]
mod tests;

use std::io::{self, BufWriter, IsTerminal, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, bail, ensure};
use csi_identity::{Check, decode_text, printable, read_text};
use csi_manifests::sidecars::{Job, Version};
use csi_manifests::switch::{self, Config, Documents, Options, kube_version, sidecar_version};

use crate::config::{ConfigFile, without_environment};
use crate::manifest_files::read_manifest_files;
use crate::sidecars::agent_argument_validator;

/// Replace the upstream sidecars in a driver's manifests with csi-identity
///
/// Each sidecar keeps its container and its arguments, and gets our image. The new manifests go to
/// standard output, and a summary goes to standard error. The command never
/// contacts a cluster.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  helm get manifest RELEASE | csi-identity switch --image IMAGE >/dev/null    # preview
  helm upgrade RELEASE CHART --version VERSION --reuse-values --post-renderer csi-identity \\
    --post-renderer-args switch --post-renderer-args --image=IMAGE
  kubectl kustomize DIR | csi-identity switch --image IMAGE | kubectl apply -f -
  helm template RELEASE CHART | csi-identity switch --image IMAGE --format kustomize    # GitOps")]
pub(crate) struct SwitchCommand {
    /// Read the manifests from these files or directories; - is standard input
    #[arg(value_name = "FILE", default_value = "-")]
    files: Vec<PathBuf>,
    /// Use this image of csi-identity
    #[arg(long, value_parser = parse_image)]
    image: String,
    /// Change the node pods too; replacing a node pod breaks its FUSE mounts
    #[arg(long)]
    nodes: bool,
    /// Validate this configuration file, and mount it from a ConfigMap
    #[arg(short, long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Assume this namespace for objects that have none [default: the namespace in the role bindings]
    #[arg(short, long, value_name = "NAME", value_parser = parse_namespace)]
    namespace: Option<String>,
    /// Assume this upstream version of a sidecar, such as csi-provisioner=v5.2.0 [default: its image's tag]
    #[arg(long, value_name = "NAME=VERSION", value_delimiter = ',', value_parser = sidecar_version)]
    sidecar_version: Vec<(Job, Version)>,
    /// Leave the sidecar with this container name unchanged
    #[arg(long, value_name = "CONTAINER", value_delimiter = ',')]
    keep: Vec<String>,
    /// State the cluster's Kubernetes version, such as 1.34; without it, sidecars that may need an alpha or beta API stay unchanged
    #[arg(long, value_name = "VERSION", value_parser = kube_version)]
    kube_version: Option<Version>,
    /// Give each controller a metrics port, from this number upwards, such as 9850 [default: none]
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1024..))]
    metrics_port: Option<u16>,
    /// Print the result in this format
    #[arg(long, value_enum, default_value_t, value_name = "FORMAT")]
    format: SwitchFormat,
}

#[derive(Clone, Copy, Debug, Default, clap::ValueEnum)]
enum SwitchFormat {
    /// All objects, with their changes
    #[default]
    Manifests,
    /// Print only the changes, as kustomize patches followed by the added objects
    Kustomize,
}

impl SwitchCommand {
    /// Runs `csi-identity switch`: replaces the upstream sidecars in the input manifests with the
    /// csi-identity image. Writes the new manifests to `out`, and a summary to stderr.
    pub(crate) fn run(self, out: &mut dyn Write) -> anyhow::Result<ExitCode> {
        ensure!(
            self.files != [Path::new("-")] || !io::stdin().is_terminal(),
            "expected manifests in a pipe or in a file, got a terminal"
        );
        let mut documents = Documents::default();
        read_manifest_files(&self.files, |_, text| documents.read(text))?;
        let summary = self.apply(&mut documents)?;
        let mut out = BufWriter::new(out);
        write!(out, "{documents}")?;
        out.flush()?;
        for line in summary {
            // The manifests are complete even if standard error is closed.
            let _ = writeln!(io::stderr(), "{}", printable(&line));
        }
        Ok(ExitCode::SUCCESS)
    }

    /// Replaces the upstream sidecars in `documents` with the csi-identity image, and returns the
    /// lines of the summary for the user.
    fn apply(self, documents: &mut Documents) -> anyhow::Result<Vec<String>> {
        let mut warnings = Vec::new();
        let mut options = Options::default();
        options.image = self.image;
        options.nodes = self.nodes;
        if let Some(path) = &self.config {
            options.config = Some(read_config_with_ca_files(path, &mut warnings)?);
        }
        options.namespace = self.namespace;
        options.versions = self.sidecar_version.into_iter().collect();
        options.keep = self.keep;
        options.kube_version = self.kube_version;
        options.metrics_port = self.metrics_port;
        options.format = match self.format {
            SwitchFormat::Manifests => switch::Format::Manifests,
            SwitchFormat::Kustomize => switch::Format::Kustomize,
        };
        let summary = switch::switch(documents, &options, &agent_argument_validator())?;
        Ok(warnings.into_iter().chain(summary).collect())
    }
}

/// Reads the configuration file and the CA certificate files in its directory, which together
/// become the content of a ConfigMap. A CA file with an absolute path or a variable is not read,
/// and gets an entry in `warnings`.
fn read_config_with_ca_files(path: &Path, warnings: &mut Vec<String>) -> anyhow::Result<Config> {
    let (file, variables) = without_environment(|| ConfigFile::read(path));
    let ConfigFile { mut settings, bytes, .. } = file?;
    let mut config = Config::default();
    config.variables = variables;
    config.path = Some(path.display().to_string());
    config.publishes_identity = settings.publish_identity;
    config.removes_taint = settings.startup_taint.is_some();
    config.files.insert("config.yaml".to_owned(), decode_text(&bytes)?);
    for file in settings.ca_files() {
        let ca_path = file.display();
        let has_variable = file.to_string_lossy().contains("${");
        let is_written_absolute =
            file.is_absolute() && config.files["config.yaml"].contains(&ca_path.to_string());
        if is_written_absolute || has_variable {
            let ca_path = match file.strip_prefix(path.parent().unwrap_or(path)) {
                Ok(as_written) if !is_written_absolute => as_written.display(),
                _ => ca_path,
            };
            warnings
                .push(format!("warning: the image or a mount must provide the ca_file {ca_path}"));
            continue;
        }
        let is_next_to_config = file.parent() == path.parent();
        let name = match file.file_name() {
            Some(name) if is_next_to_config => name,
            _ => bail!("expected a ca_file next to {}, got {ca_path}", path.display()),
        };
        Check::validate_ca_file(&*file)?;
        // A ConfigMap holds at most 1 MiB.
        let certificates = read_text(&*file, 1)
            .with_context(|| format!("cannot put the ca_file {ca_path} into a ConfigMap"))?;
        ensure!(
            !certificates.contains("PRIVATE KEY"),
            "{ca_path} has a private key, which a ConfigMap would reveal"
        );
        config.files.insert(name.display().to_string(), certificates);
    }
    Ok(config)
}

/// Validates the value of `--image`, which must look like a container image reference.
fn parse_image(text: &str) -> Result<String, &'static str> {
    let is_allowed =
        |character: char| character.is_ascii_alphanumeric() || "._-/:@[]".contains(character);
    let has_all_parts = !text.split(['/', '@']).any(|part| part.is_empty() || part.ends_with(':'));
    let is_valid = text.chars().all(is_allowed) && has_all_parts;
    if !is_valid {
        return Err("expected an image such as REGISTRY/csi-identity:VERSION");
    }
    Ok(text.to_owned())
}

/// Validates the value of `--namespace`, which must have 1 to 63 lower-case letters, digits or
/// dashes.
fn parse_namespace(text: &str) -> Result<String, &'static str> {
    let is_allowed = |character| matches!(character, 'a'..='z' | '0'..='9' | '-');
    let is_valid = (1..64).contains(&text.len()) && text.chars().all(is_allowed);
    if !is_valid {
        return Err("expected lower-case letters, digits and dashes");
    }
    Ok(text.to_owned())
}
