//! Parses the YAML and JSON that users write, with one set of options and limits.
//!
//! Manifests get the values that Kubernetes reads, so that `switch` can write them back unchanged.

mod limits;
pub(crate) mod outline;
mod scalar;
mod value;

use std::borrow::Cow;
use std::io;

use serde::de::DeserializeOwned;
use serde_json::Value;
use serde_saphyr::NonFiniteFloatPolicy;
use serde_saphyr::granit_parser::{self, ErrorKind, Event, Parser, ScanError, Span};

pub use self::limits::{Limit, MAX_INPUT_MIB};
use self::limits::{OpenNodes, Usage};
use self::outline::Outline;
use self::value::ValueBuilder;

/// Parses the files of one input, such as all manifests of a command. The limits apply to these
/// files together.
#[derive(Clone, Debug, Default)]
pub struct YamlReader {
    usage: Usage,
}

/// The reason why [`deserialize`] has failed.
#[derive(Debug)]
pub enum YamlError {
    AboveLimit(Limit),
    /// The text is not valid YAML, or does not fit the type. The error may quote the text.
    Invalid(Box<serde_saphyr::Error>),
}

/// The reason why [`YamlReader::read_events`] has stopped.
enum Failure {
    AboveLimit(Limit),
    Invalid(String),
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
    // The parser would turn a commit hash such as `1234e567` into an infinite number.
    let mut tagged_text = String::new();
    let mut copied = 0;
    let result = reader.read_events(&text, |event, span| {
        if is_overflowing_number(event)
            && let Some(offset) = span.start.byte_offset()
        {
            tagged_text.extend([&text[copied..offset], "!!str "]);
            copied = offset;
        }
        Ok(())
    });
    // The parser stops at a syntax error again, and then shows the line.
    if let Err((Failure::AboveLimit(limit), _)) = result {
        return Err(YamlError::AboveLimit(limit));
    }
    tagged_text += &text[copied..];
    let parse = |text| {
        let mut options = serde_saphyr::Options::default();
        // The parser's own limits refuse ordinary files, such as those with many aliases.
        options.budget = None;
        options.alias_limits.max_total_replayed_events = usize::MAX;
        options.emit_comments = false;
        // A field that the type ignores may have the value `.inf`.
        options.non_finite_float_policy = NonFiniteFloatPolicy::AsString;
        serde_saphyr::from_str_with_options::<T>(text, options)
    };
    // The error quotes the text, so it should show no tag that the user has not written.
    parse(&tagged_text)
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
    pub fn start_file<'t>(&mut self, text: &'t str) -> io::Result<Cow<'t, str>> {
        self.usage.add_file(text.len())?;
        if text.starts_with('\u{feff}') || text.contains("\n\u{feff}") {
            return Ok(text.trim_start_matches('\u{feff}').replace("\n\u{feff}", "\n").into());
        }
        Ok(text.into())
    }

    /// Returns one document as Kubernetes reads it, and adds the document to `outline`. An empty
    /// document is null.
    ///
    /// `lines_before` is the number of lines that precede the document in its file. An error has
    /// the line number in the file, but does not quote the line, which may contain a secret. Its
    /// kind is `FileTooLarge` if the text is above a limit.
    pub(crate) fn parse(
        &mut self,
        text: &str,
        lines_before: usize,
        mut outline: Option<&mut Outline>,
    ) -> io::Result<Value> {
        // Kubernetes ends each line with LF instead of CRLF or nothing, and only then parses it.
        let mut text = Cow::from(text);
        if text.contains("\r\r\n") {
            text = text.replace("\r\n", "\n").into();
        }
        if text.ends_with([' ', '\t']) {
            text += "\n";
        }
        let text = &*text;
        let mut builder = ValueBuilder::default();
        let result = self.read_events(text, |event, span| {
            if let Some(outline) = &mut outline {
                outline.push(event, lines_before + span.start.line());
            }
            let following_text = span.end.byte_offset().and_then(|end| text.get(end..));
            builder.push(event, following_text.unwrap_or_default())
        });
        let Err((failure, line)) = result else { return Ok(builder.root.unwrap_or_default()) };
        let line = lines_before + line;
        Err(match failure {
            Failure::AboveLimit(limit) => io::Error::new(
                io::ErrorKind::FileTooLarge,
                format!("YAML above a limit in line {line}: {limit}"),
            ),
            Failure::Invalid(reason) => io::Error::new(
                io::ErrorKind::InvalidData,
                format!("invalid YAML in line {line}: {reason}"),
            ),
        })
    }

    /// Passes each event that is within the limits to `visit`. An error has the line in the text.
    fn read_events(
        &mut self,
        text: &str,
        mut visit: impl FnMut(&Event<'_>, Span) -> Result<(), &'static str>,
    ) -> Result<(), (Failure, usize)> {
        let mut open_nodes = OpenNodes::default();
        let options = granit_parser::options! { emit_comments: false, emit_anchor_events: true };
        for result in Parser::new_from_str_with_options(text, options) {
            let (event, span) = result.map_err(|error| {
                let failure = match error.kind() {
                    ErrorKind::RecursionLimitExceeded => Failure::AboveLimit(Limit::Depth),
                    _ => Failure::Invalid(syntax_reason(text, &error)),
                };
                (failure, error.marker().line())
            })?;
            let line = span.start.line();
            let counted = open_nodes.count(&event, &mut self.usage);
            counted.map_err(|limit| (Failure::AboveLimit(limit), line))?;
            visit(&event, span).map_err(|reason| (Failure::Invalid(reason.to_owned()), line))?;
        }
        Ok(())
    }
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
