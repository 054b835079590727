//! Captures the log of each test's thread. A failed test prints its log.

use std::cell::RefCell;
use std::io::{self, Write};
use std::sync::Once;

thread_local! {
    static LOG: RefCell<String> = const { RefCell::new(String::new()) };
}

/// Starts an empty log for this thread. Each fixture calls this before any code can log.
///
/// All threads share one subscriber, because tracing decides once for the whole process whether a
/// log statement is enabled.
pub(crate) fn start() {
    static SUBSCRIBER: Once = Once::new();
    SUBSCRIBER.call_once(|| {
        tracing_subscriber::fmt().with_ansi(false).without_time().with_writer(|| LogWriter).init();
    });
    LOG.take();
}

/// Returns how often `text` occurs in this thread's log.
pub(crate) fn count(text: &str) -> usize {
    LOG.with_borrow(|log| log.matches(text).count())
}

/// Returns the number of lines in this thread's log for which `is_match` returns true.
pub(crate) fn count_lines(is_match: impl Fn(&str) -> bool) -> usize {
    LOG.with_borrow(|log| log.lines().filter(|line| is_match(line)).count())
}

struct LogWriter;

impl Write for LogWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let text = String::from_utf8_lossy(bytes);
        print!("{text}");
        LOG.with_borrow_mut(|log| log.push_str(&text));
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
