//! `disruptor group`, which uses every method of the client's `Group`.

use serde_json::{Value, json};

use crate::common::{Server, errors};

#[test]
fn a_shell_script_can_work_in_a_group() {
    let server = Server::start();
    for data in ["1", "2", "3"] {
        server.run(&["event", "publish", "orders", data]);
    }
    let group = |command: &str, more: &[&str]| -> Value {
        let output = server.run(&[&["group", command, "orders", "work", "-o", "json"], more].concat());
        serde_json::from_str(&output).expect("JSON")
    };
    assert_eq!(group("create", &["--ack-wait", "1h", "--attempts", "2"])["lag"], 3);
    let pulled = group("pull", &["--wait", "1s"]);
    let lease = pulled["lease"].to_string();
    assert_eq!((&pulled["events"][2]["data"], &pulled["events"][2]["attempt"]), (&json!(3), &json!(1)));
    assert_eq!(group("ack", &["0", "9", "--lease", &lease]), json!({"accepted": 1, "ignored": [9]}));
    assert!(server.fail(&["group", "ack", "orders", "work", "9", "--lease", &lease], 1).contains("ignored"));
    for (command, more) in [("extend", &["1"][..]), ("nack", &["1", "--delay", "1h"]), ("reject", &["2"])] {
        assert_eq!(group(command, &[more, &["--lease", &lease]].concat())["accepted"], 1, "{command}");
    }
    let list = server.run("group list orders");
    assert!(
        list.lines().last().expect("a row").split_whitespace().eq(["work", "1", "1", "0", "1", "0", "1"])
    );
    assert!(server.run("event dead orders").contains("group:work"));
    server.run("event retry orders --all --group work");
    let pulled = group("pull", &[]);
    assert_eq!(pulled["events"][0]["sequence"], 2);
    assert_eq!(group("nack", &["2", "--lease", &pulled["lease"].to_string()])["accepted"], 1);
    assert_eq!(group("pull", &["--wait", "5min"])["events"][0]["attempt"], 2);
    assert_eq!(group("rewind", &["first", "--yes"])["lag"], 3);
    assert_eq!(group("get", &[])["position"], 0);
    server.run("group delete orders work --yes");
    let gone = server.output("group pull orders work");
    assert!(gone.status.code() == Some(5) && errors(&gone).contains("disruptor group create"), "{gone:?}");
}
