//! Runs a seed in a process of its own, in which the operating system's random numbers follow the seed.
//!
//! Seeding our own generator isn't enough. Hash maps and tokio take their keys from the operating system, and
//! tokio adds the number of runtimes that the process has built. Those keys order the waiters of a `watch`.

use std::process::Command;

const VARIABLE: &str = "RAFT_SIMULATION_SEED";

/// Returns the seed for which [`run_again`] has started this process.
pub(super) fn own_seed() -> Option<u64> {
    std::env::var(VARIABLE).ok()?.parse().ok()
}

/// Runs the current test for one seed, and returns what it has printed. Panics if it fails.
pub(super) fn run_again(seed: u64) -> String {
    let thread = std::thread::current();
    let test = thread.name().expect("the thread is named after its test");
    let mut command = Command::new(std::env::current_exe().expect("the test's program"));
    command.args(["--exact", test, "--nocapture"]).env(VARIABLE, seed.to_string());
    let output = command.output().expect("the test runs");
    let printed = String::from_utf8_lossy(&output.stdout);
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{printed}{errors}SEEDS={seed}..{} repeats this", seed + 1);
    assert!(printed.contains(" 1 passed;"), "there is no test `{test}`");
    // The last line has the real time that the test took.
    let (trace, _) = printed.rsplit_once("test result:").expect("the test has ended");
    // The harness prints this notice after a minute of real time, possibly in the middle of a line.
    trace.replace(&format!("test {test} has been running for over 60 seconds\n"), "")
}

/// Replaces the C library's function, which the standard library links weakly for this purpose.
///
/// # Safety
///
/// `buffer` must have room for `length` bytes.
#[cfg(target_os = "linux")]
#[unsafe(no_mangle)]
unsafe extern "C" fn getrandom(buffer: *mut u8, length: usize, _flags: u32) -> isize {
    use std::cell::RefCell;

    use fastrand::Rng;

    /// The limit of `getentropy`. Callers of `getrandom` ask again after a short result.
    const MAX_BYTES: usize = 256;

    unsafe extern "C" {
        fn getentropy(buffer: *mut u8, length: usize) -> i32;
    }

    thread_local! {
        static RANDOM: RefCell<Option<Rng>> = RefCell::new(own_seed().map(Rng::with_seed));
    }

    let mut bytes = vec![0; length.min(MAX_BYTES)];
    let is_seeded = RANDOM.with_borrow_mut(|random| random.as_mut().map(|it| it.fill(&mut bytes)).is_some());
    // SAFETY: the pointer and the length are those of one vector.
    if !is_seeded && unsafe { getentropy(bytes.as_mut_ptr(), bytes.len()) } != 0 {
        return -1;
    }
    // SAFETY: `bytes` is a new allocation, and no longer than the caller's buffer.
    unsafe { buffer.copy_from_nonoverlapping(bytes.as_ptr(), bytes.len()) };
    bytes.len().cast_signed()
}
