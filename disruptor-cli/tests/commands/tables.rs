//! Checks that a CSV file yields the same events, or the same error, regardless of how it is ingested.

use std::fs;
use std::io::{Read, Write};
use std::net::{Shutdown, TcpStream};

use flate2::Compression;
use flate2::write::GzEncoder;
use serde_json::{Value, json};
use testkit::{Patience, http, within};

use crate::common::{Server, errors};

/// Sends bytes to a TCP input, and returns all its responses.
fn exchange(address: &str, bytes: &[u8]) -> String {
    let (mut stream, mut response) = (TcpStream::connect(address).expect("connected"), String::new());
    stream.write_all(bytes).expect("sent");
    stream.shutdown(Shutdown::Write).expect("closed");
    stream.read_to_string(&mut response).expect("a response");
    response
}

fn post(server: &Server, target: &str, body: &str) -> http::Response {
    let request = format!("POST /api/v1/disruptor/{target}");
    http::call(server.address(), &request, &["Content-Type: text/csv"], body.as_bytes())
}

/// Ingests the CSV text in every supported way, and returns the name, the events and the errors for each way.
/// `option` is a decoding option to apply.
fn by_every_way(
    table: &str,
    option: Option<(&str, &str, Value)>,
) -> Vec<(&'static str, Vec<String>, String)> {
    let server = Server::start();
    let file = |name: &str, bytes: &[u8]| {
        let path = server.file(name);
        fs::write(&path, bytes).expect("written");
        path
    };
    let csv = option.iter().map(|(key, _, value)| ((*key).to_owned(), value.clone())).collect::<Value>();
    let csv = if option.is_some() { csv } else { json!({}) };
    let definition = |name: &str, input: Value| {
        file(&format!("{name}.json"), json!({"name": name, "inputs": {"it": input}}).to_string().as_bytes())
    };
    let mut gzip = GzEncoder::new(Vec::new(), Compression::fast());
    gzip.write_all(table.as_bytes()).expect("compressed");
    let path = file("table.csv.gz", &gzip.finish().expect("compressed"));
    let mut results = Vec::new();

    for (way, input) in
        [("file", json!({"path": path, "csv": csv})), ("stdin", json!({"format": "csv", "csv": csv}))]
    {
        let stdin = if way == "stdin" { table.as_bytes() } else { b"" };
        let output = server.feed(&["run", &definition(way, json!({way: input}))], stdin);
        let events = String::from_utf8_lossy(&output.stdout).lines().map(str::to_owned).collect();
        results.push((way, events, errors(&output)));
    }

    let flag = option.as_ref().map(|(key, value, _)| format!("--{key}={value}"));
    let arguments: Vec<_> = ["event", "batch", "orders", &path].into_iter().chain(flag.as_deref()).collect();
    let output = server.feed(&arguments, b"");
    results.push(("batch", server.data("orders"), errors(&output)));

    server.run("pipeline create http");
    let query = option.as_ref().map(|(key, value, _)| format!("&{key}={value}")).unwrap_or_default();
    let response = post(&server, &format!("http/events?format=csv{query}"), table);
    results.push(("http", server.data("http"), response.text().to_owned()));

    let input = json!({"tcp": {"bind": "127.0.0.1:0", "acks": true, "format": "csv", "csv": csv}});
    server.run(&["pipeline", "apply", &definition("tcp", input)]);
    let mut patience = Patience::default();
    let address = loop {
        let found = server.run_json("pipeline get tcp");
        match found["status"]["inputs"][0]["address"].as_str() {
            Some(address) => break address.to_owned(),
            None => patience.check("the input listens"),
        }
    };
    let responses = exchange(&address, table.as_bytes());
    results.push(("tcp", server.data("tcp"), responses));
    results
}

#[test]
fn table_gives_the_same_events() {
    within("a table gives the same events", || {
        let table = "sku;zip;price;paid;\r\n12E3;\"04567\";12,5;False;\r\nA7;01234;1200;TRUE;";
        let expected = [
            r#"{"sku":"12E3","zip":"04567","price":12.5,"paid":false}"#,
            r#"{"sku":"A7","zip":"01234","price":1200,"paid":true}"#,
        ];
        for (way, events, errors) in by_every_way(table, None) {
            assert_eq!(events, expected, "{way}: {errors}");
        }
    });
}

#[test]
fn ambiguous_value_is_refused_with_a_fix_that_works() {
    within("an ambiguous value is refused with a fix that works", || {
        let table = "id;price\n1;1.200\n";
        for (way, events, errors) in by_every_way(table, None) {
            let fix = match way {
                "batch" => "`--decimal comma`",
                "http" => "`&decimal=comma`",
                _ => "`csv: {decimal: comma}`",
            };
            let is_explained = errors.contains("line 2: column `price`: `1.200`") && errors.contains(fix);
            assert!(events.is_empty() && is_explained, "{way}: {events:?} {errors}");
        }
        for (way, events, errors) in by_every_way(table, Some(("decimal", "comma", json!("comma")))) {
            assert_eq!(events, [r#"{"id":1,"price":1200}"#], "{way}: {errors}");
        }
    });
}

#[test]
fn table_with_an_error_publishes_nothing_and_plain_csv_is_one_event() {
    let server = Server::start();
    let table = "zip\n12345\n01234\n";
    assert!(
        errors(&server.feed("event batch orders - --format csv", table.as_bytes())).contains("zip:string")
    );
    post(&server, "orders/events?format=csv", table).expect(400);
    assert!(post(&server, "orders/events?types=zip:string", table).text().contains("need `format=csv`"));
    assert!(post(&server, "orders/events", table).text().contains(r#"{"sequence":0,"events":1}"#));
}

#[test]
fn restart_in_the_middle_of_a_table_keeps_its_columns() {
    let server = Server::start();
    let path = |name: &str| server.file(name);
    let definition = json!({"name": "rows", "inputs": {"it": {"file": {"path": path("day.csv")}}}});
    fs::write(path("rows.json"), definition.to_string()).expect("written");
    let run = |table: &str| {
        fs::write(path("day.csv"), table).expect("written");
        server.run(&["run", &path("rows.json"), "--data", &path("rows")])
    };
    assert_eq!(run("sku;price\nA1;12,5\n"), "{\"sku\":\"A1\",\"price\":12.5}\n");
    assert_eq!(run("sku;price\nA1;12,5\n007;3\n"), "{\"sku\":\"007\",\"price\":3}\n");
}
