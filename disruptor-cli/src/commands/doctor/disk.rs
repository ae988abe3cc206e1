//! How fast the disk makes events durable.

use std::io::{Seek, SeekFrom, Write};
use std::path::Path;
use std::time::{Duration, Instant};

use rustix::fs::statfs;

use super::Finding;
use crate::failure::{CommandError, Result};
use crate::output::duration;

/// How long the disk is measured.
const MEASURING_TIME: Duration = Duration::from_millis(700);

/// The in-memory file systems, from linux/magic.h.
const IN_MEMORY: [u64; 2] = [0x0102_1994, 0x8584_58f6];

/// Checks the disk that holds a directory. If the directory doesn't exist yet, uses its parent.
pub(super) fn inspect(data: &Path) -> Result<[Finding; 2]> {
    let directory = data.ancestors().find(|directory| directory.is_dir()).unwrap_or(Path::new("."));
    let failed = |error: &dyn std::fmt::Display| {
        let text = format!("cannot write to {}: {error}", directory.display());
        CommandError::failed(text).help("specify the server's data directory with `--data`")
    };
    let system = statfs(directory).map_err(|error| failed(&error))?;
    let free = system.f_bavail.saturating_mul(u64::try_from(system.f_bsize).unwrap_or(0));
    let advice = "a journal that can't be written accepts no events: free up space, or set a `retention`";
    let space = Finding::new("free space", format!("{:.1} GiB", free as f64 / f64::from(1 << 30)))
        .advise(free < 1 << 30, advice);
    if IN_MEMORY.contains(&u64::try_from(system.f_type).unwrap_or(0)) {
        let advice = "events are lost when the machine restarts: choose a directory on a disk";
        return Ok([space, Finding::new("disk", "memory").advise(true, advice)]);
    }
    let (middle, worst) = measure(directory).map_err(|error| failed(&error))?;
    let found = format!("{} for a sync, 1 in 100 {}", duration(middle), duration(worst));
    let advice = "every ack waits this long for the disk: use a disk with a power-safe write cache, and \
                  publish in batches";
    Ok([space, Finding::new("disk", found).advise(middle > 0.002, advice)])
}

/// Returns the median and p99 duration of a write with its sync, in seconds.
fn measure(directory: &Path) -> std::io::Result<(f64, f64)> {
    let mut file = tempfile::tempfile_in(directory)?;
    // The file is preallocated, as in a journal.
    file.write_all(&[1; 1 << 20])?;
    file.sync_all()?;
    let (begun, mut times) = (Instant::now(), vec![]);
    while begun.elapsed() < MEASURING_TIME || times.is_empty() {
        let write = Instant::now();
        file.seek(SeekFrom::Start(times.len() as u64 % 256 * 4096))?;
        file.write_all(&[2; 4096])?;
        file.sync_data()?;
        times.push(write.elapsed().as_secs_f64());
    }
    times.sort_by(f64::total_cmp);
    Ok((times[times.len() / 2], times[times.len() * 99 / 100]))
}
