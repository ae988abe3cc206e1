//! The server's notifications to systemd.
#![cfg(target_os = "linux")]

use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::process::{Command, Stdio};
use std::time::Duration;

use crate::common::PROGRAM;

#[test]
fn readiness_is_sent_to_a_socket_with_a_path_and_to_an_abstract_one() {
    let scratch = tempfile::tempdir().expect("a directory");
    let (path, name) = (scratch.path().join("notify"), format!("disruptor-test-{}", std::process::id()));
    for (variable, address) in [
        (path.display().to_string(), SocketAddr::from_pathname(&path)),
        (format!("@{name}"), SocketAddr::from_abstract_name(&name)),
    ] {
        let systemd = UnixDatagram::bind_addr(&address.expect("an address")).expect("bound");
        systemd.set_read_timeout(Some(Duration::from_secs(60))).expect("set");
        let mut server = Command::new(PROGRAM)
            .args(["serve", "--bind", "127.0.0.1:0", "--data"])
            .arg(scratch.path().join("data"))
            .env("NOTIFY_SOCKET", variable)
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .expect("the program");
        let mut text = [0; 100];
        let received = systemd.recv(&mut text);
        server.kill().expect("killed");
        server.wait().expect("ended");
        assert_eq!(&text[..received.expect("received")], b"READY=1\n");
    }
}
