//! Tests the traces that an OpenTelemetry collector receives. A process can have only one global subscriber,
//! so this file has only one test.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::mpsc::channel;

use disruptor_server::Server;
use testkit::{LONG, http, within, write_file};

/// Reads a request, answers it, and returns its head and body.
fn serve(mut connection: TcpStream) -> (String, Vec<u8>) {
    let mut input = BufReader::new(connection.try_clone().expect("the same"));
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        assert!(input.read_line(&mut head).expect("readable") > 0, "{head}");
    }
    let length =
        head.lines().find_map(|line| line.to_lowercase().strip_prefix("content-length: ")?.parse().ok());
    let mut body = vec![0; length.expect("it has one")];
    input.read_exact(&mut body).expect("readable");
    connection
        .write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\nConnection: close\r\n\r\n")
        .expect("it reads");
    (head, body)
}

#[test]
fn requests_and_events_reach_the_collector_with_their_trace() {
    within("requests and events reach the collector with their trace", || {
        let collector = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let address = collector.local_addr().expect("bound");
        let (sender, batches) = channel();
        std::thread::spawn(move || {
            collector.incoming().flatten().try_for_each(|connection| sender.send(serve(connection)))
        });
        let scratch = tempfile::tempdir().expect("a directory");
        let config = scratch.path().join("server.toml");
        write_file(
            &config,
            "[[pipelines]]\nname = \"orders\"\nflow = \"< journal -> check >\"\nstages.check = { filter = \".a > 1\" }\n",
        );
        let server = Server::builder()
            .bind("127.0.0.1:0")
            .data(scratch.path().join("data"))
            .config(config)
            .traces(format!("http://{address}/"))
            .start()
            .expect("started");
        let trace = "0af7651916cd43dd8448eb211c80319c";
        let request = "POST /api/v1/disruptor/orders/events?correlation=basket-7&until=check";
        let parent = format!("traceparent: 00-{trace}-b7ad6b7169203331-01");
        http::call(server.address(), request, &[&parent], br#"{"a":2}"#).expect(200);
        // Stopping the server flushes the remaining spans.
        server.stop(LONG).expect("nobody is busy");
        let (head, body) = batches.recv_timeout(LONG).expect("it comes");
        assert!(head.starts_with("POST /v1/traces "), "{head}");
        let has = |bytes: &[u8]| body.windows(bytes.len()).any(|part| part == bytes);
        let id = hex::decode(trace).expect("hexadecimal");
        assert!(has(b"request") && has(b"/api/v1/disruptor/orders/events") && has(&id));
        assert!(has(b"handle") && has(b"basket-7"), "the stage has a span, too");
        assert!(!has(b"until=check"), "the query isn't sent");
    });
}
