//! Parses the YAML and JSON that users write, with one set of options and limits.
//!
//! Each text is read twice. The first pass only counts the parser's events, so that input above a
//! limit is refused before it takes memory. The second pass builds the values.

pub(crate) mod limits;
pub(crate) mod outline;
pub(crate) mod value;

use std::borrow::Cow;
use std::io;

use serde::de::DeserializeOwned;
use serde_json::Value;
use serde_saphyr::granit_parser::{self, ErrorKind, Event, Parser, ScanError};
use serde_saphyr::{DuplicateKeyPolicy, NonFiniteFloatPolicy};

pub use self::limits::{Limit, MAX_INPUT_MIB};
use self::limits::{OpenNodes, Usage};
use self::outline::Outline;
use self::value::CompactValue;

/// Parses the files of one input, such as all manifests of a command. The limits apply to these
/// files together.
#[derive(Clone, Debug, Default)]
pub struct YamlReader {
    usage: Usage,
}

/// What the first pass has found out about a text, for the second pass.
#[derive(Default)]
pub(crate) struct Scan {
    /// The number of lines that precede the text in its file.
    lines_before: usize,
    /// The byte offset of each number that is too large for a float.
    overflowing_numbers: Vec<usize>,
}

/// The reason why [`deserialize`] has failed.
#[derive(Debug)]
pub enum YamlError {
    AboveLimit(Limit),
    /// The text is not valid YAML, or does not fit the type. The error may quote the text.
    Invalid(Box<serde_saphyr::Error>),
}

/// The reason why the first pass has stopped.
enum ScanFailure {
    AboveLimit { limit: Limit, line: usize },
    Syntax(ScanError),
}

/// Parses one YAML document into a type, such as the settings of a configuration file.
///
/// A field of the type `String` gets its value as written, such as `0640` or `1.10`.
///
/// # Errors
///
/// Fails if the text is above a limit, is invalid, repeats a key, or does not fit the type.
pub fn deserialize<T: DeserializeOwned>(text: &str) -> Result<T, YamlError> {
    let mut reader = YamlReader::default();
    let text = reader.start_file(text).map_err(|_| YamlError::AboveLimit(Limit::Size))?;
    let scan = match reader.count_events(&text, 0, None) {
        Ok(scan) => scan,
        Err(ScanFailure::AboveLimit { limit, .. }) => return Err(YamlError::AboveLimit(limit)),
        // The second pass stops at the same error, and can show the line.
        Err(ScanFailure::Syntax(_)) => Scan::default(),
    };
    let parse = |text| {
        let mut options = common_options();
        // A field that the type ignores may have the value `.inf`.
        options.non_finite_float_policy = NonFiniteFloatPolicy::AsString;
        serde_saphyr::from_str_with_options::<T>(text, options)
    };
    // The error quotes the text, so it should show no tag that the user has not written.
    parse(&scan.tag_numbers(&text))
        .map_err(|error| YamlError::Invalid(Box::new(parse(&text).err().unwrap_or(error))))
}

impl YamlReader {
    /// Counts the size of the next file, and returns its text without byte-order marks.
    ///
    /// A mark can start any line, because Helm and `cat` join files without decoding them.
    ///
    /// # Errors
    ///
    /// Fails if the files together are larger than [`MAX_INPUT_MIB`].
    pub fn start_file<'t>(&mut self, text: impl Into<Cow<'t, str>>) -> io::Result<Cow<'t, str>> {
        let text = text.into();
        self.usage.add_file(text.len())?;
        if text.starts_with('\u{feff}') || text.contains("\n\u{feff}") {
            return Ok(text.trim_start_matches('\u{feff}').replace("\n\u{feff}", "\n").into());
        }
        Ok(text)
    }

    /// Turns on the limit for each workload, of which `switch` holds several copies.
    pub(crate) fn limit_workloads(&mut self) {
        self.usage.limits_workloads = true;
    }

    /// Fails if the input so far is above a limit once `switch` has replaced this many sidecars.
    pub(crate) fn check_sidecar_count(&self, count: usize) -> Result<(), Limit> {
        self.usage.check_sidecar_count(count)
    }

    /// Runs the first pass over a part of a file, and adds the part to `outline`.
    ///
    /// `lines_before` is the number of lines that precede the part in its file. An error has the
    /// line number in the file, but does not quote the line, which may contain a secret. Its kind
    /// is `FileTooLarge` if the text is above a limit.
    pub(crate) fn scan(
        &mut self,
        text: &str,
        lines_before: usize,
        outline: Option<&mut Outline>,
    ) -> io::Result<Scan> {
        self.count_events(text, lines_before, outline).map_err(|failure| match failure {
            ScanFailure::AboveLimit { limit, line } => {
                let message =
                    format!("YAML above a limit in line {}: {limit}", lines_before + line);
                io::Error::new(io::ErrorKind::FileTooLarge, message)
            }
            ScanFailure::Syntax(error) => {
                let line = lines_before + error.marker().line();
                let message =
                    format!("invalid YAML in line {line}: {}", syntax_reason(text, &error));
                io::Error::new(io::ErrorKind::InvalidData, message)
            }
        })
    }

    fn count_events(
        &mut self,
        text: &str,
        lines_before: usize,
        mut outline: Option<&mut Outline>,
    ) -> Result<Scan, ScanFailure> {
        let mut open_nodes = OpenNodes::default();
        let mut overflowing_numbers = Vec::new();
        let options = granit_parser::options! { emit_comments: false };
        for result in Parser::new_from_str_with_options(text, options) {
            let (event, span) = result.map_err(|error| match error.kind() {
                ErrorKind::RecursionLimitExceeded => {
                    ScanFailure::AboveLimit { limit: Limit::Depth, line: error.marker().line() }
                }
                _ => ScanFailure::Syntax(error),
            })?;
            let line = span.start.line();
            open_nodes.count(&event, line, &mut self.usage).map_err(|limit| {
                let is_about_parent = matches!(limit, Limit::Entries | Limit::WorkloadNodes);
                let line = if is_about_parent { open_nodes.start_line() } else { line };
                ScanFailure::AboveLimit { limit, line }
            })?;
            if let Some(outline) = &mut outline {
                outline.push(&event, lines_before + line);
            }
            if is_overflowing_number(&event) {
                overflowing_numbers.extend(span.start.byte_offset());
            }
        }
        Ok(Scan { lines_before, overflowing_numbers })
    }
}

