//! `csi-identity verify`

mod volumes;

use std::fmt::Display;
use std::fs;
use std::io::{ErrorKind, Write, stderr};
use std::path::PathBuf;
use std::process::ExitCode;
use std::str::FromStr;
use std::time::Duration;

use anyhow::{Context, bail};
use clap::ValueEnum;
use csi_identity::{Endpoint, parse_duration};
use csi_testkit::verify::volumes::{self as with_volumes, verify_volumes_until};
use csi_testkit::verify::{Problem, Profile, RULES, Rule, rules_as_markdown, rules_as_text};
use csi_testkit::{ObserveOptions, Report, observe};
use tokio::signal::unix::{SignalKind, signal};

use self::volumes::Volumes;
use crate::output::{for_terminal, write_json};

const INTERRUPTED: u8 = 130;

/// Check a plugin against the rules of CSI and its callers
///
/// A rule is a MUST if the specification says so, BREAKS if it causes trouble with callers, or ADVICE.
/// It takes several hundred calls and about a second. None of the calls changes data,
/// unless you add --volumes.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  csi-identity verify -e unix:///run/csi/csi.sock
  csi-identity verify --command './my-driver --node-id n1' -o text -o junit=report.xml
  csi-identity verify --command './my-driver --node-id n1' --volumes --class storageclass.yaml")]
pub(crate) struct Verify {
    /// Socket of the plugin, such as unix:///run/csi/csi.sock
    #[arg(short, long, env = "CSI_ENDPOINT", required_unless_present_any = ["command", "list"])]
    endpoint: Option<Endpoint>,
    /// Socket with the Controller service, which may be the same
    ///
    /// All instances of a plugin declare the same services. A missing one can only be found if all
    /// sockets are known.
    #[arg(long, value_name = "ENDPOINT")]
    controller_endpoint: Option<Endpoint>,
    /// All services of the plugin are on one socket, so that a declared one can be found missing
    #[arg(long, conflicts_with = "controller_endpoint")]
    one_socket: bool,
    /// Start the plugin with this shell command, and check how it starts and stops too
    ///
    /// CSI_ENDPOINT tells it where to listen: at --endpoint, or in a temporary directory.
    #[arg(long)]
    command: Option<String>,
    /// Set of rules to apply
    #[arg(long, value_enum, default_value = "kubernetes")]
    profile: ProfileArg,
    /// Check only these rules
    #[arg(long, value_name = "ID,...", value_delimiter = ',', value_parser = rule_id)]
    only: Vec<&'static str>,
    /// Leave out these rules
    #[arg(long, value_name = "ID,...", value_delimiter = ',', value_parser = rule_id)]
    skip: Vec<&'static str>,
    /// Also fail on ADVICE
    #[arg(long)]
    strict: bool,
    /// Longest time to wait for an answer
    #[arg(long, value_name = "DURATION", default_value = "5s", value_parser = parse_duration)]
    timeout: Duration,
    /// Call the storage RPCs that the plugin declares, with empty requests
    ///
    /// A good plugin refuses them. Use only with a test storage system.
    #[arg(long)]
    empty_requests: bool,
    /// Format of the report: text, json, junit or markdown, with =FILE to write it to a file
    #[arg(
        short = 'o',
        long = "format",
        visible_alias = "output",
        default_value = "text",
        value_name = "FORMAT[=FILE]"
    )]
    formats: Vec<Output>,
    /// List the rules, as text or markdown
    #[arg(long)]
    list: bool,
    #[command(flatten)]
    volumes: Volumes,
}

