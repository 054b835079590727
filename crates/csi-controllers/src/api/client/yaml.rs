//! Parses the YAML of kubeconfigs and login plugins, with the same options and limits for both.
//!
//! csi-manifests does this for all other files. This crate cannot share that code, because it uses
//! kube's version of the parser, so that a driver contains only one YAML parser.

use serde::de::DeserializeOwned;
use serde_saphyr::budget::BudgetBreach;
use serde_saphyr::granit_parser::ErrorKind;
use serde_saphyr::{
    DuplicateKeyPolicy, Error, ExternalMessageSource, NonFiniteFloatPolicy, Options,
};

const MAX_DEPTH: usize = 64;
/// The limit on the keys and values of a file, including those that aliases repeat. A cluster with
/// its user and context has about 40.
const MAX_NODES: usize = 1_000_000;
/// The limit on the text of all keys and values, including the text that aliases repeat.
const MAX_TEXT_MIB: usize = 64;

/// Parses the YAML documents of a file. The error quotes nothing, because the file has secrets.
pub(super) fn parse_documents<T: DeserializeOwned>(text: &str) -> Result<Vec<T>, String> {
    serde_saphyr::from_multiple_with_options(text, options()).map_err(|error| {
        let line = error.location().map(|location| format!(" in line {}", location.line()));
        let line = line.unwrap_or_default();
        describe(&error, &line)
    })
}

fn options() -> Options {
    let mut options = Options::default();
    options.duplicate_keys = DuplicateKeyPolicy::LastWins;
    // The parser would refuse a long block of comment lines.
    options.emit_comments = false;
    // A field that we ignore may have a commit hash that looks like a huge float, such as 1234e567.
    options.non_finite_float_policy = NonFiniteFloatPolicy::AsString;
    options.with_snippet = false;
    // The three limits of this module bound everything that the other limits count.
    options.alias_limits.max_total_replayed_events = usize::MAX;
    options.budget = serde_saphyr::budget! {
        max_depth: MAX_DEPTH,
        max_nodes: MAX_NODES,
        max_recorded_anchor_events: MAX_NODES,
        max_total_scalar_bytes: MAX_TEXT_MIB << 20,
        max_recorded_anchor_bytes: MAX_TEXT_MIB << 20,
        max_aliases: usize::MAX,
        max_anchors: usize::MAX,
        max_documents: usize::MAX,
        max_events: usize::MAX,
        max_merge_keys: usize::MAX,
        enforce_alias_anchor_ratio: false,
    };
    options
}

/// Describes an error of the parser, with only those reasons that cannot quote the file.
fn describe(error: &Error, line: &str) -> String {
    let above = |limit: String| format!("YAML above a limit{line}: expected at most {limit}");
    let too_deep = || above(format!("{MAX_DEPTH} levels of nesting"));
    match error {
        Error::AliasError { error, .. } => describe(error, line),
        Error::Budget { breach: BudgetBreach::Depth { .. }, .. } => too_deep(),
        Error::Budget {
            breach: BudgetBreach::ScalarBytes { .. } | BudgetBreach::RecordedAnchorBytes { .. },
            ..
        } => above(format!("{MAX_TEXT_MIB} MiB of text, with what aliases repeat")),
        Error::Budget { .. } => {
            above(format!("{MAX_NODES} keys and values, with those that aliases repeat"))
        }
        Error::ExternalMessage { source, .. }
            if let ExternalMessageSource::Parser(error) = &**source =>
        {
            match error.kind() {
                ErrorKind::RecursionLimitExceeded => too_deep(),
                ErrorKind::UnexpectedCharacter { .. } => {
                    format!("invalid YAML{line}: unexpected character")
                }
                reason => format!("invalid YAML{line}: {reason}"),
            }
        }
        _ => format!("invalid YAML or value{line}"),
    }
}
