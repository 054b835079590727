//! Sets up the log, and writes the results of all commands to stdout as text or JSON.

use std::borrow::Cow;
use std::io::{self, IsTerminal, Write};

use clap::ValueEnum;
pub(crate) use csi_identity::printable;
use rustix::termios::tcgetwinsize;
use serde::Serialize;
use tracing::Level;
use tracing_subscriber::Layer;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;

/// The format in which a command prints its result or its log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub(crate) enum OutputFormat {
    #[default]
    Text,
    Json,
}

/// Sets up the log on stderr. `verbose` is the number of `--verbose` flags.
pub(crate) fn init_logging(verbose: u8, quiet: bool, format: OutputFormat) {
    let (own_level, dependency_level) = match verbose {
        0 if quiet => (Level::ERROR, Level::ERROR),
        0 => (Level::INFO, Level::WARN),
        1 => (Level::DEBUG, Level::WARN),
        _ => (Level::TRACE, Level::DEBUG),
    };
    let noisy_level = if verbose < 2 { Level::ERROR } else { dependency_level };
    let filter = Targets::new()
        .with_target("csi_controllers", own_level)
        .with_target("csi_identity", own_level)
        .with_target("csi_testkit", own_level)
        .with_target("grpc_socket", own_level)
        // kube_runtime repeats at each retry the error that the controllers log once.
        .with_target("kube_runtime", noisy_level)
        // With insecure-skip-tls-verify, kube_client warns at each connection.
        .with_target("kube_client::client::tls", noisy_level)
        .with_default(dependency_level);
    let layer = tracing_subscriber::fmt::layer().with_writer(io::stderr);
    let layer = match format {
        OutputFormat::Text => layer.with_ansi(has_colors(&io::stderr())).boxed(),
        OutputFormat::Json => layer.json().flatten_event(true).boxed(),
    };
    tracing_subscriber::registry().with(layer.with_filter(filter)).init();
}

/// Returns the writer for a command's results. If the reader closes the pipe, as `| head` does,
/// further output is discarded, so that the exit code still reports the command's result.
pub(crate) fn stdout() -> impl Write {
    DiscardOnBrokenPipe(Some(io::stdout().lock()))
}

/// A writer that discards all output after the first broken pipe error. The inner writer is `None`
/// from then on.
struct DiscardOnBrokenPipe<W>(Option<W>);

impl<W: Write> Write for DiscardOnBrokenPipe<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let Some(out) = &mut self.0 else { return Ok(bytes.len()) };
        match out.write(bytes) {
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => {
                self.0 = None;
                Ok(bytes.len())
            }
            result => result,
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.as_mut().map_or(Ok(()), Write::flush)
    }
}

/// Returns whether to colour a stream: the stream must be a terminal, and the user must not have
/// set `NO_COLOR` (see <https://no-color.org>).
fn has_colors(stream: &impl IsTerminal) -> bool {
    stream.is_terminal() && std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty())
}

/// The words that describe an outcome, such as `passed`, each with the ANSI code of its colour.
const OUTCOME_COLORS: [(&str, u8); 13] = [
    ("MUST", 31),
    ("BREAKS", 31),
    ("ADVICE", 33),
    ("passed", 32),
    ("failed", 31),
    ("works", 32),
    ("waits", 33),
    ("fails", 31),
    ("exits", 31),
    ("refuses", 31),
    ("refused", 31),
    ("registered", 32),
    ("restarts", 31),
];

/// Wraps long lines, and colours the first result word of each line, such as `passed` or `failed`.
/// Indented lines are not coloured. Returns the text unchanged if stdout is not a terminal.
pub(crate) fn format_for_terminal(text: &str) -> Cow<'_, str> {
    let stdout = io::stdout();
    let Ok(size) = tcgetwinsize(&stdout) else { return text.into() };
    let has_colors = has_colors(&stdout);
    let format_line = |line: &str| {
        let line = wrap_line(line, size.ws_col.into());
        let is_detail = line.starts_with(' ');
        if has_colors && !is_detail { color_outcome(line) } else { line }
    };
    text.split_inclusive('\n').map(format_line).collect()
}

/// Colours the first word of the line that is listed in [`OUTCOME_COLORS`].
fn color_outcome(line: String) -> String {
    let outcome = line
        .split(|character: char| !character.is_alphanumeric())
        .find_map(|word| OUTCOME_COLORS.iter().find(|(outcome, _)| *outcome == word));
    match outcome {
        Some((word, code)) => line.replacen(word, &format!("\x1b[{code}m{word}\x1b[0m"), 1),
        None => line,
    }
}

/// Wraps a line between words to fit `width`. If the line is a table row, with columns separated by
/// two spaces, the continuation is indented to the start of the last column.
pub(crate) fn wrap_line(line: &str, width: usize) -> String {
    let last_column = line.rfind("  ").map_or(0, |gap| gap + 2);
    let indent = if last_column * 2 < width { last_column } else { 0 };
    let mut wrapped = String::new();
    let mut column = 0;
    for word in line.split_inclusive(' ') {
        let is_too_long = column + word.trim_end().chars().count() > width;
        if width > 0 && column > last_column && is_too_long {
            wrapped.truncate(wrapped.trim_end().len());
            wrapped += "\n";
            wrapped += &" ".repeat(indent);
            column = indent;
        }
        wrapped += word;
        column += word.chars().count();
    }
    wrapped
}

/// Writes a value as indented JSON, with all control characters escaped.
pub(crate) fn write_json(out: &mut dyn Write, value: &impl Serialize) -> io::Result<()> {
    let mut json = serde_json::to_string_pretty(value)?;
    // JSON allows these control characters unescaped, but terminals interpret some of them.
    for control in '\u{7f}'..='\u{9f}' {
        if json.contains(control) {
            json = json.replace(control, &format!("\\u{:04x}", u32::from(control)));
        }
    }
    writeln!(out, "{json}")
}

#[cfg(test)]
mod tests {
    use super::wrap_line;

    #[test]
    fn a_table_row_that_is_wider_than_the_terminal_wraps_within_its_last_column() {
        assert_eq!(wrap_line("  fix   Use lower case.\n", 80), "  fix   Use lower case.\n");
        assert_eq!(
            wrap_line("  fix   Use lower case.\n", 18),
            "  fix   Use lower\n        case.\n"
        );
        assert_eq!(wrap_line("name       works\n", 12), "name       works\n");
        assert_eq!(wrap_line("a-very-long-word b", 4), "a-very-long-word\nb");
    }
}
