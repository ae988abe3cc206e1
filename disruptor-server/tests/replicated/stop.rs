//! A leader that stops while it has clients.

use std::io::Write;

use testkit::http::connect;
use testkit::within;

use super::rig::{OUTPUTS, SERVICE, Trio};
use crate::client::read_head;

#[test]
fn a_leader_hands_over_while_its_clients_stall() {
    within("a leader hands over while its clients stall", || {
        let mut trio = Trio::started();
        assert_eq!(trio.add(1, 5)["reply"], 5);
        let stall = |request: String, status: u16| {
            let mut client = connect(trio.address(0)).expect("connected");
            write!(client, "{request}\r\nHost: localhost\r\n\r\n").expect("sent");
            assert_eq!(read_head(client.try_clone().expect("cloned")).status, status);
            client
        };
        let upgrade = "Connection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\n\
                       Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==";
        let mut sender =
            stall(format!("POST {SERVICE}/call HTTP/1.1\r\nContent-Length: 2\r\nExpect: 100-continue"), 100);
        let others = [
            stall(format!("GET {SERVICE}/connect HTTP/1.1\r\n{upgrade}"), 101),
            stall(format!("GET {OUTPUTS}/events?follow=true HTTP/1.1"), 200),
        ];
        let stopping = trio.begin_to_stop(0);
        trio.wait(1, "/api/v1/cluster", |it| {
            ["b", "c"].iter().any(|node| it["pipelines"][0]["leader"] == *node)
        });
        assert_eq!(trio.add(1, 2)["reply"], 7);

        // The server has neither given up on the request, nor does it apply the call any more.
        sender.write_all(b"10").expect("sent");
        assert_eq!(read_head(sender).status, 503);
        drop(others);
        stopping.join().expect("no panic");
        assert_eq!(trio.add(2, 1)["reply"], 8);
    });
}