/// See [`Profile`].
#[derive(Clone, Copy, Debug, ValueEnum)]
enum ProfileArg {
    /// The CSI specification
    Spec,
    /// The same, and what Kubernetes needs
    Kubernetes,
    /// The specification, and what Nomad needs
    Nomad,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum ReportFormat {
    Text,
    Json,
    Junit,
    Markdown,
}

/// A format, and the file for it if that is not standard output.
#[derive(Clone, Debug)]
struct Output(ReportFormat, Option<PathBuf>);

impl Verify {
    pub(crate) async fn run(self, out: &mut dyn Write) -> anyhow::Result<ExitCode> {
        if self.list {
            for output in &self.formats {
                let rules = match output.0 {
                    ReportFormat::Text => rules_as_text(),
                    ReportFormat::Markdown => rules_as_markdown(),
                    _ => bail!("--list writes text or markdown"),
                };
                output.write(out, rules.as_bytes())?;
            }
            return Ok(ExitCode::SUCCESS);
        }
        let folder = tempfile::tempdir()?;
        let endpoint = match &self.endpoint {
            Some(endpoint) => endpoint.clone(),
            None => Endpoint::from_path(folder.path().join("csi.sock"))?,
        };
        let options = ObserveOptions {
            controller: match self.one_socket {
                true => Some(endpoint.clone()),
                false => self.controller_endpoint.clone(),
            },
            command: self.command.clone(),
            timeout: self.timeout,
            empty_requests: self.empty_requests,
            gentle: false,
        };
        let options_for_volumes = self.options_for_volumes()?;
        let (mut interrupt, mut terminate) =
            (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?);
        let mut hangup = signal(SignalKind::hangup())?;
        let mut next_signal = async || {
            tokio::select! {
                _ = interrupt.recv() => {}
                _ = terminate.recv() => {}
                _ = hangup.recv() => {}
            }
        };
        let mut report = None;
        if options_for_volumes.is_none() || plain_rules().any(|rule| self.wants(rule)) {
            let seen = tokio::select! {
                seen = observe(&endpoint, &options) => seen?,
                // Dropping the observation stops the plugin.
                () = next_signal() => return Ok(ExitCode::from(INTERRUPTED)),
            };
            let mut judged = Report::new(&seen, self.profile.into());
            judged.rows.retain(|row| self.wants(row.rule));
            judged.strict = self.strict;
            for (options, row) in options_for_volumes.iter().cycle().zip(&mut judged.rows) {
                if let Err(Problem::Failed(text) | Problem::NotTested(text)) = &mut row.result {
                    *text = options.classes.hide_secrets(text);
                }
            }
            // Its report says why no volume can be tried.
            if options_for_volumes.is_none() || seen.plugin.unusable.is_some() {
                self.write(out, &judged, &judged, judged.json(), judged.markdown())?;
                return Ok(ExitCode::from(u8::from(!judged.passed())));
            }
            report = Some(judged);
        }

        let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
        let signals = async {
            next_signal().await;
            // Ctrl-C may have ended the reader of a pipe.
            let _ = writeln!(
                stderr(),
                "stopping: deleting what was created. A second signal leaves it"
            );
            drop(stop);
            next_signal().await;
        };
        let options = options_for_volumes.unwrap_or_default();
        let mut all = tokio::select! {
            all = verify_volumes_until(endpoint, options, async { _ = stopped.await }) => match all {
                Err(error) if error.kind() == ErrorKind::Interrupted => return Ok(ExitCode::from(INTERRUPTED)),
                all => all?,
            },
            () = signals => return Ok(ExitCode::from(INTERRUPTED)),
        };
        all.rules.strict = self.strict;
        if let Some(report) = report {
            all.rules.rows.splice(..0, report.rows);
            all.rules.took += report.took;
        }
        self.write(out, &all, &all.rules, all.json(), all.markdown())?;
        Ok(ExitCode::from(if all.was_stopped { INTERRUPTED } else { u8::from(!all.passed()) }))
    }

    fn wants(&self, rule: &Rule) -> bool {
        (self.only.is_empty() || self.only.contains(&rule.id)) && !self.skip.contains(&rule.id)
    }

    /// None without --volumes.
    fn options_for_volumes(&self) -> anyhow::Result<Option<with_volumes::Options>> {
        let Some(mut options) = self.volumes.options()? else {
            return match with_volumes::rules().find(|rule| self.only.contains(&rule.id)) {
                Some(rule) => bail!("{} needs --volumes", rule.id),
                None => Ok(None),
            };
        };
        options.command = self.command.clone();
        options.controller = self.controller_endpoint.clone();
        options.profile = self.profile.into();
        let skipped = with_volumes::rules().filter(|rule| !self.wants(rule));
        options.skip = skipped.map(|rule| rule.id.to_owned()).collect();
        Ok(Some(options))
    }

    fn write(
        &self,
        out: &mut dyn Write,
        report: &impl Display,
        rules: &Report,
        json: serde_json::Value,
        markdown: String,
    ) -> anyhow::Result<()> {
        for output in &self.formats {
            let mut text = Vec::new();
            match output.0 {
                ReportFormat::Text if output.1.is_none() => {
                    write!(text, "{}", for_terminal(&report.to_string()))?;
                }
                ReportFormat::Text => write!(text, "{report}")?,
                ReportFormat::Json => write_json(&mut text, &json)?,
                ReportFormat::Junit => write!(text, "{}", rules.junit())?,
                ReportFormat::Markdown => write!(text, "{markdown}")?,
            }
            output.write(out, &text)?;
        }
        Ok(())
    }
}

impl From<ProfileArg> for Profile {
    fn from(profile: ProfileArg) -> Self {
        match profile {
            ProfileArg::Spec => Self::Spec,
            ProfileArg::Kubernetes => Self::Kubernetes,
            ProfileArg::Nomad => Self::Nomad,
        }
    }
}

impl Output {
    fn write(&self, out: &mut dyn Write, text: &[u8]) -> anyhow::Result<()> {
        match &self.1 {
            Some(file) => {
                fs::write(file, text).with_context(|| format!("cannot write {}", file.display()))
            }
            None => Ok(out.write_all(text)?),
        }
    }
}

impl FromStr for Output {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (format, file) = match text.split_once('=') {
            Some((format, file)) => (format, Some(file.into())),
            None => (text, None),
        };
        let format = ReportFormat::from_str(format, false)
            .map_err(|_| "expected text, json, junit or markdown")?;
        Ok(Self(format, file))
    }
}

fn plain_rules() -> impl Iterator<Item = &'static Rule> {
    RULES.iter().flat_map(|(_, rules)| *rules)
}

/// The ID as the rules have it.
fn rule_id(id: &str) -> Result<&'static str, &'static str> {
    let mut ids = plain_rules().chain(with_volumes::rules()).map(|rule| rule.id);
    ids.find(|known| known.eq_ignore_ascii_case(id)).ok_or("no such rule; --list shows all")
}
