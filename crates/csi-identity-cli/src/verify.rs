//! `csi-identity verify`: checks a driver or its manifests against the rules of CSI and Kubernetes.
//!
//! A *rule* is one conformance requirement, with an ID such as `CSI-ID-301`.
//!
//! A run has two phases. The *basic rules* come first: they call the driver without creating
//! volumes, and check the manifests. With `--volumes`, the rules that create volumes follow. The
//! results of the first phase are reported even if the second phase fails.
//!
//! A signal during the first phase stops the run. The first signal during the second phase writes a
//! preliminary report to the output files and starts to delete the test volumes. A second signal
//! stops waiting for that deletion.
//!
//! Secrets from the user's files are hidden in the errors, the findings and the driver's log. If
//! there are such secrets, no report quotes that log.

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
use csi_testkit::verify::manifests::{self as manifest_rules, Manifests};
use csi_testkit::verify::volumes::{self as volume_rules, Run};
use csi_testkit::verify::{Incomplete, Notes, Problem, Profile, Verdict, end_finding};
use csi_testkit::{DriverLog, Launch, Observation, ObserveOptions, Report, Role, observe_role};
use tokio::signal::unix::{Signal, SignalKind, signal};

use self::reports::{ReportFormat, ReportOutput, ReportWriter, VerifyResults};
use self::selection::RuleSelection;
use self::volumes::VolumeFlags;
use crate::role::{self, RoleArg};

/// The bytes that the socket of `--command` may add to the path of the temporary directory. The
/// number includes a margin for drivers that first bind their socket under a longer name.
const TEMPORARY_SOCKET_LEN: usize = 50;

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
  csi-identity verify -e unix:///run/csi/csi.sock --role node
  csi-identity verify --command './my-driver --node-id n1' -o text -o junit=report.xml
  csi-identity verify --command './my-driver --node-id n1' --volumes --class storageclass.yaml
  helm template ./chart | csi-identity verify --manifests -")]
