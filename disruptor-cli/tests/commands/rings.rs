//! The commands for rings in shared memory.
#![cfg(target_os = "linux")]

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use disruptor_ipc::{Elsewhere, Observer, Options, Processes, Tap, Watch};
use disruptor_pipeline::disruptor;

/// Returns the command's exit code, standard output and standard error.
fn finish(folder: &Path, arguments: &[&str]) -> (Option<i32>, String, String) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_disruptor"));
    let output = command.arg("ring").args(arguments).arg("--dir").arg(folder).output().expect("it runs");
    let text = |bytes| String::from_utf8(bytes).expect("UTF-8");
    (output.status.code(), text(output.stdout), text(output.stderr))
}

fn run(folder: &Path, arguments: &[&str]) -> String {
    let (code, said, problem) = finish(folder, arguments);
    assert_eq!(code, Some(0), "{problem}");
    said
}

#[test]
fn ring_is_listed_while_it_is_used_and_removed_afterwards() {
    let folder = tempfile::tempdir_in("/dev/shm").expect("a folder in memory");
    let pipeline = disruptor! { event: u64; ring: 1; overflow: drop_newest; risk = Elsewhere; < risk > };
    let options = Options::new("orders").folder(folder.path());
    let (mut producer, running) = pipeline.create(options).expect("it is free");
    producer.publish(|event| *event = 7).expect("it is open");
    assert!(producer.offer(|event| *event = 8).expect("it is open").is_dropped());
    let pid = std::process::id().to_string();
    let listed = run(folder.path(), &["ls"]);
    assert!(listed.contains("orders") && listed.contains("running") && listed.contains(&pid), "{listed}");
    let inspected = run(folder.path(), &["inspect", "orders"]);
    assert!(inspected.contains("producer") && inspected.contains("no process yet"), "{inspected}");
    assert!(inspected.contains("1 event dropped"), "{inspected}");
    assert_eq!(run(folder.path(), &["clean"]), "orders: in use\n");
    // This drop doesn't block, because no process is running the stage.
    drop((producer, running));
    assert!(run(folder.path(), &["ls"]).contains("abandoned"));
    assert_eq!(run(folder.path(), &["clean", "--yes"]), "orders: removed\n");
    assert_eq!(run(folder.path(), &["ls"]), "");
}

#[test]
fn tap_is_listed_with_its_observers_and_removed_once_its_process_has_gone() {
    let folder = tempfile::tempdir_in("/dev/shm").expect("a folder in memory");
    let options = Options::new("quotes").folder(folder.path());
    let tap = Tap::<u64>::create(&options, 16).expect("it is free");
    let watch = Watch::new(&options).holds_back(Duration::from_secs(1));
    let observer = Observer::<u64>::open(watch).expect("there is a seat");
    let listed = run(folder.path(), &["ls"]);
    assert!(listed.contains("quotes") && listed.contains("tap") && listed.contains("running"), "{listed}");
    let inspected = run(folder.path(), &["inspect", "quotes"]);
    assert!(inspected.contains("observer[0]") && inspected.contains("alive"), "{inspected}");
    assert_eq!(run(folder.path(), &["clean", "quotes"]), "quotes, a tap: in use\n");
    drop((tap, observer));
    // A file that isn't a ring doesn't prevent the rings from being removed.
    std::fs::write(folder.path().join("disruptor.broken"), "text").expect("written");
    let (code, said, problem) = finish(folder.path(), &["clean"]);
    assert_eq!((code, &*said), (Some(1), "quotes, a tap: removed\n"));
    assert!(problem.contains("disruptor.broken is not a ring of this version: it is too short"), "{problem}");
}
