//! `xtask peak`: the peak memory of one process.
#![cfg(unix)]

use std::process::{Command, Output};

const MEBIBYTE: u64 = 1 << 20;

fn peak(arguments: &[&str]) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_xtask"));
    command.arg("peak").args(arguments).output().expect("xtask starts")
}

fn bytes(arguments: &[&str]) -> u64 {
    let output = peak(arguments);
    let printed = String::from_utf8_lossy(&output.stdout);
    printed.trim().parse().unwrap_or_else(|_| panic!("{arguments:?}: {output:?}"))
}

#[test]
fn peak_is_that_of_the_program_and_not_of_those_that_started_it() {
    // `dd` fills a 32 MiB buffer. This process allocates an even larger buffer, to check that its own memory
    // isn't counted for the child.
    let here = vec![1_u8; 64 * MEBIBYTE as usize];
    let large = bytes(&["60", "dd", "if=/dev/zero", "of=/dev/null", "bs=32M", "count=1"]);
    let small = bytes(&["60", "true"]);
    assert!((32 * MEBIBYTE..64 * MEBIBYTE).contains(&large), "{large}");
    assert!((1..16 * MEBIBYTE).contains(&small), "{small}");
    assert_eq!(here.iter().map(|byte| u64::from(*byte)).sum::<u64>(), 64 * MEBIBYTE);
}

#[test]
fn failure_and_lack_of_time_are_reported() {
    for (arguments, message) in [
        (&["60", "sh", "-c", "echo wrong sum >&2; exit 3"][..], "wrong sum"),
        (&["1", "sleep", "600"], "out of time"),
    ] {
        let output = peak(arguments);
        assert!(!output.status.success() && output.stdout.is_empty(), "{output:?}");
        assert!(String::from_utf8_lossy(&output.stderr).contains(message), "{output:?}");
    }
}
