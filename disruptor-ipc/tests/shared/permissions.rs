//! The mode and group of a ring's file, and a file that is removed while it is used.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::time::Duration;

use disruptor_ipc::{Elsewhere, Error, Options, Processes, Ring, Tap};
use disruptor_pipeline::disruptor;

use crate::common::{LIMIT, work};

disruptor! { struct Ticks; event: u64; ring: 8; wait: Blocking; < first -> second > }

#[test]
fn rings_and_taps_get_their_mode_and_group() {
    let folder = tempfile::tempdir().expect("a folder");
    let own = folder.path().metadata().expect("it is there");
    // Only root can give a file to any group.
    let group = if own.uid() == 0 { 4_711 } else { own.gid() };
    let options = |name| Options::new(name).folder(folder.path());
    let create = |options| Ticks { first: work, second: work }.pipeline().create(options);
    let _private = create(options("private")).expect("created");
    let _shared = create(options("shared").mode(0o660).group(group)).expect("created");
    let _tap = Tap::<u64>::create(options("shared").mode(0o666).group(group), 8).expect("created");
    let found = ["disruptor.private", "disruptor.shared", "disruptor-tap.shared"].map(|name| {
        let file = folder.path().join(name).metadata().expect("it is there");
        (file.mode() & 0o7777, file.gid())
    });
    assert_eq!(found, [(0o600, own.gid()), (0o660, group), (0o666, group)]);

    let decimal = create(options("decimal").mode(660)).expect_err("it is refused").to_string();
    assert!(decimal.contains("use 0o660"), "{decimal}");
}

#[test]
fn a_removed_file_is_named_as_the_cause() {
    let folder = tempfile::tempdir().expect("a folder");
    let options = Options::new("ticks").folder(folder.path());
    let (mut producer, _running) =
        Ticks { first: work, second: Elsewhere }.pipeline().create(&options).expect("created");
    let ring = Ring::open(&options).expect("it is there");
    producer.publish_each(8, |_, _| {}).expect("there is room");
    let mut explain = || {
        let late = producer.publish_within(Duration::from_millis(1), |_| {}).expect_err("the ring is full");
        ring.explain(late).to_string()
    };
    testkit::until("the first stage", || ring.snapshot().stages[0].backlog == 0);
    assert!(!ring.is_removed() && explain().ends_with("start it"));

    fs::remove_file(folder.path().join("disruptor.ticks")).expect("removed");
    assert!(ring.is_removed() && explain().contains("file was removed"));
    assert!(matches!(ring.wait_ready(LIMIT), Err(Error::Removed { .. })));
    let stage = Ticks { first: Elsewhere, second: work }.pipeline().attach(&options);
    assert!(stage.expect_err("there is no file").to_string().contains("file was removed"));
}