impl Scan {
    /// Runs the second pass over the scanned text, and returns its documents as Kubernetes reads
    /// them. An error does not quote the text.
    pub(crate) fn parse(&self, text: &str) -> io::Result<Vec<Value>> {
        let mut options = common_options();
        // Charts often repeat a label, and kubectl takes the last value.
        options.duplicate_keys = DuplicateKeyPolicy::LastWins;
        // Kubernetes reads `defaultMode: 0644` as octal.
        options.legacy_octal_numbers = true;
        options.with_snippet = false;
        let documents = serde_saphyr::from_multiple_with_options(&self.tag_numbers(text), options);
        let documents: Vec<CompactValue> = documents.map_err(|error| {
            let line =
                error.location().map(|location| self.lines_before + location.line() as usize);
            let line = line.map(|line| format!(" in line {line}")).unwrap_or_default();
            io::Error::new(io::ErrorKind::InvalidData, format!("invalid YAML{line}"))
        })?;
        let mut values: Vec<_> = documents.into_iter().map(|document| document.0).collect();
        values.shrink_to_fit();
        Ok(values)
    }

    /// Gives the tag `!!str` to each number that is too large for a float. Kubernetes reads such a
    /// value as a string, and kubectl prints the commit hash `1234e567` without quotes.
    fn tag_numbers<'t>(&self, text: &'t str) -> Cow<'t, str> {
        if self.overflowing_numbers.is_empty() {
            return Cow::Borrowed(text);
        }
        let mut tagged_text = String::new();
        let mut copied = 0;
        for &offset in &self.overflowing_numbers {
            tagged_text.extend([&text[copied..offset], "!!str "]);
            copied = offset;
        }
        Cow::Owned(tagged_text + &text[copied..])
    }
}

/// Returns the options for the second pass. The parser's own limits are off, because they start
/// anew for each text, and refuse ordinary files such as a List whose items share one anchor.
fn common_options() -> serde_saphyr::Options {
    let mut options = serde_saphyr::Options::default();
    options.budget = None;
    options.alias_limits.max_total_replayed_events = usize::MAX;
    options.emit_comments = false;
    options
}

fn is_overflowing_number(event: &Event<'_>) -> bool {
    let Event::Scalar { value, style, tag: None, .. } = event else { return false };
    let ends_with_digit = value.ends_with(|character: char| character.is_ascii_digit());
    style.is_plain() && ends_with_digit && value.parse().is_ok_and(f64::is_infinite)
}

/// Returns the reason for a syntax error, without any of the text.
///
/// The reason is a character that looks like a space or a colon, if the line has one. The previous
/// line is searched too, because the parser may notice the character one line late.
fn syntax_reason(text: &str, error: &ScanError) -> String {
    let error_line = error.marker().line();
    for line in text.lines().take(error_line).skip(error_line.saturating_sub(2)) {
        let without_comment = line.split('#').next().unwrap_or_default();
        let key = without_comment.split(": ").next().unwrap_or_default();
        if key.contains('\t') {
            return "expected spaces, got a tab".to_owned();
        }
        if key.contains(['\u{a0}', '\u{3000}']) {
            return "expected spaces, got a no-break or full-width space".to_owned();
        }
        if key.contains('\u{ff1a}') {
            return "expected a colon, got a full-width colon".to_owned();
        }
    }
    match error.kind() {
        ErrorKind::UnexpectedCharacter { .. } => "unexpected character".to_owned(),
        reason => reason.to_string(),
    }
}
