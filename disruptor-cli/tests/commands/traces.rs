//! The environment variables of OpenTelemetry.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::net::UnixDatagram;
use std::process::Command;
use std::thread;

use testkit::Process;

use crate::common::PROGRAM;

/// Runs a server for one request, and returns the request that the collector at `URL` gets, if any.
fn exported(variables: &[(&str, &str)]) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let collector = listener.local_addr().expect("bound");
    let collect = thread::spawn(move || {
        let (mut connection, _) = listener.accept().expect("a connection");
        let _ = connection.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\nConnection: close\r\n\r\n");
        let mut request = Vec::new();
        let _ = connection.read_to_end(&mut request);
        String::from_utf8_lossy(&request).into_owned()
    });
    let directory = tempfile::tempdir().expect("a directory");
    let url = format!("http://{collector}");
    let mut command = Command::new(PROGRAM);
    command.args(["serve", "--bind", "127.0.0.1:0", "--data"]).arg(directory.path()).env_clear();
    command.envs(variables.iter().map(|(name, value)| (name, value.replace("URL", &url))));
    let ready = directory.path().join("ready");
    let notifications = UnixDatagram::bind(&ready).expect("bound");
    let (mut server, address) = Process::serve(command.env("NOTIFY_SOCKET", ready));
    let client = disruptor_client::Client::new(address.to_string()).expect("an address");
    client.version().expect("it responds");
    notifications.recv(&mut [0; 64]).expect("it handles signals from now on");
    // The server flushes its remaining spans when it stops.
    server.signal("TERM");
    assert!(server.wait().expect("it ends").success());
    // Unblocks a collector that has received no request.
    drop(TcpStream::connect(collector));
    collect.join().expect("no panic")
}

#[test]
fn the_standard_variables_say_where_traces_go_and_under_which_name() {
    let general = ("OTEL_EXPORTER_OTLP_ENDPOINT", "URL");
    let request = exported(&[general, ("OTEL_SERVICE_NAME", "till-seven")]);
    assert!(request.starts_with("POST /v1/traces ") && request.contains("till-seven"), "{request}");
    let request = exported(&[
        ("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", "URL/own"),
        ("OTEL_EXPORTER_OTLP_HEADERS", "x-team=payments"),
        ("OTEL_RESOURCE_ATTRIBUTES", "service.name=till%2Deight"),
    ]);
    assert!(
        ["POST /own ", "x-team: payments", "till-eight"].iter().all(|it| request.contains(it)),
        "{request}"
    );
    for off in [("OTEL_SDK_DISABLED", "TRUE"), ("OTEL_TRACES_EXPORTER", "none")] {
        assert_eq!(exported(&[general, off]), "");
    }
}
