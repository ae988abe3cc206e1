//! Several dead letters for one event.

use disruptor_journal::tools::Truncation;
use serde_json::json;
use testkit::{LONG, until, within};

use crate::client::{Json, Requests, Starting, local, new_directory, start, start_fresh};

#[test]
fn a_resent_event_reaches_only_the_stages_that_failed_and_those_after_them() {
    within("a resent event reaches only the stages that failed", || {
        let (_scratch, server) = start_fresh();
        // Only the first two events fail.
        let (fails, passes) = (json!({"filter": "$sequence > 1 or error"}), json!({"filter": "true"}));
        let stages =
            json!({"first": passes, "a": fails, "b": fails, "join": passes, "apart": fails, "fine": passes});
        let flow = "< journal -> first -> (a, b) -> join > < first -> (apart, fine) >";
        server
            .orders("PUT", "", &json!({"name": "orders", "flow": flow, "stages": stages}).to_string())
            .expect(200);
        server.orders("PUT", "/groups/all", "").expect(201);
        server.orders("PUT", "/groups/last", r#"{"after": "join"}"#).expect(201);
        server.orders("POST", "/events", "[5, 6]").expect(200);
        let open = || server.orders("GET", "/dead", "").lines();
        until("three stages give up", || open().len() == 6);
        let letter = |stage: &str, sequence: u8| {
            let found =
                open().into_iter().find(|it| it["stage"] == stage && it["event"]["sequence"] == sequence);
            format!("/dead/{}", found.expect("it is open")["number"])
        };
        // `join` needs both `a` and `b`, so they get the event together.
        let of_b = letter("b", 0);
        assert_eq!(server.orders("POST", &letter("a", 0), "").ok_json()["sequence"], 2);
        assert_eq!(server.orders("POST", &of_b, "").ok_json()["duplicate"], true);
        server.orders("POST", &of_b, "7").expect(409);
        server.orders("POST", &letter("apart", 0), "8").expect(200);
        // A dismissed letter still withholds its event.
        server.orders("DELETE", &letter("b", 1), "").expect(204);
        server.orders("POST", &letter("a", 1), "").expect(200);
        server.orders("POST", "/events", "9").expect(200);

        let expected =
            [("first", [5, 6, 9]), ("fine", [5, 6, 9]), ("a", [5, 6, 9])].map(|it| (it.0, it.1.to_vec()));
        for (stage, data) in
            expected.into_iter().chain([("b", vec![5, 9]), ("join", vec![5, 9]), ("apart", vec![8, 9])])
        {
            let read = || server.orders("GET", &format!("/events?bare=true&after={stage}"), "").lines();
            until("the stage has the last event", || read().last() == Some(&json!(9)));
            assert_eq!(read(), data, "{stage}");
        }
        for (group, data) in [("all", vec![5, 6, 9]), ("last", vec![5, 9])] {
            let mut pulled = Vec::new();
            until("the group has the last event", || {
                let page = server.orders("POST", &format!("/groups/{group}/pull"), "").ok_json();
                pulled.extend(page["events"].as_array().expect("events").iter().map(|it| it["data"].clone()));
                pulled.last() == Some(&json!(9))
            });
            assert_eq!(pulled, data, "{group}");
        }
        assert!(
            server.orders("POST", &format!("{of_b}/retry"), "").expect(409).text().contains("not to a group")
        );
        server.stop(LONG).expect("nobody is busy");
    });
}

#[test]
fn a_stage_that_is_added_again_and_fails_differently_opens_a_new_letter() {
    within("a stage that is added again opens a new letter", || {
        let (_scratch, server) = start_fresh();
        server.orders("POST", "/events", "5").expect(200);
        for (number, reason) in ["first", "second"].into_iter().enumerate() {
            let stages = json!({"check": {"filter": format!("error({reason:?})")}});
            server.orders("PUT", "", &json!({"name": "orders", "stages": stages}).to_string()).expect(200);
            until("it gives up", || server.orders("GET", "", "").json()["status"]["stages"][0]["lag"] == 0);
            let open = server.orders("GET", "/dead", "").lines();
            assert!(open.len() == 1 && open[0]["reason"].to_string().contains(reason), "{open:?}");
            server.orders("DELETE", &format!("/dead/{number}"), "").expect(204);
            server.orders("PUT", "", r#"{"name": "orders"}"#).expect(200);
        }
        assert!(server.orders("GET", "/dead", "").lines().is_empty());
        server.stop(LONG).expect("nobody is busy");
    });
}

#[test]
fn a_second_correction_for_one_stage_and_event_is_refused() {
    within("a second correction is refused", || {
        let (_scratch, server) = start_fresh();
        let open = || server.orders("GET", "/dead", "").lines().len();
        server.orders("POST", "/events", "5").expect(200);
        for (reason, letters) in [("first", 1), ("second", 2)] {
            let stages = json!({"check": {"filter": format!("error({reason:?})")}});
            let definition = json!({"name": "orders", "stages": stages});
            server.orders("PUT", "", &definition.to_string()).expect(200);
            until("it gives up", || open() == letters);
            server.orders("PUT", "", r#"{"name": "orders"}"#).expect(200);
        }
        assert!(server.orders("POST", "/dead/0", "6").expect(409).text().contains("no longer exists"));
        server
            .orders("PUT", "", r#"{"name": "orders", "stages": {"check": {"filter": "true"}}}"#)
            .expect(200);
        assert_eq!(server.orders("POST", "/dead/0", "6").ok_json()["sequence"], 1);
        let refused = server.orders("POST", "/dead/1", "7").expect(409);
        assert!(refused.text().contains("already resent with other data"), "{}", refused.text());
        assert_eq!(server.orders("POST", "/dead/1", "6").ok_json()["duplicate"], true);
        assert_eq!(open(), 0);
        assert_eq!(server.orders("GET", "/events?bare=true", "").lines(), [5, 6]);
        server.stop(LONG).expect("nobody is busy");
    });
}

#[test]
fn a_letter_whose_resent_event_was_lost_can_be_resent_again() {
    within("a lost event is resent again", || {
        let scratch = new_directory();
        let server = start(&scratch);
        server.orders("POST", "/events", "5").expect(200);
        server.orders("PUT", "/groups/work", "").expect(201);
        let pulled = server.orders("POST", "/groups/work/pull", "").ok_json();
        let rejection = json!({"sequences": [0], "lease": pulled["lease"]});
        server.orders("POST", "/groups/work/reject", &rejection.to_string()).expect(200);
        assert_eq!(server.orders("POST", "/dead/0", "").json()["sequence"], 1);
        server.stop(LONG).expect("nobody is busy");
        let journal = scratch.join("orders/stream/journal");
        Truncation::plan(&journal, Some(1)).and_then(Truncation::apply).expect("truncated");

        let server = start(&scratch);
        server.orders("POST", "/events", "6").expect(200);
        for _ in 0..2 {
            assert_eq!(server.orders("POST", "/dead/0", "").json()["sequence"], 2);
        }
        assert_eq!(server.orders("GET", "/events?bare=true", "").lines(), [5, 6, 5]);
        server.stop(LONG).expect("nobody is busy");
    });
}

#[test]
fn letters_that_cannot_be_read_keep_their_alert() {
    within("letters that can't be read keep their alert", || {
        let (scratch, server) = start_fresh();
        let definition = r#"{"name": "orders", "stages": {"a": {"filter": "error(\"no\")"}}}"#;
        server.send("PUT /api/v1/disruptor/orders", definition).expect(200);
        server.curl("/api/v1/disruptor/orders/events?until=a", "5").expect(200);
        server.stop(LONG).expect("nobody is busy");
        // A directory can't be read as the file in which earlier versions settled their letters.
        std::fs::create_dir(scratch.join("orders/settled")).expect("created");

        let builder = local(&scratch);
        let server = builder.started();
        until("the alert is raised", || {
            server.get("/api/v1/alerts").text().contains("The dead letters can't be read")
        });
        server.stop(LONG).expect("nobody is busy");
    });
}

#[test]
#[ignore = "a stress run"]
fn pages_of_letters_skip_settled_letters_and_end_at_a_size() {
    within("pages of dead letters", || {
        let (_scratch, server) = start_fresh();
        server
            .orders("PUT", "", r#"{"name": "orders", "stages": {"a": {"filter": "error(\"no\")"}}}"#)
            .expect(200);
        server.orders("POST", "/events", &json!(vec![0; 300]).to_string()).expect(200);
        let large = format!("\"{}\"", "x".repeat(1_000_000));
        (0..10).for_each(|_| _ = server.orders("POST", "/events", &large).expect(200));
        until("all events fail", || server.orders("GET", "", "").json()["status"]["stages"][0]["lag"] == 0);
        for number in (0..300).filter(|number| ![2, 3, 290].contains(number)) {
            server.orders("DELETE", &format!("/dead/{number}"), "").expect(204);
        }
        let numbers = |query: &str| {
            let letters = server.orders("GET", &format!("/dead?{query}"), "").ok_lines();
            letters.iter().map(|letter| letter["number"].as_i64().expect("a number")).collect::<Vec<_>>()
        };
        assert_eq!(numbers("limit=4"), [2, 3, 290, 300]);
        assert_eq!(numbers("newest=true&from=299"), [290, 3, 2]);
        assert_eq!(numbers("newest=true&from=1&done=true"), [1, 0]);
        assert_eq!(numbers("from=289&limit=2&done=true"), [289, 290]);
        assert_eq!(numbers("from=300"), Vec::from_iter(300..309), "the ninth letter reaches 8 MiB");
        assert!(numbers("from=310").is_empty() && numbers("newest=true&from=299&stage=b").is_empty());
        server.stop(LONG).expect("nobody is busy");
    });
}

#[test]
fn a_resent_letter_is_no_new_event_of_its_key() {
    let (_scratch, server) = start_fresh();
    server
        .orders("PUT", "", r#"{"name": "orders", "stages": {"a": {"filter": ". > 5 or error"}}}"#)
        .expect(200);
    server.orders("POST", "/events?key=k&until=a", "5").expect(200);
    server.orders("POST", "/dead/0", "6").expect(200);
    let read = |query: &str| server.orders("GET", &format!("/events?key=k&bare=true&{query}"), "").lines();
    until("the stage to get the copy", || read("after=a") == [6]);
    assert_eq!([read("from=0"), read("from=-1")], [[5], [5]]);
    assert_eq!(server.orders("POST", "/events?key=k&expect=1", "7").expect(412).json()["actual"], 0);
    server.orders("POST", "/events?key=k&expect=0", "7").expect(200);
}

#[test]
fn a_letter_that_a_filter_now_drops_stays_open() {
    let (_scratch, server) = start_fresh();
    let define = |rule: &str| {
        let stages = json!({"f": {"filter": rule}, "n": {"filter": ". > 5 or error"}});
        let definition = json!({"name": "orders", "flow": "< journal -> f -> n >", "stages": stages});
        server.orders("PUT", "?force=true", &definition.to_string()).expect(200);
    };
    let open = || server.orders("GET", "/dead", "").lines();
    define("true");
    server.orders("PUT", "/groups/work", r#"{"after": "f"}"#).expect(201);
    server.orders("POST", "/events?until=n", "1").expect(200);
    let lease = server.orders("POST", "/groups/work/pull?wait=30", "").json()["lease"].take();
    server
        .orders("POST", "/groups/work/reject", &json!({"sequences": [0], "lease": lease}).to_string())
        .expect(200);
    define(". > 5");
    for path in ["/dead/0", "/dead/1", "/dead/1/retry"] {
        assert!(server.orders("POST", path, "").expect(409).text().contains("`f` doesn't let"), "{path}");
    }
    assert_eq!(open().len(), 2);

    // This filter passes the letter, and drops only its copy.
    define("$sequence == 0");
    server.orders("POST", "/dead/0", "").expect(200);
    until("a new letter", || open().iter().any(|it| it["reason"] == "it was resent, but `f` drops it"));
}
