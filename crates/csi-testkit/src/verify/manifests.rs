//! Checks the Kubernetes manifests of a driver, without a cluster.
//!
//! Read the files into [`Manifests`], call [`check_with_notes`], and [read the
//! result](crate#read-the-result) through [`Report::with`].
//!
//! If the manifests do not contain the information that a rule needs, the rule is reported as not
//! tested. Each finding has a name, such as `Deployment/csi-controller/leases`, which is called its
//! case. With that name, [`Options::skip`] can suppress the finding.
//!
//! ```no_run
//! # fn test() -> std::io::Result<()> {
//! use csi_testkit::verify::manifests::{Manifests, Options, check_with_notes};
//!
//! let mut manifests = Manifests::default();
//! manifests.read_named("deploy/driver.yaml", &std::fs::read_to_string("deploy/driver.yaml")?)?;
//! let (report, notes) = check_with_notes(&manifests, None, &Options::default())?;
//! report.with(&notes).assert_passed();
//! # Ok(())
//! # }
//! ```

mod findings;
mod kinds;
mod rules;
mod running_driver;

use std::time::{Duration, Instant};
use std::{fmt, io};

use csi_manifests::input::ManifestFiles;
use csi_manifests::installation::{ArgumentValidator, Installation};
use csi_manifests::objects::{invalid_data, kind_and_name};

use self::findings::RuleFindings;
use self::kinds::{UnknownKind, unknown_kind};
use super::{Notes, Profile, Report, Rule};
use crate::Observation;

/// Returns all rules for manifests, sorted by ID.
pub fn rules() -> impl Iterator<Item = &'static Rule> {
    rules::all().map(|check| &check.rule)
}

/// The Kubernetes objects that deploy one or more drivers.
#[derive(Clone, Default)]
pub struct Manifests {
    input: ManifestFiles,
    /// How long parsing the files took. The report includes this time.
    took: Duration,
}

/// The options for [`check_with_notes`].
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Options {
    /// The rules to skip, such as `CSI-ID-301`, and single findings to suppress, such as
    /// `CSI-ID-301:Deployment/controller/leases`. Entries for rules that are not about manifests
    /// are ignored.
    pub skip: Vec<String>,
    /// The set of rules to apply. Only [`Profile::Kubernetes`] has rules for manifests.
    pub profile: Profile,
    /// The command line parser of the `csi-identity` CLI, which checks the arguments of containers
    /// that run csi-identity.
    #[doc(hidden)]
    pub parser: Option<ArgumentValidator>,
}

impl Manifests {
    /// Adds the objects in the text of one YAML or JSON file. An object replaces an earlier object
    /// with the same kind, namespace and name.
    ///
    /// If the text comes from a file, prefer [`read_named`](Self::read_named).
    ///
    /// # Errors
    ///
    /// Fails if the text is neither YAML nor JSON, or is a Helm template that is not rendered. Also
    /// fails if the files together are above a limit, such as 64 MiB.
    pub fn read(&mut self, text: &str) -> io::Result<()> {
        self.read_file(None, text)
    }

    /// Adds the objects of one file like [`read`](Self::read), and records the file's name so that
    /// findings can show it.
    ///
    /// # Errors
    ///
    /// Fails in the same cases as [`read`](Self::read).
    pub fn read_named(&mut self, name: &str, text: &str) -> io::Result<()> {
        self.read_file(Some(name), text)
    }

    fn read_file(&mut self, name: Option<&str>, text: &str) -> io::Result<()> {
        let started = Instant::now();
        self.input.read(name, text)?;
        self.took += started.elapsed();
        Ok(())
    }
}

/// Shows only the number of objects, because manifests can contain Secrets.
impl fmt::Debug for Manifests {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Manifests({} objects)", self.input.objects.len())
    }
}

/// Checks the manifests, and returns only the report. Prefer [`check_with_notes`], whose notes add
/// the location and the exact fix of each finding.
///
/// # Errors
///
/// Fails if the manifests contain no pod of a CSI driver, if their `$(NAME)` references expand
/// to more than 32 MiB, or
/// if the profile is not Kubernetes.
pub fn check(
    manifests: &Manifests,
    driver: Option<&Observation>,
    options: &Options,
) -> io::Result<Report> {
    check_with_notes(manifests, driver, options).map(|(report, _)| report)
}

/// Checks the manifests, and returns the report and its notes. Pass the notes to [`Report::with`]
/// to [read the result](crate#read-the-result).
///
/// If you pass the observation of a running driver, the manifests are also compared with the
/// driver's name and capabilities.
///
/// # Errors
///
/// Fails if the manifests contain no pod of a CSI driver, if their `$(NAME)` references expand
/// to more than 32 MiB, or
/// if the profile is not Kubernetes.
pub fn check_with_notes(
    manifests: &Manifests,
    driver: Option<&Observation>,
    options: &Options,
) -> io::Result<(Report, Notes)> {
    if options.profile != Profile::Kubernetes {
        let reason = "manifests can be checked only with the profile kubernetes";
        return Err(io::Error::new(io::ErrorKind::InvalidInput, reason));
    }
    let started = Instant::now();
    let input = &manifests.input;
    let mut installation = Installation::new(&input.objects, driver.map(|driver| driver as _))?;
    installation.ignored_yaml = &input.ignored_yaml;
    installation.parser = options.parser;
    if !installation.has_driver_pod() {
        return Err(no_driver_pod_error(input));
    }
    let locate = input.locator();
    let mut notes = Notes::default();
    let mut rows = Vec::new();
    for check in rules::all() {
        let rule = &check.rule;
        if options.skip.iter().any(|entry| entry.eq_ignore_ascii_case(rule.id)) {
            continue;
        }
        let mut findings = RuleFindings::default();
        (check.test)(&installation, &mut findings);
        let accepted = accepted_cases(&options.skip, rule);
        rows.push(findings.into_row(rule, &accepted, &locate, &mut notes));
    }
    let took = manifests.took + started.elapsed();
    Ok((Report { plugin: installation.title(), rows, strict: false, took }, notes))
}

/// Returns the names of the findings of `rule` that the user has suppressed. Each is the part after
/// the colon in an entry of [`Options::skip`], such as `CSI-ID-301:Deployment/controller/leases`.
fn accepted_cases<'a>(skip: &'a [String], rule: &Rule) -> Vec<&'a str> {
    skip.iter()
        .filter_map(|entry| entry.split_once(':'))
        .filter(|(id, _)| id.eq_ignore_ascii_case(rule.id))
        .map(|(_, case)| case)
        .collect()
}

/// Returns the error for manifests without a pod of a CSI driver, with a hint about the likely
/// cause.
fn no_driver_pod_error(input: &ManifestFiles) -> io::Error {
    let ignored_yaml = input.ignored_yaml.iter().find(|ignored| !ignored.is_override);
    let misspelling = input.objects.iter().find_map(|object| match unknown_kind(object)? {
        UnknownKind::Misspelled(kind) => Some(format!("{} may mean {kind}", kind_and_name(object))),
        UnknownKind::Unlisted => None,
    });
    let hint = match (ignored_yaml, misspelling) {
        (Some(ignored), _) => format!("at {}, {}", ignored.location, ignored.message),
        (None, Some(misspelling)) => misspelling,
        (None, None) => "pass subdirectories too, or the output of `kubectl get -o yaml` if an \
                         operator creates the pods"
            .to_owned(),
    };
    invalid_data(format!(
        "expected the pods of a CSI driver in the manifests, got {} other objects; {}",
        input.objects.len(),
        super::printable(&hint)
    ))
}
