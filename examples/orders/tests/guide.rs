//! Checks that these programs work, and that the guide shows them.
#![cfg(target_os = "linux")]

use std::process::Command;

use disruptor_ipc::Ring;

#[test]
fn guide_shows_each_file() {
    let guide = include_str!("../../../docs/library/processes.md");
    for file in [
        include_str!("../src/lib.rs"),
        include_str!("../src/bin/gateway.rs"),
        include_str!("../src/bin/risk.rs"),
    ] {
        let (_, code) = file.split_once("\n\n").expect("a first line of documentation");
        assert!(guide.contains(code), "docs/library/processes.md lacks:\n{code}");
    }
}

#[test]
fn programs_find_each_other_and_leave_no_file() {
    let is_there = || Ring::list().expect("shared memory").contains(&"orders".to_owned());
    if is_there() {
        return testkit::skip("this machine already has a ring `orders`");
    }
    let mut risk = Command::new(env!("CARGO_BIN_EXE_risk")).spawn().expect("it starts");
    let gateway = Command::new(env!("CARGO_BIN_EXE_gateway")).output().expect("it runs");
    assert!(risk.wait().expect("it ends").success() && gateway.status.success(), "{gateway:?}");
    let expected: String = (0..1_000).map(|price| format!("EURUSD {price}\n")).collect();
    assert_eq!(String::from_utf8_lossy(&gateway.stdout), expected);
    assert!(!is_there());
}
