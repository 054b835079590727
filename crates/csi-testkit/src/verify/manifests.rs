//! Checks the Kubernetes manifests of a driver, without a cluster.
//!
//! What the manifests cannot show is reported as not tested. Each finding starts with its case, such
//! as `Deployment/csi-controller/leases`, by which [`Options::skip`] can accept it.
//!
//! ```no_run
//! # fn test() -> std::io::Result<()> {
//! use csi_testkit::verify::manifests::{Manifests, Options, check};
//!
//! let mut manifests = Manifests::default();
//! manifests.read(&std::fs::read_to_string("deploy/driver.yaml")?)?;
//! check(&manifests, None, &Options::default())?.assert_passed();
//! # Ok(())
//! # }
//! ```

mod declared;
mod findings;
mod flags;
mod image;
mod installation;
mod needs;
mod paths;
mod rbac;
mod rules;
mod sidecar;
#[doc(hidden)]
pub mod switch;
mod workload;

use std::collections::HashSet;
use std::time::{Duration, Instant};
use std::{fmt, io};

use serde_json::Value;

use self::findings::Findings;
use self::installation::Installation;
use super::objects::{self, invalid, name, namespace, text};
use super::{Profile, Report, Row, Rule};
use crate::Observation;

/// Returns all rules for manifests.
pub fn rules() -> impl Iterator<Item = &'static Rule> {
    rules::all().map(|check| &check.rule)
}

/// The Kubernetes objects that deploy one or more drivers.
#[derive(Clone, Default)]
pub struct Manifests {
    objects: Vec<Value>,
    took: Duration,
}

/// How to check manifests.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Options {
    /// Rules to leave out, as `CSI-ID-301`, and findings to accept, as `CSI-ID-301:CASE`. Entries for
    /// the other rules of `verify` have no effect here.
    pub skip: Vec<String>,
    /// Set of rules to apply. Only [`Profile::Kubernetes`] has rules for manifests.
    pub profile: Profile,
}

impl Manifests {
    /// Adds the objects of one YAML or JSON file. An object replaces an earlier object with the same
    /// kind, namespace and name.
    ///
    /// # Errors
    ///
    /// Fails if the text is neither YAML nor JSON, or is a Helm template that is not rendered.
    pub fn read(&mut self, file: &str) -> io::Result<()> {
        let started = Instant::now();
        let file = without_crds(file);
        let read = objects::read(&file);
        objects::reject_template(&file, read.as_deref().ok())?;
        self.objects.extend(read?.into_iter().filter(|object| object["kind"].is_string()));
        let mut seen = HashSet::new();
        self.objects.reverse();
        self.objects.retain(|object| {
            let key = [text(&object["kind"]), namespace(object).unwrap_or_default(), name(object)];
            name(object).is_empty() || seen.insert(key.map(str::to_owned))
        });
        self.objects.reverse();
        self.took += started.elapsed();
        Ok(())
    }
}

/// Shows no content, because manifests contain Secrets.
impl fmt::Debug for Manifests {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Manifests({} objects)", self.objects.len())
    }
}

/// Checks the manifests. With the observation of a running driver, it also compares the manifests with
/// the driver's name and capabilities.
///
/// # Errors
///
/// Fails if the manifests contain no part of a CSI driver, or if the profile is not Kubernetes.
pub fn check(
    manifests: &Manifests,
    driver: Option<&Observation>,
    options: &Options,
) -> io::Result<Report> {
    if options.profile != Profile::Kubernetes {
        let reason = "manifests can be checked only with the profile kubernetes";
        return Err(io::Error::new(io::ErrorKind::InvalidInput, reason));
    }
    let started = Instant::now();
    let installation = Installation::new(&manifests.objects, driver);
    if installation.is_empty() {
        return Err(invalid(format!(
            "expected a CSIDriver or a pod with CSI sidecars in the manifests, got {} other objects; \
             if an operator creates the pods, pass the output of `kubectl get -o yaml`",
            manifests.objects.len()
        )));
    }
    let mut rows = Vec::new();
    for check in rules::all() {
        let mut accepted = Vec::new();
        let mut is_skipped = false;
        for entry in &options.skip {
            match entry.split_once(':') {
                Some((id, case)) if id.eq_ignore_ascii_case(check.rule.id) => accepted.push(case),
                _ => is_skipped |= entry.eq_ignore_ascii_case(check.rule.id),
            }
        }
        if !is_skipped {
            let mut findings = Findings::default();
            (check.run)(&installation, &mut findings);
            rows.push(Row { rule: &check.rule, result: findings.into_result(&accepted) });
        }
    }
    let took = manifests.took + started.elapsed();
    Ok(Report { plugin: installation.title(), rows, strict: false, took })
}

/// Empties the documents with CustomResourceDefinitions. The line numbers stay.
fn without_crds(file: &str) -> String {
    let documents = file.split("\n---").map(|document| {
        if objects::is_crd(document) {
            "\n".repeat(document.matches('\n').count())
        } else {
            document.to_owned()
        }
    });
    documents.collect::<Vec<_>>().join("\n---")
}
