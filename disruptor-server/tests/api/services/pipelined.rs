//! HTTP requests that a client sends without waiting for the responses.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpStream};

use disruptor_server::{Role, Token};
use testkit::LONG;

use super::*;
use crate::client::{Starting, new_directory, read_head};

fn request(path: &str, body: impl ToString) -> String {
    let body = body.to_string();
    format!("POST {path} HTTP/1.1\r\nHost: localhost\r\nContent-Length: {}\r\n\r\n{body}", body.len())
}

fn sale(amount: i64) -> String {
    request(&format!("{TILL}/call"), json!({"amount": amount}))
}

fn send(server: SocketAddr, requests: &[String]) -> TcpStream {
    let mut stream = TcpStream::connect(server).expect("connected");
    stream.set_read_timeout(Some(LONG)).expect("set");
    stream
        .write_all(requests.concat().as_bytes())
        .and_then(|()| stream.shutdown(Shutdown::Write))
        .expect("sent");
    stream
}

/// Returns the bodies of all responses.
fn receive(mut stream: TcpStream) -> Vec<Value> {
    let mut text = String::new();
    stream.read_to_string(&mut text).expect("the responses");
    let bodies = text.split("HTTP/1.1 ").filter_map(|response| response.split_once("\r\n\r\n"));
    bodies.map(|(_, body)| serde_json::from_str(body).expect("JSON")).collect()
}

#[test]
fn calls_enter_the_log_before_the_first_is_answered_and_a_query_waits_for_them() {
    let (scratch, build) = (new_directory(), Arc::<Build>::default());
    let server = start(&scratch, &build);
    build.blocks.store(true, SeqCst);
    let (invalid, query) = (request(&format!("{TILL}/call"), "{"), request(&format!("{TILL}/query"), ""));
    let for_hyper = request(&format!("{TILL}/query?timeout=60"), "");
    let stream = send(server.address(), &[sale(SLOW), sale(1), invalid, sale(2), query, sale(3), for_hyper]);
    until("the calls before the query are logged", || amounts(server.address(), "till", "") == [SLOW, 1, 2]);
    build.blocks.store(false, SeqCst);
    let replies: Vec<_> =
        receive(stream).iter().map(|it| it.get("reply").unwrap_or(&it["status"]).clone()).collect();
    assert_eq!(replies, [SLOW, SLOW + 1, 400, SLOW + 3, SLOW + 3, SLOW + 6, SLOW + 6]);
}

#[test]
fn calls_that_repeat_a_head_get_the_same_responses_and_the_current_settings() {
    let scratch = new_directory();
    let ((secret, token), config) =
        (Token::generate("shop", Role::Write).expect("random"), scratch.join("a.json"));
    let configure =
        |token: &Token| std::fs::write(&config, json!({"server": {"tokens": [token]}}).to_string());
    configure(&token).expect("written");
    let till = Served::new(Till { sum: Sum(0, Arc::default()) }.service());
    let server = plain(&scratch.join("data")).config(&config).service("till", till).started();
    let mut stream = TcpStream::connect(server.address()).expect("connected");
    let mut call = |key: &str, body: &str| {
        let headers = format!("\r\nAuthorization: Bearer {secret}\r\nIdempotency-Key: {key}\r\nHost");
        let request = request(&format!("{TILL}/call"), body).replacen("\r\nHost", &headers, 1);
        stream.write_all(request.as_bytes()).expect("sent");
        let response = read_head(stream.try_clone().expect("cloned")).end();
        let head = response.head.lines().filter(|it| !it.starts_with("date")).map(str::to_owned);
        (head.collect::<Vec<_>>(), response.json())
    };
    let first = call("a", r#"{"amount": 5}"#);
    assert_eq!(call("a", r#"{"amount": 5}"#), first);
    assert_eq!(call("a-longer-key", r#"{"amount": 100}"#).1["reply"], 105);
    assert_eq!(call("a", r#"{"amount": 6}"#).1["code"], "idempotency_key_reused");
    assert_eq!(call("b", "{").1["code"], "invalid_input");
    let mut reader = token.clone();
    reader.role = Role::Read;
    configure(&reader).expect("written");
    server.reload().expect("reloaded");
    assert_eq!(call("c", r#"{"amount": 1}"#).1["status"], 403);
}

#[test]
fn more_requests_than_may_be_in_flight_keep_their_order_even_for_a_single_producer() {
    let scratch = new_directory();
    let server = plain(&scratch).started();
    for (name, producers, count) in [("many", "multi", 300), ("one", "single", 5)] {
        let definition = json!({"name": name, "producers": producers, "size": 64});
        server.curl("/api/v1/disruptor", definition.to_string()).expect(201);
        let path = format!("/api/v1/disruptor/{name}/events");
        let requests: Vec<_> = (0..count).map(|amount| request(&path, json!({"amount": amount}))).collect();
        let sequences: Vec<_> =
            receive(send(server.address(), &requests)).iter().map(|it| it["sequence"].clone()).collect();
        assert_eq!(sequences, Vec::from_iter(0..count));
        assert_eq!(amounts(server.address(), name, ""), sequences);
    }
}

#[test]
fn the_outputs_of_a_call_can_be_read_as_soon_as_it_is_answered() {
    let scratch = new_directory();
    let server = start(&scratch, &Arc::default());
    let (address, group) = (server.address(), "/api/v1/disruptor/till-outputs/groups/all");
    address.call(&format!("PUT {group}"), &[], b"{}").expect(201);
    for amount in 1..=3 {
        sell(address, amount);
        assert_eq!(address.curl(&format!("{group}/pull"), "").json()["events"][0]["data"]["amount"], amount);
    }
    for amount in 4..=6 {
        sell(address, amount);
        assert_eq!(amounts(address, "till-outputs", "&from=-1"), [amount]);
    }
}
