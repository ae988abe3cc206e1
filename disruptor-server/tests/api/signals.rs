//! A server that runs until it gets a signal.

use crate::client::{local, new_directory};
use std::fs;
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use testkit::{remove_file, within, write_file};

const TEST: &str = "signals::sigterm_ends_a_server_that_hangs_in_a_file";
const DIRECTORY_VARIABLE: &str = "HANGING_SERVER_DIRECTORY";

#[test]
#[ignore = "waits for the 5 s after which a server gives up"]
fn sigterm_ends_a_server_that_hangs_in_a_file() {
    if let Some(directory) = std::env::var_os(DIRECTORY_VARIABLE) {
        let path = |name| Path::new(&directory).join(name);
        let builder = local(path("data")).config(path("config.json"));
        return builder.stop_within(Duration::ZERO).run().expect("it runs");
    }
    within("the server gives up", || {
        let scratch = new_directory();
        let (config, socket) = (scratch.join("config.json"), scratch.join("notify"));
        write_file(&config, "{}");
        let notifications = UnixDatagram::bind(&socket).expect("bound");
        let server = Command::new(std::env::current_exe().expect("the test program"))
            .args([TEST, "--exact", "--ignored", "--nocapture"])
            .env(DIRECTORY_VARIABLE, &scratch)
            .env("NOTIFY_SOCKET", &socket)
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()
            .expect("started");
        notifications.recv(&mut [0; 64]).expect("it is ready");

        // Like a hung disk, a pipe neither answers a read nor fails.
        remove_file(&config);
        assert!(Command::new("mkfifo").arg(&config).status().expect("mkfifo runs").success());
        kill_process(Pid::from_child(&server), Signal::HUP).expect("it runs");
        let _silent = fs::File::options().write(true).open(&config).expect("the server has opened it");
        kill_process(Pid::from_child(&server), Signal::TERM).expect("it runs");
        let output = server.wait_with_output().expect("it exits");
        let log = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.code() == Some(1) && log.contains("didn't stop within 5 s"), "{output:?}");
    });
}
