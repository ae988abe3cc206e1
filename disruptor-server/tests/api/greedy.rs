//! Filters that want more memory or time than they may have.

use serde_json::{Value, json};
use testkit::{LONG, until, within};

use crate::client::{Json, Requests, begin, local, start_fresh};

/// With `"slow": true`, this compares 2^60 pairs of numbers.
const SLOW: &str = "def big: reduce range(60) as $_ (1; [., .]); (.slow | not) or big == big";

fn change(address: std::net::SocketAddr, flow: &str, stages: &Value) {
    let definition = json!({"name": "orders", "flow": flow, "stages": stages}).to_string();
    address.send("PUT /api/v1/disruptor/orders?force=true", definition).expect(200);
}

#[test]
fn an_event_that_exceeds_a_limit_becomes_a_dead_letter_and_a_large_result_reaches_readers() {
    within("an event that exceeds a limit becomes a dead letter", || {
        let (_scratch, server) = start_fresh();
        let stages = json!({
            "pad": {"map": "\"0\" * ."},
            "size": {"map": "if length == 600000 then . * 120 else . * 20 end | utf8bytelength"},
            "save": {"file": {}},
        });
        change(server.address(), "< pad -> size -> save >", &stages);
        // The third event must fail in `size`. It would pass only if the memory limit of `size` were wrongly
        // based on the large result of `pad`, instead of on the original event.
        for width in [1_000_000_000, 500_000, 600_000, 1] {
            server.curl("/api/v1/disruptor/orders/events?until=save", width.to_string());
        }
        let letters = server.get("/api/v1/disruptor/orders/dead").lines();
        let letters: Vec<_> = letters.iter().map(|it| json!([it["stage"], it["reason"]])).collect();
        let reason = "the filter needs more than 64 MiB of memory";
        assert_eq!(letters, [json!(["pad", reason]), json!(["size", reason])]);
        let events = server.get("/api/v1/disruptor/orders/events?from=0&after=size").lines();
        assert_eq!(events.iter().map(|it| &it["data"]).collect::<Vec<_>>(), [10_000_000, 20]);
        server.stop(LONG).expect("nobody is busy");
    });
}

#[test]
fn a_change_a_delete_and_a_shutdown_stop_a_slow_filter() {
    within("a slow filter is stopped", || {
        let (scratch, mut server) = start_fresh();
        let stage = |address: std::net::SocketAddr| {
            address.get("/api/v1/disruptor/orders").json()["status"]["stages"][0].clone()
        };
        let route = json!({"route": {"when": SLOW, "to": "elsewhere"}});
        server.curl("/api/v1/disruptor/orders/events", r#"{"slow": true}"#).expect(200);
        for slow in [json!({"filter": SLOW}), json!({"map": SLOW}), route] {
            change(server.address(), "< check >", &json!({"check": slow}));
            until("the stage is busy", || !stage(server.address())["busy_for"].is_null());
            change(server.address(), "< other >", &json!({"other": {"filter": "true"}}));
        }
        change(server.address(), "< check >", &json!({"check": {"filter": SLOW}}));
        until("the stage is busy", || !stage(server.address())["busy_for"].is_null());
        server.stop(LONG).expect("nobody is busy");

        // There must be no dead letter. One would show that the shutdown didn't interrupt the filter, and
        // that the filter ran until it hit its limit.
        server = local(&scratch).start().expect("up");
        assert!(server.get("/api/v1/disruptor/orders/dead").lines().is_empty());
        assert_eq!(stage(server.address())["position"], 0);
        server.send("DELETE /api/v1/disruptor/orders", b"");
        assert_eq!(server.get("/api/v1/disruptor/orders").status, 404);
        server.stop(LONG).expect("nobody is busy");
    });
}

#[test]
fn a_reader_of_a_slow_filter_ends_when_its_pipeline_is_deleted() {
    within("a reader of a slow filter ends", || {
        let (_scratch, server) = start_fresh();
        change(server.address(), "< check >", &json!({"check": {"filter": "true"}}));
        server.curl("/api/v1/disruptor/orders/events?until=check", r#"{"slow": true}"#).expect(200);
        // The stage is past the event, so only readers apply the new filter to it.
        change(server.address(), "< check >", &json!({"check": {"filter": SLOW}}));
        let request = "GET /api/v1/disruptor/orders/events?from=0&after=check&follow=true";
        let reader = begin(server.address(), request, &[], b"");
        server.send("DELETE /api/v1/disruptor/orders", b"");
        assert!(reader.end().text().contains("the pipeline was deleted"));
        server.stop(LONG).expect("nobody is busy");
    });
}

#[test]
fn a_read_that_a_shutdown_cuts_short_ends_with_an_error() {
    within("a read that a shutdown cuts short ends with an error", || {
        let (_scratch, server) = start_fresh();
        change(server.address(), "< check >", &json!({"check": {"filter": "true"}}));
        server.curl("/api/v1/disruptor/orders/events?until=check", r#"{"slow": true}"#).expect(200);
        // The stage is past the event, so only readers apply the new filter to it.
        change(server.address(), "< check >", &json!({"check": {"filter": SLOW}}));
        let reader =
            begin(server.address(), "GET /api/v1/disruptor/orders/events?from=0&after=check", &[], b"");
        server.stop(LONG).expect("nobody is busy");
        assert_eq!(reader.end().ok_json()["status"], 503);
    });
}
