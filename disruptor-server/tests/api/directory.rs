//! Tests in which another process uses or removes the data directory.

use std::time::Duration;

use testkit::until;

use crate::client::{Json, Requests, local, new_directory, start_fresh};

#[test]
fn a_second_server_is_refused_until_the_first_has_stopped() {
    let scratch = new_directory();
    let builder = || local(&scratch);
    let first = builder().start().expect("it starts");
    let error = builder().start().map(drop).expect_err("the directory is in use").to_string();
    assert!(error.contains("another server is using it"), "{error}");
    first.stop(Duration::from_secs(60)).expect("it stops");
    drop(builder().start().expect("the directory is free"));
    drop(builder().start().expect("dropping a server frees it, too"));
}

#[test]
fn a_pipeline_whose_files_were_removed_becomes_unavailable() {
    let (scratch, server) = start_fresh();
    let publish = || server.send("POST /api/v1/disruptor/orders/events", b"1").status;
    assert_eq!(publish(), 200);
    // The server may create a file meanwhile.
    until("the removal", || std::fs::remove_dir_all(scratch.join("orders")).is_ok());
    assert_eq!((publish(), publish()), (503, 503));
    let health = server.send("GET /health", b"").json();
    assert_eq!(health["healthy"], false, "{health}");
}
