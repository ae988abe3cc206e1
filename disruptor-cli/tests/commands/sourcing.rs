//! Event sourcing with the CLI and the Rust client.

use std::time::UNIX_EPOCH;

use disruptor_client::{Client, Code, Expect, Pipeline};
use serde_json::Value;

use crate::common::{Server, errors};

#[test]
fn the_cli_appends_conditionally_and_reads_by_key_and_time() {
    let server = Server::start();
    let publish = |more: &[&'static str]| [&["event", "publish", "orders"], more].concat();
    let lines = server.feed(&publish(&["--key", "a", "--expect", "none", "--compress"]), b"1\n2\n");
    assert!(lines.status.success(), "{}", errors(&lines));
    assert!(!server.feed(&publish(&["--key", "a", "--expect", "1"]), b"9\n{]\n").status.success());
    assert!(server.fail(&publish(&["9", "--key", "a", "--expect", "0"]), 2).contains("the last event is 1"));
    assert!(server.fail(&publish(&["9", "9", "--if-match", "1"]), 2).contains("one request"));
    let attributes = ["--attribute", "id=7", "--attribute", "source=/a b", "--attribute", "type=t"];
    server.run(&publish(&[&["[3]", "--if-match", "1"], &attributes[..]].concat()));

    let read = |more: &[&str]| server.run(&[&["event", "read", "orders"], more].concat());
    assert_eq!(read(&["--data", "--key", "a", "--from", "-1"]), "2\n");
    assert_eq!(read(&["--data", "--since", "1day"]), "1\n2\n[3]\n");
    assert_eq!(read(&["--data", "--since", "2999-01-01T00:00:00+01:00"]), "");
    assert!(read(&["--from", "2", "-o", "json"]).contains(r#""source":"/a b""#));
}

#[test]
fn the_client_reports_conflicts_and_reads_pages() {
    let server = Server::start();
    let orders = Client::new(&server.url).expect("an address").pipeline("orders");
    let message = |expect| orders.message().key("a").expect(expect);
    assert_eq!(message(Expect::NoEvent).publish_all([1, 2, 3]).expect("published").sequence, 2);
    for expect in [Expect::NoRetainedEvent, Expect::Last(1), Expect::LastOfPipeline(-1)] {
        let error = message(expect).publish(&4).expect_err("a conflict");
        assert_eq!((error.code(), error.actual()), (Some(Code::PreconditionFailed), Some(2)));
    }
    let event = orders.message().attribute("id", "7").attribute("source", "/ä").attribute("type", "t");
    assert_eq!([(); 2].map(|()| event.publish(&[4]).expect("published").duplicate), [false, true]);

    let page = orders.read().key("a").since(UNIX_EPOCH).limit(2).page::<u32>().expect("a page");
    assert_eq!((page.events[1].data, page.next, page.more), (2, 2, true));
    let page = orders.read().from(page.next).page::<Value>().expect("a page");
    assert_eq!((page.events[1].attributes["source"].as_str(), page.more), ("/ä", false));
}

#[test]
fn a_condition_fails_if_a_restore_has_given_its_sequence_to_another_event() {
    let (server, backups) = (Server::start(), tempfile::tempdir().expect("a directory"));
    let (client, backups) = (Client::new(&server.url).expect("an address"), backups.path().to_string_lossy());
    let (reader, writer) = (client.pipeline("orders"), client.pipeline("orders"));
    let append = |to: &Pipeline, expect| to.message().key("a").expect(expect).publish(&1);
    append(&writer, Expect::NoEvent).expect("published");
    server.run(&["backup", &backups]);
    append(&writer, Expect::Last(0)).expect("published");
    let lost = reader.read().from(1).page::<u32>().expect("a page").events.remove(0);
    server.run("pipeline delete orders --yes");
    server.run(&["restore", &backups]);
    append(&client.pipeline("orders"), Expect::Last(0)).expect("published");

    for (handle, expect) in [(&reader, Expect::Last(1)), (&writer, Expect::LastOfPipeline(1))] {
        assert_eq!(append(handle, expect).expect_err("lost").code(), Some(Code::PreconditionFailed));
    }
    let id = format!("1@{}", humantime::format_rfc3339_nanos(lost.time));
    let refusal = server.fail(&["event", "publish", "orders", "9", "--key", "a", "--expect", &id], 2);
    assert!(refusal.contains("doesn't have the event"), "{refusal}");
    reader.read().page::<u32>().expect("a page");
    append(&reader, Expect::Last(1)).expect("it has read the new event");

    let bare = ["event", "publish", "orders", "9", "--key", "a", "--expect", "2"];
    assert!(server.fail(&bare, 2).contains("may name a lost event"));
    server.run("pipeline start orders");
    server.run(&bare);
}

#[test]
fn the_cli_prints_a_tag_that_its_conditions_take_and_that_notices_a_restore() {
    let (server, backups) = (Server::start(), tempfile::tempdir().expect("a directory"));
    let backups = backups.path().to_string_lossy();
    let command = ["event", "publish", "orders", "1", "--key", "a", "-o", "json"];
    let publish = |more: &[&str]| {
        let published: Value = serde_json::from_str(&server.run(&[&command, more].concat())).expect("JSON");
        published["etag"].as_str().expect("a tag").to_owned()
    };
    server.run(&["backup", &backups]);
    let lost = publish(&[]);
    publish(&["--if-match", &format!("\"{}\"", publish(&["--expect", &lost]))]);
    server.run("pipeline delete orders --yes");
    server.run(&["restore", &backups]);
    publish(&["--if-match", "-1"]);
    for flag in ["--expect", "--if-match"] {
        assert!(server.fail(&[&command[..], &[flag, &lost]].concat(), 2).contains("doesn't have the event"));
    }
}
