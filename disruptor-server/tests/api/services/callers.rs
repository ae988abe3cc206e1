//! Identities, users' tickets, sessions and the contract.

use std::net::TcpStream;

use disruptor_api::wire::{Frame, VERSION};
use disruptor_server::WithCaller;
use disruptor_service::{Caller, state_as_json};
use schemars::JsonSchema;
use testkit::write_file;

use super::connect::{Peer, encode};
use super::*;
use crate::client::{Starting, call_on, new_directory};

disruptor! {
    struct Mirror;
    input: look: Look;
    reply: seen: Result<Look, String>;
    reflect(&look, context) -> seen { state: Looks } = |looks, look, context| {
        looks.0 += 1;
        context.session().into_iter().for_each(|session| context.send(session, &looks.0));
        Ok(Look { by: context.caller(), count: looks.0 + look.count })
    };
    < journal -> reflect >
}

#[derive(Clone, Serialize, Deserialize, JsonSchema)]
struct Look {
    by: Option<Caller>,
    #[serde(default)]
    count: u64,
}

#[derive(Clone, Serialize, Deserialize)]
struct Looks(u64);

stored_as_json!(Look);
state_as_json!(Looks);

/// Starts a server, and returns the secret of each token.
fn start(scratch: &Path, tokens: &[(&str, Role, bool)], grace: Duration) -> (Server, Vec<String>) {
    let token = |(name, role, issuer): &(&str, Role, bool)| {
        let (secret, token) = Token::generate(*name, *role).expect("random");
        (secret, json!({"name": name, "role": role, "sha256": token.sha256, "issuer": issuer}))
    };
    let (secrets, tokens): (Vec<_>, Vec<_>) = tokens.iter().map(token).unzip();
    write_file(scratch.join("a.json"), json!({"server": {"tokens": tokens}}).to_string());
    let served = || {
        let mirror = Mirror { reflect: Looks(0) }.service().sessions(grace).schemas().message_schema::<u64>();
        Served::new(mirror).typed_query("connect", |_: &Looks, asked: WithCaller<()>| asked.caller)
    };
    let server = plain(&scratch.join("data")).config(scratch.join("a.json"));
    (server.service("till", served()).service("other", served()).started(), secrets)
}

fn request(server: &Server, secret: &str, target: &str, body: &str) -> Response {
    server.call(target, &[&format!("Authorization: Bearer {secret}"), "Idempotency-Key: 1"], body.as_bytes())
}

fn ticket(server: &Server, secret: &str, query: &str) -> Result<String, u16> {
    let answer = server.call(
        &format!("POST {TILL}/tickets?{query}"),
        &[&format!("Authorization: Bearer {secret}")],
        b"",
    );
    answer.json()["ticket"].as_str().map(str::to_owned).ok_or(answer.status)
}

/// Returns the peer, and the frame after its welcome.
fn resume(server: &Server, ticket: &str, session: Option<u64>) -> (Peer, Value) {
    let mut peer = Peer::upgrade(server.address(), &format!("?ticket={ticket}"), &[]).expect("upgraded");
    let hello = super::connect::HELLO;
    peer.send(encode(&[hello, Frame::Resume { session, received: 0, time: 0 }]));
    assert_eq!(peer.next()["version"], VERSION);
    let next = peer.next();
    (peer, next)
}

