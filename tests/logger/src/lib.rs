//! A subscriber that passes its lines to a closure while it holds a lock, like the usual writer of
//! `tracing_subscriber`.

use std::io::{self, Write};
use std::sync::Mutex;

/// Passes each line to a closure.
struct Lines<F>(F);

impl<F: FnMut(&str)> Write for Lines<F> {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        (self.0)(&String::from_utf8_lossy(line));
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Installs this closure as the process-wide log writer.
///
/// # Panics
/// If there is a global subscriber already.
pub fn log_by(write: impl FnMut(&str) + Send + 'static) {
    let writer = Mutex::new(Lines(write));
    let subscriber = tracing_subscriber::fmt().with_ansi(false).without_time().with_writer(writer).finish();
    tracing::subscriber::set_global_default(subscriber).expect("there is no other");
}
