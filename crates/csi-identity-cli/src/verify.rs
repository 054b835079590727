//! `csi-identity verify`

pub(crate) mod manifests;
mod reports;
pub(crate) mod selection;
mod volumes;

use std::io::{self, ErrorKind, Write, stderr};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use clap::ValueEnum;
use csi_identity::{Endpoint, parse_duration};
use csi_testkit::verify::manifests::{self as with_manifests, Manifests};
use csi_testkit::verify::volumes::{self as with_volumes, Run};
use csi_testkit::verify::{Incomplete, Notes, Problem, Profile, Verdict};
use csi_testkit::{DriverLog, Launch, Observation, ObserveOptions, Report, observe_with};
use tokio::net::UnixStream;
use tokio::signal::unix::{Signal, SignalKind, signal};

use self::reports::{ReportFormat, ReportOutput, ReportWriter, VerifyResults};
use self::selection::RuleSelection;
use self::volumes::VolumeFlags;

/// Check a driver or its manifests against the rules of CSI and Kubernetes
///
/// A rule is a MUST if the specification demands it, BREAKS if a caller of the driver needs it, and
/// otherwise ADVICE. The check makes several hundred calls and takes about a second. It changes no
/// data unless you add --volumes.
///
/// The exit code is 0 if the driver passed, 1 if it failed, 2 if it could not be checked, and 130 if
/// the run was stopped.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  csi-identity verify -e unix:///run/csi/csi.sock
  csi-identity verify --command './my-driver --node-id n1' -o text -o junit=report.xml
  csi-identity verify --command './my-driver --node-id n1' --volumes --class storageclass.yaml
  helm template ./chart | csi-identity verify --manifests -")]
pub(crate) struct VerifyCommand {
    /// Call the driver at this socket, such as unix:///run/csi/csi.sock
    #[arg(short, long, env = "CSI_ENDPOINT", required_unless_present_any = ["command", "list", "manifests"])]
    endpoint: Option<Endpoint>,
    /// Call the Controller service at this socket
    ///
    /// All instances of a driver declare the same services, so a missing service can be found only
    /// if all sockets are known. --command gets this socket in CSI_CONTROLLER_ENDPOINT.
    #[arg(long, value_name = "ENDPOINT")]
    controller_endpoint: Option<Endpoint>,
    /// Expect all services on one socket, and report a declared service that is missing there
    #[arg(long, conflicts_with = "controller_endpoint")]
    one_socket: bool,
    /// Start the driver with this shell command, and also check how it starts and stops
    ///
    /// The driver has to listen at CSI_ENDPOINT, which is --endpoint or a temporary socket. To start
    /// two processes, join them with &.
    #[arg(long)]
    command: Option<String>,
    /// Wait this long for the driver to start [default: 1m with --command, otherwise no wait]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    start_timeout: Option<Duration>,
    /// Write the output of --command to this file [default: a temporary file, kept unless the driver passes]
    #[arg(long, value_name = "FILE", requires = "command")]
    log: Option<PathBuf>,
    /// Apply this set of rules
    #[arg(long, value_enum, default_value = "kubernetes")]
    profile: ProfileArg,
    #[command(flatten)]
    selection: RuleSelection,
    /// Also fail on ADVICE
    #[arg(long)]
    strict: bool,
    /// Wait this long for each response
    #[arg(long, value_name = "DURATION", default_value = "5s", value_parser = parse_duration)]
    timeout: Duration,
    /// Call the storage RPCs that the driver declares, with empty requests
    ///
    /// A correct driver rejects them. Use this only with a storage system for tests.
    #[arg(long)]
    empty_requests: bool,
    /// Write the report as text, json, junit, markdown or github; add =FILE to write it to a file
    #[arg(
        short = 'o',
        long = "format",
        visible_alias = "output",
        default_value = "text",
        value_name = "FORMAT[=FILE]"
    )]
    formats: Vec<ReportOutput>,
    /// List the rules, as text or markdown
    #[arg(long)]
    list: bool,
    #[command(flatten)]
    volumes: VolumeFlags,
    #[command(flatten)]
    manifests: manifests::ManifestFlags,
}

/// See [`Profile`].
#[derive(Clone, Copy, Debug, ValueEnum)]
enum ProfileArg {
    /// The CSI specification
    Spec,
    /// The specification, and what Kubernetes needs
    Kubernetes,
    /// The specification, and what Nomad needs
    Nomad,
}

/// What the user's files say, and where the driver's output goes.
struct VerifyInputs {
    manifests: Option<Manifests>,
    volumes: Option<with_volumes::Options>,
    launch: Launch,
}

/// The results of the rules that need no volumes.
struct BasicResults {
    report: Report,
    notes: Notes,
}

/// The signals by which people and CI systems stop a job.
struct StopSignals([Signal; 3]);

