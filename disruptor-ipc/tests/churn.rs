//! A process that uses many rings in succession leaks no resources. The producer and the stage both run in
//! this process, with separate mappings.
#![cfg(target_os = "linux")]

use std::fs;

use disruptor_ipc::{Elsewhere, Options, Processes, Ring};
use disruptor_pipeline::disruptor;
use testkit::within;

disruptor! { struct Small; event: u64; ring: 64; < work > }

/// Returns how many mappings of rings and open files this process has.
fn kept() -> (usize, usize) {
    let maps = fs::read_to_string("/proc/self/maps").expect("the system tells");
    let rings = maps.lines().filter(|line| line.contains("/dev/shm")).count();
    (rings, fs::read_dir("/proc/self/fd").expect("the system tells").count())
}

#[test]
fn thousand_rings_leave_no_mapping_and_no_open_file() {
    within("thousand rings leave no mapping and no open file", || {
        let folder = tempfile::tempdir_in("/dev/shm").expect("a folder in memory");
        let before = kept();
        for round in 0..1_000 {
            let options = Options::new("small").folder(folder.path());
            let (mut producer, running) =
                Small { work: Elsewhere }.pipeline().create(&options).expect("it is free");
            let work = move |event: &u64, _: i64, _: bool| assert_eq!(*event, round);
            let other = Small { work }.pipeline().attach(&options).expect("it attaches");
            producer.publish(|event| *event = round).expect("it is open");
            drop(producer);
            running.join().expect("no stage fails");
            other.join().expect("no stage fails");
            assert_eq!(Ring::list_in(folder.path()).expect("a folder"), [""; 0]);
        }
        // The threads that watch the last rings may still be ending.
        while kept() != before {
            std::thread::yield_now();
        }
    });
}
