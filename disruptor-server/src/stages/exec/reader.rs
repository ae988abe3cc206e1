//! Detects whether a program is blocked reading its standard input. If it is, the program has written all its
//! output for the lines sent so far. Linux shows this in `/proc/PID/task/TID/syscall`; see proc(5).
//!
//! Programs with an event loop, such as Node.js programs, never block in a read.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Child;

/// How the `syscall` file begins during a `read` or `readv` of descriptor 0. x86-64 has its own syscall
/// numbers, while aarch64 and later architectures share a common set.
const STDIN_READ_PREFIXES: [&[u8]; 2] =
    if cfg!(target_arch = "x86_64") { [b"0 0x0 ", b"19 0x0 "] } else { [b"63 0x0 ", b"65 0x0 "] };

/// A thread that was seen reading the pipe, represented by its open `syscall` file.
#[derive(Debug)]
pub(super) struct InputThread(File);

impl InputThread {
    /// Searches for a thread that is blocked reading the standard input of `program` right now.
    pub(super) fn find(program: &Child) -> Option<Self> {
        let process = program.id();
        // This is what the link `/proc/PID/fd/0` points to if the standard input is that pipe.
        let pipe = format!("pipe:[{}]", rustix::fs::fstat(program.stdin.as_ref()?).ok()?.st_ino);
        if let Some(thread) = Self::find_in(process, &pipe) {
            return Some(thread);
        }
        // The program may be a wrapper script whose child reads the pipe. So search the processes that were
        // started after it, which are taken to be those with a higher id.
        let entries = fs::read_dir("/proc").ok()?.flatten();
        let processes = entries.filter_map(|entry| entry.file_name().to_str()?.parse::<u32>().ok());
        processes.filter(|other| *other > process).find_map(|later| Self::find_in(later, &pipe))
    }

    /// Searches the threads of one process, if its standard input is the pipe with this name.
    fn find_in(process: u32, pipe: &str) -> Option<Self> {
        let directory = Path::new("/proc").join(process.to_string());
        if fs::read_link(directory.join("fd/0")).ok()? != Path::new(pipe) {
            return None;
        }
        let threads = fs::read_dir(directory.join("task")).ok()?.flatten();
        let syscall_files = threads.filter_map(|thread| File::open(thread.path().join("syscall")).ok());
        syscall_files.map(Self).find(Self::is_reading)
    }

    /// Whether the thread is blocked in a read of its standard input right now.
    pub(super) fn is_reading(&self) -> bool {
        // The thread's `syscall` file begins with the number of its system call and the first argument.
        let Self(syscall_file) = self;
        let mut head = [0; 8];
        if syscall_file.read_at(&mut head, 0).is_err() {
            return false;
        }
        STDIN_READ_PREFIXES.iter().any(|prefix| head.starts_with(prefix))
    }
}