impl VerifyCommand {
    pub(crate) async fn run(self, out: &mut dyn Write) -> anyhow::Result<ExitCode> {
        if self.list {
            return self.list_rules(out).map(|()| ExitCode::SUCCESS);
        }
        // An input may also be an output, so it is read first.
        let inputs = self.read_inputs();
        let mut reports = ReportWriter::open(&self.formats, out)?;
        let report = Report {
            plugin: "verify".into(),
            rows: Vec::new(),
            strict: self.strict,
            took: Duration::ZERO,
        };
        let mut plain = BasicResults { report, notes: Notes::default() };
        let checked = match &inputs {
            Ok(inputs) => self.run_rules(inputs, &mut plain, &mut reports).await,
            Err(error) => Err(anyhow::anyhow!("{error:#}")),
        };
        let has_rows = !plain.report.rows.is_empty();
        let (mut results, error) = match checked {
            Ok(results) => (results, None),
            Err(error) => {
                let reason = inputs
                    .iter()
                    .fold(format!("{error:#}"), |text, inputs| inputs.hide_secrets(&text));
                (plain.incomplete(Incomplete::NotChecked(reason.clone())), Some(reason))
            }
        };
        let verdict = results.verdict();
        if verdict != Verdict::Passed {
            results.notes_mut().log =
                inputs.iter().find_map(|inputs| inputs.launch.log.as_ref()?.keep());
        }
        if error.is_some() && !has_rows {
            reports.write_regular_files(&results);
            if let Some(log) = &results.notes_mut().log {
                let _ = writeln!(stderr(), "the driver's log is in {}", log.display());
            }
        } else {
            reports.write(|format| results.render(format))?;
        }
        match (error, verdict) {
            (Some(reason), _) => bail!(reason),
            (None, Verdict::Passed) => Ok(ExitCode::SUCCESS),
            (None, Verdict::Failed) => Ok(ExitCode::from(1)),
            (None, Verdict::Stopped) => Ok(ExitCode::from(130)),
            (None, _) => Ok(ExitCode::from(2)),
        }
    }

    fn list_rules(&self, out: &mut dyn Write) -> anyhow::Result<()> {
        let is_readable = |output: &ReportOutput| {
            matches!(output.format, ReportFormat::Text | ReportFormat::Markdown)
        };
        ensure!(self.formats.iter().all(is_readable), "--list writes text or markdown");
        let rules = self.selection.listing();
        let render =
            |format| if format == ReportFormat::Text { rules.text() } else { rules.markdown() };
        ReportWriter::open(&self.formats, out)?.write(render)
    }

    fn has_driver(&self) -> bool {
        self.endpoint.is_some() || self.command.is_some()
    }

    fn read_inputs(&self) -> anyhow::Result<VerifyInputs> {
        let manifests = self.manifests.read()?;
        let mut volumes = self.volumes.options()?;
        let calls_driver = volumes.is_some()
            || self.controller_endpoint.is_some()
            || self.start_timeout.is_some()
            || self.one_socket
            || self.empty_requests;
        ensure!(
            self.has_driver() || !calls_driver,
            "the flags about a running driver need --endpoint or --command"
        );
        self.selection.validate(self.has_driver(), volumes.is_some(), manifests.is_some())?;

        let mut launch = Launch::default();
        launch.timeout = self.start_timeout.unwrap_or(launch.timeout.max(self.timeout));
        launch.is_isolated = volumes.is_some();
        launch.log = match &self.log {
            Some(path) => Some(
                DriverLog::create(path)
                    .with_context(|| format!("cannot write {}", path.display()))?,
            ),
            None => self.command.as_ref().map(|_| DriverLog::temporary()).transpose()?,
        };
        if let Some(options) = &mut volumes {
            options.command = self.command.clone();
            options.controller = self.controller_endpoint.clone();
            options.launch = launch.clone();
            options.profile = self.profile.into();
            options.only = self.selection.only.clone();
            options.skip = self.selection.skip.clone();
        }
        Ok(VerifyInputs { manifests, volumes, launch })
    }

