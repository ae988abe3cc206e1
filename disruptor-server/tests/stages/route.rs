//! Events that go from one pipeline to another.

use std::fs;

use disruptor_engine::Message;
use disruptor_server::pipeline::{Pipeline, StageKinds};
use testkit::{LONG, within};

use crate::{
    await_error, create, definition, first_stage, new_directory, payloads, process, publish, reopen, settle,
    stop,
};

#[test]
fn routed_events_arrive_once_also_after_a_crash() {
    within("routed events arrive once, also after a crash", || {
        let scratch = new_directory();
        let kinds = StageKinds::default();
        let [eu, rest] = ["eu", "rest"]
            .map(|name| create(&scratch.join(name), &format!("{{\"name\": \"{name}\"}}"), &kinds));
        let text = "name: orders\nflow: < hide -> spread >\nstages:\n  hide: {map: del(.card)}\n  \
                    spread: {route: {by: .region, cases: {eu: eu, '7': eu}, to: rest, when: '.n > 1'}}\n";
        let orders = create(&scratch.join("orders"), text, &kinds);
        let regions = ["\"eu\"", "\"us\"", "7", "null", "\"eu\""];
        process(&orders, (0..100).map(|n| format!("{{\"n\":{n},\"card\":5,\"region\":{}}}", regions[n % 5])));
        stop(&orders);
        drop(orders);

        // Simulate a crash before the position was stored.
        fs::remove_dir_all(scratch.join("orders/stream/consumers/spread")).expect("removed");
        let orders = reopen(&scratch.join("orders"), &kinds);
        settle(&orders);
        let expected = |is_eu: bool| {
            let fits = move |n: &usize| *n > 1 && [0, 2, 4].contains(&(n % 5)) == is_eu;
            let event = |n: usize| format!("{{\"n\":{n},\"region\":{}}}", regions[n % 5]);
            (0..100).filter(fits).map(event).collect::<Vec<_>>()
        };
        assert_eq!(payloads(&eu, None), expected(true));
        assert_eq!(payloads(&rest, None), expected(false));
    });
}

#[test]
fn events_for_a_missing_pipeline_wait_and_say_so() {
    within("events for a missing pipeline wait, and say so", || {
        let scratch = new_directory();
        let kinds = StageKinds::default();
        let place = |name: &str| scratch.join(name);
        let orders = create(&place("orders"), "name: orders\nstages: {copy: {route: {to: audit}}}", &kinds);
        publish(&orders, ["1"]);
        let error = await_error(&orders, "");
        assert!(error.contains("there is no pipeline `audit`") && error.contains("create it"), "{error}");
        let audit = create(&place("audit"), "{\"name\": \"audit\"}", &kinds);
        settle(&orders);
        assert_eq!(payloads(&audit, None), ["1"]);
        // If the pipeline is recreated under the same name, it receives the later events.
        audit.remove().expect("deleted");
        drop(audit);
        let audit = create(&place("audit"), "{\"name\": \"audit\"}", &kinds);
        process(&orders, ["2"]);
        assert_eq!(payloads(&audit, None), ["2"]);
    });
}

#[test]
fn recreated_pipeline_in_the_middle_does_not_repeat_ids() {
    within("a recreated pipeline in the middle doesn't repeat ids", || {
        let scratch = new_directory();
        let kinds = StageKinds::default();
        let route = |from: &str, to: &str| {
            let text = format!("name: {from}\nstages: {{copy: {{route: {{to: {to}}}}}}}");
            create(&scratch.join(from), &text, &kinds)
        };
        let (first, last) = (route("first", "middle"), create(&scratch.join("last"), "name: last", &kinds));
        // Both events have the same timestamp, like events of one batch. Both also get sequence 0 in the
        // intermediate pipeline.
        let time = std::time::SystemTime::now();
        for data in ["1", "2"] {
            let middle = route("middle", "last");
            let receipt =
                first.stream().publisher().publish(Message::new(data).time(time)).expect("published");
            receipt.wait().expect("committed");
            settle(&first);
            settle(&middle);
            middle.stop(LONG);
            middle.remove().expect("deleted");
        }
        assert_eq!(payloads(&last, None), ["1", "2"]);
    });
}

