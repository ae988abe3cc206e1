//! Tells whether only input can wake a program. Linux shows that in `/proc`; see proc_pid_syscall(5).

use std::fs;
use std::path::Path;

/// Whether every thread of `process` and of its descendants waits for a pipe, or for one of the others.
pub(super) fn is_idle(process: u32) -> bool {
    // A thread may wake one that was already looked at. Its status then differs, which counts its switches.
    let look = || statuses_if_waiting(&process.to_string());
    look().is_some_and(|first| look() == Some(first))
}

fn statuses_if_waiting(process: &str) -> Option<String> {
    let mut statuses = String::new();
    for thread in fs::read_dir(format!("/proc/{process}/task")).ok()? {
        let thread = thread.ok()?.path();
        let status = fs::read_to_string(thread.join("status")).ok()?;
        if !status.contains("State:\tZ") && !is_waiting(&thread)? {
            return None;
        }
        statuses += &status;
        for child in fs::read_to_string(thread.join("children")).ok()?.split_whitespace() {
            statuses += &statuses_if_waiting(child)?;
        }
    }
    Some(statuses)
}

#[cfg(not(target_os = "linux"))]
fn is_waiting(_: &Path) -> Option<bool> {
    None
}

#[cfg(target_os = "linux")]
fn is_waiting(thread: &Path) -> Option<bool> {
    let call = fs::read_to_string(thread.join("syscall")).ok()?;
    let mut words = call.split(' ');
    Some(match words.next()?.parse().ok()? {
        libc::SYS_read | libc::SYS_readv | libc::SYS_splice => {
            let descriptor = u32::from_str_radix(words.next()?.strip_prefix("0x")?, 16).ok()?;
            fs::read_link(thread.join(format!("fd/{descriptor}"))).ok()?.to_str()?.starts_with("pipe:")
        }
        libc::SYS_wait4 | libc::SYS_waitid => true,
        // Its fourth argument is the timeout.
        libc::SYS_futex => words.nth(3)? == "0x0",
        _ => false,
    })
}
