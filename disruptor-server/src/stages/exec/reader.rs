//! Finds out whether a program is blocked reading its standard input, which means that it has written all
//! that it will write for the lines so far. Linux shows this in `/proc/PID/task/TID/syscall`; see proc(5).
//!
//! Programs with an event loop, such as those of Node.js, never block there.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;

/// How that file begins during `read` and `readv` of descriptor 0. The numbers are those of x86-64, and those
/// that aarch64 and later architectures share.
const READS: [&[u8]; 2] =
    if cfg!(target_arch = "x86_64") { [b"0 0x0 ", b"19 0x0 "] } else { [b"63 0x0 ", b"65 0x0 "] };

/// A thread that was seen reading the pipe.
#[derive(Debug)]
pub(super) struct Reader(File);

impl Reader {
    /// Looks for such a thread in a process, and in those that were started after it: it may be a wrapper
    /// script. `pipe` is the inode of the pipe.
    pub(super) fn find(process: u32, pipe: u64) -> Option<Self> {
        let pipe = format!("pipe:[{pipe}]");
        let find_in = |process: u32| {
            let directory = Path::new("/proc").join(process.to_string());
            fs::read_link(directory.join("fd/0")).ok().filter(|input| input == Path::new(&pipe))?;
            let threads = fs::read_dir(directory.join("task")).ok()?.flatten();
            let calls = threads.filter_map(|thread| File::open(thread.path().join("syscall")).ok());
            calls.map(Self).find(Self::is_reading)
        };
        find_in(process).or_else(|| {
            let entries = fs::read_dir("/proc").ok()?.flatten();
            let all = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
            all.filter(|other| *other > process).find_map(find_in)
        })
    }

    pub(super) fn is_reading(&self) -> bool {
        let mut call = [0; 8];
        self.0.read_at(&mut call, 0).is_ok() && READS.iter().any(|read| call.starts_with(read))
    }
}
