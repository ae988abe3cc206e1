//! A correct program passes its crash test, and the same program without one of its syncs fails it.

use std::fs;
use std::path::Path;

use disruptor_crash::{Error, Harness, Run, disk, point, tell};

const TO: u64 = 20;

/// Writes each number to a file, replaces a second file with a copy, and then reports the number as durable.
fn count(directory: &Path, syncs_data: bool, syncs_directory: bool) {
    let path = directory.join("count");
    let file = disk::create(&path).expect("created");
    disk::sync(&file).expect("synced");
    disk::sync_directory(directory).expect("synced");
    for count in 1..=TO {
        disk::write_at(&file, &count.to_le_bytes(), 0).expect("written");
        point("count.written");
        if syncs_data {
            disk::sync(&file).expect("synced");
        }
        let (new, copy) = (directory.join("new"), directory.join("copy"));
        let copied = disk::create(&new).expect("created");
        disk::write_at(&copied, &count.to_le_bytes(), 0).expect("written");
        disk::sync(&copied).expect("synced");
        disk::rename(&new, &copy).expect("renamed");
        point("copy.renamed");
        if syncs_directory {
            disk::sync_directory(directory).expect("synced");
        }
        tell(count);
        point("count.told");
    }
}

fn check(run: &Run) -> Result<(), String> {
    let promised: u64 = run.told.last().map_or(0, |count| count.parse().expect("a number"));
    for name in ["count", "copy"] {
        let bytes = fs::read(run.directory.join(name)).unwrap_or_default();
        let found = if bytes.is_empty() { 0 } else { u64::from_le_bytes(bytes.try_into().expect("whole")) };
        if !(promised..=promised + 1).contains(&found) {
            return Err(format!("{name} has {found}, and {promised} was promised"));
        }
    }
    Ok(())
}

macro_rules! programs {
    ($($name:ident($data:literal, $directory:literal);)*) => {
        $(#[test]
        fn $name() {
            if let Some(directory) = disruptor_crash::directory() {
                count(&directory, $data, $directory);
            }
        })*
    };
}

programs! {
    child(true, true);
    child_without_sync(false, true);
    child_without_directory_sync(true, false);
}

#[test]
fn a_program_with_all_syncs_keeps_its_promises_after_every_kill() {
    let harness = Harness::of_test("child");
    let report = harness.every_kill(check).unwrap_or_else(|error| panic!("{error}"));
    assert_eq!((report.kills, report.missed), (3 * TO, 0));
    let report = harness.random_kills(7, 100, check).unwrap_or_else(|error| panic!("{error}"));
    assert_eq!((report.kills, report.missed), (100, 0));
}

#[test]
fn the_harness_detects_a_missing_sync() {
    for program in ["child_without_sync", "child_without_directory_sync"] {
        let found = Harness::of_test(program).every_kill(check).expect_err("it loses what it promised");
        let Error::Check { kill, reason } = &found else { panic!("{found}") };
        assert_eq!(kill.step, "copy.renamed", "{reason}");
    }
}

#[test]
fn the_harness_reports_a_program_that_fails_by_itself_with_its_output() {
    let failed = Harness::new("sh", ["-c", "echo no room >&2; exit 3"]).steps().expect_err("it fails");
    assert!(
        failed.to_string().contains("exit status: 3") && failed.to_string().contains("no room"),
        "{failed}"
    );
    assert!(matches!(Harness::new("true", [""; 0]).steps(), Err(Error::NoSteps)));
}