#[test]
fn target_gets_a_batch_once_while_another_target_fails() {
    within("a target gets a batch once while another target fails", || {
        let scratch = new_directory();
        let kinds = StageKinds::default();
        let create =
            |name: &str, more: &str| create(&scratch.join(name), &format!("name: {name}\n{more}"), &kinds);
        let (a, b) = (create("a", ""), create("b", "producers: single"));
        let turn = b.turn();
        let orders = create("orders", "stages: {spread: {route: {by: ., cases: {'1': a, '2': b}}}}");
        orders.stop(LONG);
        publish(&orders, ["1", "2"]);
        orders.start();
        await_error(&orders, "single producer");
        assert_eq!(payloads(&a, None), ["1"]);
        // Recreate the target, so that it no longer knows the ids that it has received. The same happens once
        // a pipeline has accepted 100,000 other events.
        a.remove().expect("deleted");
        drop(a);
        let a = create("a", "");
        drop(turn);
        settle(&orders);
        assert_eq!((payloads(&a, None), payloads(&b, None)), (Vec::new(), vec!["2".to_owned()]));
    });
}

#[test]
fn pipelines_cannot_publish_to_each_other_in_a_circle() {
    let scratch = new_directory();
    let kinds = StageKinds::default();
    let text = |from: &str, to: &str| format!("name: {from}\nstages: {{copy: {{route: {{to: {to}}}}}}}");
    let _a = create(&scratch.join("a"), &text("a", "b"), &kinds);
    let _b = create(&scratch.join("b"), &text("b", "c"), &kinds);
    for (from, to, way) in [("c", "a", "`c` -> `a` -> `b` -> `c`"), ("d", "d", "`d` -> `d`")] {
        let problems = Pipeline::validate(&definition(&text(from, to)), &kinds).expect_err("a circle");
        assert!(problems[0].text.contains(way), "{problems:?}");
        assert_eq!(problems[0].pointer.as_deref(), Some("/stages/copy/route/to"));
    }
    Pipeline::validate(&definition(&text("d", "a")), &kinds).expect("no circle");
}

#[test]
fn mistakes_in_a_route_have_their_place() {
    let mistake = |route: &str| {
        let text = format!("name: a\nstages: {{copy: {{route: {route}}}}}");
        let problems = Pipeline::validate(&definition(&text), &StageKinds::default()).expect_err(route);
        assert!(problems[0].help.is_some(), "{problems:?}");
        problems[0].pointer.clone().expect("a place")
    };
    assert_eq!(mistake("{}"), "/stages/copy/route");
    assert_eq!(mistake("{by: .a, to: b}"), "/stages/copy/route/by");
    assert_eq!(mistake("{cases: {x: b}}"), "/stages/copy/route/cases");
    assert_eq!(mistake("{to: b, when: selct(.a)}"), "/stages/copy/route/when");
}

#[test]
fn a_batch_that_a_missing_target_holds_up_follows_an_edit_of_the_route() {
    within("a batch follows an edit", || {
        let scratch = new_directory();
        let kinds = StageKinds::default();
        let place = |name: &str| scratch.join(name);
        let [eu, us] = ["eu", "us"].map(|name| create(&place(name), &format!("name: {name}"), &kinds));
        let text = |us: &str| {
            format!("name: orders\nstages: {{spread: {{route: {{by: .r, cases: {{eu: eu, us: {us}}}}}}}}}")
        };
        let event = |(region, n): (&str, u32)| format!("{{\"r\":\"{region}\",\"n\":{n}}}");
        let orders = create(&place("orders"), &text("us"), &kinds);
        // A target that has never existed would keep the whole batch from being sent.
        process(&orders, [("us", 0)].map(event));
        stop(&us);
        us.stream().clone().close();
        let batch = [("eu", 1), ("us", 2), ("eu", 3)].map(event);
        let messages = batch.iter().map(|data| Message::new(data).json());
        orders.stream().publisher().publish_batch(messages).expect("published").wait().expect("committed");
        testkit::until("the batch to be held up", || first_stage(&orders).last_error.is_some());
        assert_eq!(payloads(&eu, None), [("eu", 1), ("eu", 3)].map(event));
        drop(orders.stop(LONG));
        drop(orders);

        let orders = create(&place("orders"), &text("eu"), &kinds);
        settle(&orders);
        assert_eq!(payloads(&eu, None), [("eu", 1), ("eu", 3), ("us", 2)].map(event));
    });
}
