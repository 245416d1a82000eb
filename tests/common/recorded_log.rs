//! [`RecordedLog`]: what the library logs on this thread.

use std::{
    io,
    sync::{Arc, Mutex},
};

use tracing::{Dispatch, Level, subscriber::DefaultGuard};
use tracing_subscriber::{filter::Targets, fmt, layer::SubscriberExt as _};

/// Records until it is dropped.
pub(crate) struct RecordedLog {
    lines: Lines,
    _default: DefaultGuard,
    /// With a single dispatcher, tracing lets the first thread that reaches an event decide whether any thread wants it.
    _second: Dispatch,
}

#[derive(Clone, Default)]
struct Lines(Arc<Mutex<Vec<String>>>);

impl io::Write for Lines {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        self.0.lock().unwrap().push(String::from_utf8_lossy(line).trim().to_owned());
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl RecordedLog {
    pub(crate) fn start() -> Self {
        let second = Dispatch::new(tracing_subscriber::registry());
        let lines = Lines::default();
        let writer = lines.clone();
        let subscriber = tracing_subscriber::registry()
            .with(fmt::layer().without_time().with_ansi(false).with_writer(move || writer.clone()))
            .with(Targets::new().with_target("leasehold", Level::INFO));
        Self { lines, _default: tracing::subscriber::set_default(subscriber), _second: second }
    }

    /// Removes and returns the lines with this text.
    pub(crate) fn take(&self, text: &str) -> Vec<String> {
        self.lines.0.lock().unwrap().extract_if(.., |line| line.contains(text)).collect()
    }

    /// Checks that the warnings and errors since the last call are one for each of these texts.
    #[track_caller]
    pub(crate) fn assert_warnings(&self, expected: &[&str]) {
        let found = [self.take("WARN"), self.take("ERROR")].concat();
        let have_texts = found.iter().zip(expected).all(|(line, text)| line.contains(text));
        assert!(found.len() == expected.len() && have_texts, "expected {expected:?}, found {found:#?}");
    }
}
