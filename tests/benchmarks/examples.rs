//! Runs the small examples and compares their output.

use std::process::Command;

/// Runs an example and returns its output.
fn output(example: &str) -> String {
    let path = testkit::example(example);
    let ran = testkit::within(example, move || Command::new(path).output().expect("it starts"));
    assert!(ran.status.success(), "{ran:?}");
    String::from_utf8(ran.stdout).expect("UTF-8")
}

#[test]
fn hello_prints_each_order() {
    assert_eq!(output("hello"), "order 0: 10 pieces\norder 1: 20 pieces\norder 2: 30 pieces\n");
}

#[test]
fn gateway_handles_each_datagram_and_ends() {
    let all = "100 orders handled, 0 malformed, 0 dropped because the ring was full\n";
    assert_eq!(output("udp_gateway"), all);
}