    /// The rules without volumes go to `plain`, so that a later error does not lose their results.
    async fn run_rules(
        &self,
        inputs: &VerifyInputs,
        plain: &mut BasicResults,
        reports: &mut ReportWriter<'_>,
    ) -> anyhow::Result<VerifyResults> {
        if !self.has_driver() {
            self.evaluate_basic_rules(None, inputs, plain)?;
            return Ok(plain.results());
        }
        let directory = tempfile::tempdir()?;
        let endpoint = match &self.endpoint {
            Some(endpoint) => endpoint.clone(),
            None => Endpoint::from_path(directory.path().join("csi.sock"))?,
        };
        plain.report.plugin = endpoint.path().display().to_string();
        let mut signals = StopSignals::new()?;
        let seen = tokio::select! {
            seen = self.observe(&endpoint, inputs) => seen?,
            // Dropping the observation stops the driver.
            () = signals.next() => return Ok(plain.incomplete(Incomplete::Stopped)),
        };
        self.evaluate_basic_rules(seen.as_ref(), inputs, plain)?;
        let Some(options) = inputs.volumes.clone() else {
            return Ok(plain.results());
        };
        if let Some(reason) = seen.and_then(|seen| seen.plugin.unusable) {
            let reason = format!("no volume could be tested: {}", inputs.hide_secrets(&reason));
            return Ok(plain.incomplete(Incomplete::NotChecked(reason)));
        }

        let with_plain = |mut report: with_volumes::Report| {
            report.rules.rows.extend(plain.report.rows.iter().cloned());
            report.rules.rows.sort_by_key(|row| row.rule.id);
            report.notes.add(plain.notes.findings.clone());
            report.notes.gaps.extend(plain.notes.gaps.clone());
            report.rules.strict = self.strict;
            report.rules.took += plain.report.took;
            VerifyResults::WithVolumes(report)
        };
        let mut run = Run::start(endpoint, options)?;
        tokio::select! {
            report = run.wait() => return Ok(with_plain(report?)),
            () = signals.next() => run.stop(),
        }
        // SIGKILL may follow.
        reports.write_regular_files(&with_plain(run.report()));
        // Ctrl-C may have terminated the reader of a pipe.
        let _ = writeln!(
            stderr(),
            "stopping: deleting the test volumes. A second signal lists them and exits"
        );
        tokio::select! {
            report = run.wait() => match report {
                Err(error) if error.kind() != ErrorKind::Interrupted => return Err(error.into()),
                _ => {}
            },
            () = signals.next() => {}
        }
        Ok(with_plain(run.report()))
    }

    /// Returns `None` if the user wants only rules with volumes.
    async fn observe(
        &self,
        endpoint: &Endpoint,
        inputs: &VerifyInputs,
    ) -> io::Result<Option<Observation>> {
        if let (None, Some(limit)) = (&self.command, self.start_timeout) {
            let start = Instant::now();
            for socket in [endpoint].into_iter().chain(&self.controller_endpoint) {
                while UnixStream::connect(socket.path()).await.is_err() && start.elapsed() < limit {
                    tokio::time::sleep(Duration::from_millis(20)).await;
                }
            }
        }
        if inputs.volumes.is_some()
            && inputs.manifests.is_none()
            && !self.selection.includes_basic_rules()
        {
            return Ok(None);
        }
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
        observe_with(endpoint, &options, &inputs.launch).await.map(Some)
    }

    /// Applies the rules that need no volumes.
    fn evaluate_basic_rules(
        &self,
        seen: Option<&Observation>,
        inputs: &VerifyInputs,
        plain: &mut BasicResults,
    ) -> anyhow::Result<()> {
        let mut add = |report: Report| {
            if plain.report.rows.is_empty() {
                plain.report.plugin = report.plugin;
            }
            plain.report.took += report.took;
            for mut row in report.rows.into_iter().filter(|row| self.selection.includes(row.rule)) {
                if let Err(Problem::Failed(text) | Problem::NotTested(text)) = &mut row.result {
                    *text = inputs.hide_secrets(text);
                }
                plain.report.rows.push(row);
            }
        };
        if let Some(seen) = seen {
            add(Report::new(seen, self.profile.into()));
        }
        if let Some(manifests) = &inputs.manifests {
            let mut options = with_manifests::Options::default();
            options.profile = self.profile.into();
            options.skip = self.selection.skip.clone();
            options.parser = Some(manifests::validate_agent_arguments);
            let (report, mut notes) = with_manifests::check_with_notes(manifests, seen, &options)?;
            add(report);
            let messages = notes.findings.iter_mut().map(|finding| &mut finding.message);
            for text in messages.chain(notes.gaps.iter_mut().map(|(_, reason)| reason)) {
                *text = inputs.hide_secrets(text);
            }
            plain.notes = notes;
        }
        Ok(())
    }
}

impl VerifyInputs {
    fn hide_secrets(&self, text: &str) -> String {
        self.volumes
            .iter()
            .fold(text.to_owned(), |text, options| options.classes.hide_secrets(&text))
    }
}

impl StopSignals {
    fn new() -> io::Result<Self> {
        Ok(Self([
            signal(SignalKind::interrupt())?,
            signal(SignalKind::terminate())?,
            signal(SignalKind::hangup())?,
        ]))
    }

    async fn next(&mut self) {
        let [interrupt, terminate, hangup] = &mut self.0;
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
            _ = hangup.recv() => {}
        }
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

impl BasicResults {
    fn results(&self) -> VerifyResults {
        VerifyResults::Basic(self.report.clone(), self.notes.clone())
    }

    fn incomplete(&self, why: Incomplete) -> VerifyResults {
        let mut results = self.results();
        results.notes_mut().incomplete = Some(why);
        results
    }
}