#[test]
fn a_users_ticket_calls_and_queries_one_service_and_nothing_else() {
    let scratch = new_directory();
    let tokens = [("shop", Role::Write, true), ("anna", Role::Write, false), ("viewer", Role::Read, true)];
    let (server, secrets) = start(&scratch, &tokens, Duration::MAX);
    let [anna, ben] =
        ["subject=anna", "subject=b%C3%A9n.1"].map(|it| ticket(&server, &secrets[0], it).expect("issued"));
    assert_eq!(ticket(&server, &secrets[1], "subject=ben"), Err(403));
    for subject in ["", "a%0Ab", "%FF", &"a".repeat(257)] {
        assert_eq!(ticket(&server, &secrets[0], &format!("subject={subject}")), Err(400), "{subject}");
    }
    let look = |secret| request(&server, secret, &format!("POST {TILL}/call"), r#"{"by": "user:eve"}"#);
    for _ in 0..2 {
        for (count, (secret, by)) in
            (1..).zip([(&anna, "user:anna"), (&ben, "user:bén.1"), (&secrets[1], "token:anna")])
        {
            assert_eq!(look(secret).ok_json()["reply"]["Ok"], json!({"by": by, "count": count}));
            assert_eq!(
                request(&server, secret, &format!("POST {TILL}/query/connect"), "").json()["reply"],
                by
            );
        }
        assert_eq!(code(look(&secrets[0])), (422, "idempotency_key_reused".to_owned()));
    }
    let reader = ticket(&server, &secrets[2], "subject=anna").expect("issued");
    let forged =
        format!("{}.{}", anna.rsplit_once('.').expect("parts").0, ben.rsplit_once('.').expect("parts").1);
    let plain = ticket(&server, &secrets[0], "connect=true").expect("issued");
    assert_eq!([&reader, &forged].map(|it| look(it).status), [403, 401]);
    server.call(&format!("POST {TILL}/query/connect?ticket={plain}"), &[], b"").expect(401);
    let api: Value = serde_json::from_str(&disruptor_server::openapi()).expect("JSON");
    for (path, methods) in api["paths"].as_object().expect("paths") {
        let is_allowed = ["/call", "/query", "/query/{name}", "/connect", "/partitions", "/health"]
            .iter()
            .any(|it| path.ends_with(it));
        let names = ["other", "till-outputs", "till"].into_iter().take(if is_allowed { 2 } else { 3 });
        for (name, method) in
            names.flat_map(|name| methods.as_object().expect("methods").keys().map(move |it| (name, it)))
        {
            let path = path.replace("{pipeline}", name).replace(['{', '}'], "");
            let status = request(&server, &anna, &format!("{} {path}", method.to_uppercase()), "").status;
            assert!(status == 401 || path.starts_with("/health"), "{method} {path}: {status}");
        }
    }
}

#[test]
fn a_repeated_request_keeps_its_caller_until_its_ticket_expires() {
    let scratch = new_directory();
    let (server, _) = start(&scratch, &[], Duration::MAX);
    let stream = TcpStream::connect(server.address()).expect("connected");
    let look = |ticket: &str| {
        let header = format!("Authorization: Bearer {ticket}");
        call_on(&stream, &format!("POST {TILL}/call"), &[&header], b"{}").expect("a response").json()
    };
    let [anna, ben] =
        ["subject=anna", "subject=ben&ttl=1"].map(|it| ticket(&server, "", it).expect("issued"));
    for (ticket, by) in [(&anna[..], json!("user:anna")), ("ignored", Value::Null)] {
        assert_eq!([(); 3].map(|()| look(ticket)["reply"]["Ok"]["by"].take()), [(); 3].map(|()| by.clone()));
    }
    until("the ticket expires", || {
        let answer = look(&ben);
        assert!(answer["status"] == 401 || answer["reply"]["Ok"]["by"] == "user:ben", "{answer}");
        answer["status"] == 401
    });
}

#[test]
fn another_user_with_the_same_client_id_gets_neither_the_session_nor_the_reply() {
    let scratch = new_directory();
    let (server, secrets) = start(&scratch, &[("root", Role::Admin, false)], Duration::MAX);
    let [anna, ben] =
        ["subject=anna", "subject=ben"].map(|it| ticket(&server, &secrets[0], it).expect("issued"));
    let look = encode(&[Frame::Call { number: 0, input: b"{}" }]);
    let (mut own, opened) = resume(&server, &anna, None);
    own.send(look.clone());
    assert_eq!(
        (own.outcomes(1), own.next()),
        (vec![json!({"Ok": {"by": "user:anna", "count": 1}})], json!({"message": 1}))
    );

    let (mut other, closed) = resume(&server, &ben, opened["session"].as_u64());
    other.send(look.clone());
    assert_eq!(
        (closed, other.outcomes(1)),
        (json!({"closed": "unknown", "missed": null}), vec![json!("session_closed")])
    );

    own.send(encode(&[Frame::Leave]));
    assert_eq!(own.next(), json!({"closed": "left", "missed": 1}));
    assert_eq!(own.error()["status"], 503);
    let (mut own, closed) = resume(&server, &anna, opened["session"].as_u64());
    own.send(look);
    assert_eq!(
        (closed, own.outcomes(1)[0]["Ok"]["count"].take()),
        (json!({"closed": "left", "missed": 1}), json!(1))
    );
}

#[test]
fn a_client_that_answers_no_heartbeat_expires_although_its_socket_is_open() {
    let scratch = new_directory();
    let (server, _) = start(&scratch, &[], Duration::from_secs(1));
    let anna = ticket(&server, "", "subject=anna").expect("issued");
    let (_silent, opened) = resume(&server, &anna, None);
    until("the session expires", || status(server.address())["sessions"] == 0);
    assert_eq!(
        resume(&server, &anna, opened["session"].as_u64()).1,
        json!({"closed": "expired", "missed": 0})
    );
}

#[test]
fn the_contract_tells_what_a_type_accepts_from_what_it_writes() {
    let scratch = new_directory();
    let (server, _) = start(&scratch, &[], Duration::MAX);
    let answer = server.get(&format!("{TILL}/openapi.json")).expect(200);
    let api = answer.json();
    for reference in answer.text().split("\"#").skip(1).filter_map(|rest| rest.split('"').next()) {
        assert!(api.pointer(reference).is_some(), "{reference}");
    }
    let (schemas, paths) = (&api["components"]["schemas"], &api["paths"]);
    let body = &paths[format!("{TILL}/call")]["post"]["requestBody"]["content"]["application/json"]["schema"];
    assert_eq!(body["$ref"], "#/components/schemas/Look");
    assert_eq!(
        [&schemas["Look"]["required"], &schemas["LookWritten"]["required"]],
        [&Value::Null, &json!(["by", "count"])]
    );
    assert_eq!(schemas["ServiceMessage"]["allOf"][0]["format"], "uint64");
    assert_eq!(paths[format!("{TILL}/query/connect")]["post"]["operationId"], "query_connect");
}
