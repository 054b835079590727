//! What all commands share: the log, and results on stdout.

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

/// Format of results and of the log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub(crate) enum OutputFormat {
    #[default]
    Text,
    Json,
}

/// Logs to stderr.
pub(crate) fn init_logging(verbose: u8, quiet: bool, format: OutputFormat) {
    let (ours, others) = match verbose {
        0 if quiet => (Level::ERROR, Level::ERROR),
        0 => (Level::INFO, Level::WARN),
        1 => (Level::DEBUG, Level::WARN),
        _ => (Level::TRACE, Level::DEBUG),
    };
    let filter = Targets::new()
        .with_target("csi_controllers", ours)
        .with_target("csi_identity", ours)
        .with_target("csi_testkit", ours)
        .with_target("grpc_socket", ours)
        // It repeats at each retry what the controllers say once.
        .with_target("kube_runtime", if verbose < 2 { Level::ERROR } else { others })
        // With insecure-skip-tls-verify, it warns at each connection.
        .with_target("kube_client::client::tls", if verbose < 2 { Level::ERROR } else { others })
        .with_default(others);
    let layer = tracing_subscriber::fmt::layer().with_writer(io::stderr);
    let layer = match format {
        OutputFormat::Text => layer.with_ansi(has_colors(&io::stderr())).boxed(),
        OutputFormat::Json => layer.json().flatten_event(true).boxed(),
    };
    tracing_subscriber::registry().with(layer.with_filter(filter)).init();
}

/// Standard output for results. Once its reader is gone, as with `| head`, the rest is dropped, so
/// that the exit code still tells the result.
pub(crate) fn stdout() -> impl Write {
    DiscardOnBrokenPipe(Some(io::stdout().lock()))
}

struct DiscardOnBrokenPipe<W>(Option<W>);

impl<W: Write> Write for DiscardOnBrokenPipe<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match self.0.as_mut().map(|out| out.write(bytes)) {
            Some(Err(error)) if error.kind() == io::ErrorKind::BrokenPipe => {
                self.0 = None;
                Ok(bytes.len())
            }
            Some(result) => result,
            None => Ok(bytes.len()),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.as_mut().map_or(Ok(()), Write::flush)
    }
}

/// Whether a stream shows colours, unless the user does not want them (see <https://no-color.org>).
fn has_colors(stream: &impl IsTerminal) -> bool {
    stream.is_terminal() && std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty())
}

/// Words that tell how something went, and the ANSI code of their colour.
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

/// Fits text to the terminal, if stdout is one: long lines are wrapped, and the first word that
/// tells how something went gets its colour. Indented lines are details and have none.
pub(crate) fn format_for_terminal(text: &str) -> Cow<'_, str> {
    let stdout = io::stdout();
    let Ok(size) = tcgetwinsize(&stdout) else { return text.into() };
    let has_colors = has_colors(&stdout);
    let fit = |line: &str| {
        let line = wrap_line(line, size.ws_col.into());
        let words = line.split(|c: char| !c.is_alphanumeric());
        let found =
            words.filter_map(|word| OUTCOME_COLORS.iter().find(|(known, _)| *known == word)).next();
        match found.filter(|_| has_colors && !line.starts_with(' ')) {
            Some((word, code)) => line.replacen(word, &format!("\x1b[{code}m{word}\x1b[0m"), 1),
            None => line,
        }
    };
    text.split_inclusive('\n').map(fit).collect()
}

/// Breaks a line between words, and indents the rest as far as the last column of the line.
fn wrap_line(line: &str, width: usize) -> String {
    let last_column = line.rfind("  ").map_or(0, |gap| gap + 2);
    let indent = if last_column * 2 < width { last_column } else { 0 };
    let (mut wrapped, mut column) = (String::new(), 0);
    for word in line.split_inclusive(' ') {
        if width > 0 && column > last_column && column + word.trim_end().chars().count() > width {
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

/// Writes a result as indented JSON.
pub(crate) fn write_json(out: &mut dyn Write, value: &impl Serialize) -> io::Result<()> {
    let mut json = serde_json::to_string_pretty(value)?;
    // JSON allows these as they are, but terminals obey some of them.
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
    fn a_wrapped_line_is_indented_to_its_last_column() {
        assert_eq!(wrap_line("  fix   Use lower case.\n", 80), "  fix   Use lower case.\n");
        assert_eq!(
            wrap_line("  fix   Use lower case.\n", 18),
            "  fix   Use lower\n        case.\n"
        );
        assert_eq!(wrap_line("name       works\n", 12), "name       works\n");
        assert_eq!(wrap_line("a-very-long-word b", 4), "a-very-long-word\nb");
    }
}