pub(crate) struct VerifyCommand {
    /// Call the driver at this socket, such as unix:///run/csi/csi.sock
    #[arg(short, long, env = "CSI_ENDPOINT", value_parser = Endpoint::parse_for_client)]
    endpoint: Option<Endpoint>,
    /// Call this role's services [default: only Identity; all with --command or --volumes]
    #[arg(long, value_enum, conflicts_with_all = ["controller_endpoint", "one_socket", "volumes", "list"])]
    role: Option<RoleArg>,
    /// Call the Controller service only at this socket, which --command gets in CSI_CONTROLLER_ENDPOINT
    #[arg(long, value_name = "ENDPOINT", value_parser = Endpoint::parse_for_client)]
    controller_endpoint: Option<Endpoint>,
    /// Call both roles' services, if this one socket serves the whole driver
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
    /// Also fail if a rule with the severity ADVICE is broken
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

/// The values of `--profile`, which correspond to the variants of [`Profile`].
#[derive(Clone, Copy, Debug, ValueEnum)]
enum ProfileArg {
    /// The CSI specification
    Spec,
    /// The specification, and what Kubernetes needs
    Kubernetes,
    /// The specification, and what Nomad needs
    Nomad,
}

/// The inputs of one run of `csi-identity verify`, which are prepared from the flags and the user's
/// files before any rule is checked.
struct VerifyInputs {
    /// The Kubernetes objects in the files of `--manifests`, or `None` without that flag.
    manifests: Option<Manifests>,
    /// The options for the driver tests that create real volumes, or `None` without the flag
    /// `--volumes`.
    volumes: Option<volume_rules::Options>,
    /// The settings for starting the driver with `--command`, including the file for the driver's
    /// log.
    launch: Launch,
}

/// The results of the first phase of `csi-identity verify`, which calls the driver without creating
/// volumes, and checks the manifests.
struct BasicResults {
    report: Report,
    notes: Notes,
}

/// Listeners for SIGINT, SIGTERM and SIGHUP, with which users and CI systems stop
/// `csi-identity verify`.
struct StopSignals([Signal; 3]);

impl VerifyCommand {
    /// Runs `csi-identity verify`: checks the driver against the selected rules, and writes the
    /// reports. The exit code is 0 if the driver passed, and 1 if it failed.
    pub(crate) async fn run(self, out: &mut dyn Write) -> anyhow::Result<ExitCode> {
        if self.list {
            self.list_rules(out)?;
            return Ok(ExitCode::SUCCESS);
        }
        ensure!(
            self.has_driver() || !self.manifests.is_empty(),
            "nothing to check: add --endpoint for a running driver, --command to start a driver, \
             or --manifests"
        );
        // An input file may also be an output file, so the inputs are read before the outputs are
        // truncated.
        let inputs = self.read_inputs();
        let mut reports = ReportWriter::open(&self.formats, out)?;
        let report = Report {
            plugin: "verify".into(),
            rows: Vec::new(),
            strict: self.strict,
            took: Duration::ZERO,
        };
        let mut basic = BasicResults { report, notes: Notes::default() };
        let outcome = match &inputs {
            Ok(inputs) => self.run_rules(inputs, &mut basic, &mut reports).await,
            Err(error) => Err(anyhow::anyhow!("{error:#}")),
        };
        let inputs = inputs.as_ref().ok();
        let has_rows = !basic.report.rows.is_empty();
        let (mut results, error) = match outcome {
            Ok(results) => (results, None),
            Err(error) => {
                let mut reason = format!("{error:#}");
                if let Some(inputs) = inputs {
                    reason = inputs.hide_secrets(&reason);
                }
                (basic.incomplete(Incomplete::NotChecked(reason.clone())), Some(reason))
            }
        };
        let verdict = results.verdict();
        if verdict != Verdict::Passed {
            let driver_log = inputs.and_then(|inputs| inputs.launch.log.as_ref());
            results.notes_mut().log = driver_log.and_then(DriverLog::keep);
        }
        if error.is_some() && !has_rows {
            // No rule has a result, so stdout gets no report, and the user sees only the error.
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

    /// Prints the selected conformance rules as text or Markdown, for `csi-identity verify --list`.
    fn list_rules(&self, out: &mut dyn Write) -> anyhow::Result<()> {
        let is_supported = |output: &ReportOutput| {
            matches!(output.format, ReportFormat::Text | ReportFormat::Markdown)
        };
        ensure!(self.formats.iter().all(is_supported), "--list writes text or markdown");
        let rules = self.selection.listing();
        let render =
            |format| if format == ReportFormat::Text { rules.text() } else { rules.markdown() };
        ReportWriter::open(&self.formats, out)?.write(render)
    }

    /// Returns whether the user has given a driver to call, with `--endpoint` or `--command`.
    fn has_driver(&self) -> bool {
        self.endpoint.is_some() || self.command.is_some()
    }

    /// Returns the role of the driver's main socket, which selects the services to call.
    fn role(&self) -> Role {
        let has_whole_driver = self.command.is_some()
            || self.one_socket
            || self.controller_endpoint.is_some()
            || self.volumes.is_enabled();
        role::resolve(self.role, has_whole_driver)
    }

    /// Reads the user's files, validates the combination of flags, and creates the driver's log
    /// file.
    fn read_inputs(&self) -> anyhow::Result<VerifyInputs> {
        let calls_driver = self.volumes.is_enabled()
            || self.role.is_some()
            || self.controller_endpoint.is_some()
            || self.start_timeout.is_some()
            || self.one_socket
            || self.empty_requests;
        ensure!(
            self.has_driver() || !calls_driver,
            "the flags about a running driver need --endpoint or --command"
        );
        ensure!(
            !self.empty_requests || self.role() != Role::Unknown,
            "--empty-requests needs --role, --one-socket or --controller-endpoint"
        );
        if self.command.is_some() {
            // The driver has to bind these sockets, which limits the length of their paths.
            for socket in self.endpoint.iter().chain(&self.controller_endpoint) {
                Endpoint::from_path(socket.path())?;
            }
        }
        let manifests = self.manifests.read()?;
        let mut volumes = self.volumes.options()?;
        self.selection.validate(self.has_driver(), volumes.is_some(), manifests.is_some())?;

        let mut launch = Launch::default();
        launch.timeout = self.start_timeout.unwrap_or(launch.timeout.max(self.timeout));
        launch.is_isolated = volumes.is_some();
        launch.log = match &self.log {
            Some(path) => Some(
                DriverLog::create(path)
                    .with_context(|| format!("cannot write {}", path.display()))?,
            ),
            None if self.command.is_some() => Some(DriverLog::temporary()?),
            None => None,
        };
        if let Some(options) = &mut volumes {
            if let Some(log) = &launch.log {
                options.classes.hide_secrets_in(log)?;
            }
            options.command = self.command.clone();
            options.controller = self.controller_endpoint.clone();
            options.launch = launch.clone();
            options.profile = self.profile.into();
            options.only = self.selection.only.clone();
            options.skip = self.selection.skip.clone();
        }
        Ok(VerifyInputs { manifests, volumes, launch })
    }

    /// Checks all selected conformance rules, and returns their results. The results of the rules
    /// that create no volumes are also stored in `basic`, so that a later error does not lose them.
    async fn run_rules(
        &self,
        inputs: &VerifyInputs,
        basic: &mut BasicResults,
        reports: &mut ReportWriter<'_>,
    ) -> anyhow::Result<VerifyResults> {
        if !self.has_driver() {
            self.evaluate_basic_rules(None, inputs, basic)?;
            return Ok(basic.results());
        }
        let directory;
        let endpoint = match &self.endpoint {
            Some(endpoint) => endpoint.clone(),
            None => {
                let parent = grpc_socket::temp_dir(TEMPORARY_SOCKET_LEN);
                directory = tempfile::tempdir_in(&parent).with_context(|| {
                    format!("expected a writable TMPDIR, got {}", parent.display())
                })?;
                Endpoint::from_path(directory.path().join("csi.sock"))?
            }
        };
        basic.report.plugin = endpoint.path().display().to_string();
        let mut signals = StopSignals::new()?;
        let observation = tokio::select! {
            observation = self.observe(&endpoint, inputs) => observation?,
            // Returning drops the future of `observe`, which stops the driver from --command.
            () = signals.next() => return Ok(basic.incomplete(Incomplete::Stopped)),
        };
        self.evaluate_basic_rules(observation.as_ref(), inputs, basic)?;
        let Some(options) = inputs.volumes.clone() else {
            return Ok(basic.results());
        };
        let obstacle = observation.and_then(|observation| {
            end_finding(&observation).map(|(_, end)| end).or(observation.plugin.unusable)
        });
        if let Some(reason) = obstacle {
            let reason = format!("no volume could be tested: {}", inputs.hide_secrets(&reason));
            return Ok(basic.incomplete(Incomplete::NotChecked(reason)));
        }

        self.run_volume_rules(endpoint, options, basic, &mut signals, reports).await
    }

    /// Runs the driver tests that create volumes, and returns their results merged with the earlier
    /// results in `basic`. After a stop signal, waits until the test volumes are deleted.
    async fn run_volume_rules(
        &self,
        endpoint: Endpoint,
        options: volume_rules::Options,
        basic: &BasicResults,
        signals: &mut StopSignals,
        reports: &mut ReportWriter<'_>,
    ) -> anyhow::Result<VerifyResults> {
        let add_basic_results = |mut report: volume_rules::Report| {
            for finding in &mut report.notes.findings {
                self.selection.remark_if_excluded(finding.rule, &mut finding.message);
            }
            report.rules.rows.extend(basic.report.rows.iter().cloned());
            report.rules.rows.sort_by_key(|row| row.rule.id);
            // If the driver has ended, that finding replaces the earlier result of its rule.
            report.rules.rows.dedup_by_key(|row| row.rule.id);
            report.notes.add(basic.notes.findings.clone());
            report.notes.gaps.extend(basic.notes.gaps.clone());
            report.notes.incomplete = report.notes.incomplete.or(basic.notes.incomplete.clone());
            report.rules.strict = self.strict;
            report.rules.took += basic.report.took;
            VerifyResults::WithVolumes(report)
        };
        let mut run = Run::start(endpoint, options)?;
        tokio::select! {
            report = run.wait() => return Ok(add_basic_results(report?)),
            () = signals.next() => run.stop(),
        }
        // SIGKILL may follow the signal, so the results so far are saved now.
        reports.write_regular_files(&add_basic_results(run.report()));
        // Ctrl-C may also have terminated the process that reads stderr, so errors are ignored.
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
        Ok(add_basic_results(run.report()))
    }

    /// Waits for the driver or starts it, makes the calls that create no volumes, and returns the
    /// driver's responses. Returns `None` without any call if the user has selected only tests that
    /// create volumes.
    async fn observe(
        &self,
        endpoint: &Endpoint,
        inputs: &VerifyInputs,
    ) -> io::Result<Option<Observation>> {
        if self.command.is_none()
            && let Some(start_timeout) = self.start_timeout
        {
            let start = Instant::now();
            for socket in [endpoint].into_iter().chain(&self.controller_endpoint) {
                while socket.connect().await.is_err() && start.elapsed() < start_timeout {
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
            controller: if self.one_socket {
                Some(endpoint.clone())
            } else {
                self.controller_endpoint.clone()
            },
            command: self.command.clone(),
            timeout: self.timeout,
            empty_requests: self.empty_requests,
            gentle: false,
        };
        observe_role(endpoint, self.role(), &options, &inputs.launch).await.map(Some)
    }

    /// Checks the driver's recorded responses and the manifests against the conformance rules that
    /// need no volumes, and stores the results in `basic`.
    fn evaluate_basic_rules(
        &self,
        observation: Option<&Observation>,
        inputs: &VerifyInputs,
        basic: &mut BasicResults,
    ) -> anyhow::Result<()> {
        let end_rule = observation.and_then(end_finding).map(|(rule, _)| rule.id);
        let mut add_rows = |report: Report| {
            if basic.report.rows.is_empty() {
                basic.report.plugin = report.plugin;
            }
            basic.report.took += report.took;
            for mut row in report.rows {
                if !self.selection.includes(row.rule) && end_rule != Some(row.rule.id) {
                    continue;
                }
                if let Err(Problem::Failed(text) | Problem::NotTested(text)) = &mut row.result {
                    *text = inputs.hide_secrets(text);
                    self.selection.remark_if_excluded(row.rule, text);
                }
                basic.report.rows.push(row);
            }
        };
        if let Some(observation) = observation {
            add_rows(Report::new(observation, self.profile.into()));
        }
        if let Some(manifests) = &inputs.manifests {
            let mut options = manifest_rules::Options::default();
            options.profile = self.profile.into();
            options.skip = self.selection.skip.clone();
            options.parser = Some(manifests::validate_agent_arguments);
            let (report, mut notes) =
                manifest_rules::check_with_notes(manifests, observation, &options)?;
            add_rows(report);
            let messages = notes.findings.iter_mut().map(|finding| &mut finding.message);
            for text in messages.chain(notes.gaps.iter_mut().map(|(_, reason)| reason)) {
                *text = inputs.hide_secrets(text);
            }
            basic.notes = notes;
        }
        if let Some(observation) = observation {
            basic.notes.uncalled = role::uncalled_services(self.role()).map(str::to_owned);
            basic.notes.incomplete = role::missing_service(self.role, observation)
                .or_else(|| self.selection.untested_rule(&basic.report))
                .map(Incomplete::NotChecked);
        }
        Ok(())
    }
}

impl VerifyInputs {
    /// Replaces each secret value in `text` with `***`. The secrets come from the files that the
    /// user has passed with `--class` or `--secrets`.
    fn hide_secrets(&self, text: &str) -> String {
        match &self.volumes {
            Some(options) => options.classes.hide_secrets(text),
            None => text.to_owned(),
        }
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

    /// Waits until the next stop signal arrives.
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
    /// Returns a copy of these results of the first phase as the final results of
    /// `csi-identity verify`, for a run that creates no volumes.
    fn results(&self) -> VerifyResults {
        VerifyResults::Basic(self.report.clone(), self.notes.clone())
    }

    /// Returns a copy of these results, marked as the results of a run that ended early for this
    /// cause.
    fn incomplete(&self, cause: Incomplete) -> VerifyResults {
        let mut results = self.results();
        results.notes_mut().incomplete = Some(cause);
        results
    }
}
