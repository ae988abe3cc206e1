//! Flame graphs of a running engine.

use std::fs::File;
use std::io::BufWriter;
use std::path::Path;
use std::time::Duration;

use super::{Engine, MessageType};
use crate::Error;

/// The sampling rate: 997 per second of CPU time. A prime number avoids lockstep with the threads' periodic
/// work.
const SAMPLES_PER_SECOND: i32 = 997;

impl<M: MessageType> Engine<M> {
    /// Profiles the process for this long, and writes a flame graph as an SVG file. Each agent is a column
    /// with its name. Profiling costs about 1 % of the throughput.
    ///
    /// # Errors
    /// Returns [`Error::Profile`] if another profile is being recorded, and [`Error::Io`] if the file can't
    /// be written.
    pub fn profile(&self, time: Duration, file: impl AsRef<Path>) -> Result<(), Error> {
        let file = file.as_ref();
        let failed = |error: pprof::Error| Error::Profile { reason: error.to_string() };
        // Create the file first, so that a wrong path is reported immediately.
        let svg = File::create(file).map_err(Error::io("create", file))?;
        // The stack can't be unwound safely if the signal arrives inside these libraries.
        let libraries = ["libc", "libgcc", "pthread", "vdso"];
        let profiler =
            pprof::ProfilerGuardBuilder::default().frequency(SAMPLES_PER_SECOND).blocklist(&libraries);
        let profiler = profiler.build().map_err(failed)?;
        std::thread::sleep(time);
        let report = profiler.report().build().map_err(failed)?;
        report.flamegraph(BufWriter::new(svg)).map_err(failed)
    }
}
