//! Tests of the `exec` stage, which pipes events to a program.

use std::collections::BTreeMap;

use disruptor_engine::{Attributes, Message, Outcome, Start};
use disruptor_server::pipeline::{Allowed, Pipeline, StageKinds};
use testkit::within;

use crate::{
    await_error, create, definition, first_stage, new_directory, payloads, permitting, process, publish,
    reopen, settle, stop,
};

/// A script that responds to each order with a score. It rejects some orders, and exits on some others.
const SCORE: &str = r#"while read -r order; do case "$order" in
    *large*) echo '{"reject": "too large"}' ;;
    *broken*) echo '{"error": "it has no price"}' ;;
    *plain*) echo null ;;
    *poison*) echo 'cannot stand this' >&2; exit 3 ;;
    *) echo "{\"scored\": $order}" ;;
esac; done"#;

fn kinds(script: &str) -> StageKinds {
    let command = ["sh", "-c", script].map(str::to_owned).to_vec();
    let programs = BTreeMap::from([("score".to_owned(), command)]);
    permitting(Allowed { programs, ..Allowed::default() })
}

#[test]
fn program_scores_refuses_and_survives_what_ends_it() {
    for batch in [1, 4] {
        within("a program scores, refuses, and survives what ends it", move || {
            let scratch = new_directory();
            let kinds = kinds(SCORE);
            let scores = create(&scratch.join("scores"), "{\"name\": \"scores\"}", &kinds);
            let text = format!(
                "name: orders\nflow: < score -> save >\nstages:\n  score: {{exec: {{program: score, \
                 to: scores, batch: {batch}, attempts: 2}}}}\n  save: {{file: {{}}}}\n"
            );
            let orders = create(&scratch.join("orders"), &text, &kinds);
            let mut publisher = orders.stream().publisher();
            let names = ["a", "large", "b", "broken", "plain", "poison", "c"];
            let receipts =
                names.map(|name| publisher.publish(format!("\"{name}\"").as_str()).expect("published"));
            receipts.last().expect("some").wait().expect("committed");
            settle(&orders);
            let runtime = tokio::runtime::Builder::new_current_thread().build().expect("a runtime");
            let outcomes: Vec<_> = receipts
                .iter()
                .map(|receipt| runtime.block_on(orders.outcome(receipt, "score")).expect("committed"))
                .collect();
            assert_eq!(outcomes[1], Outcome::Rejected("too large".to_owned()));
            assert_eq!(outcomes[3], Outcome::Dead("it has no price".to_owned()));
            let Outcome::Dead(reason) = &outcomes[5] else { panic!("{outcomes:?}") };
            assert!(reason.contains("exit status: 3: cannot stand this"), "{reason}");
            assert!([0, 2, 4, 6].iter().all(|index| outcomes[*index] == Outcome::Handled), "{outcomes:?}");
            let status = &orders.report().stages;
            assert_eq!((status[0].handled, status[0].withheld, status[0].failed), (4, 1, 2));
            assert_eq!(status[1].handled, 4, "later stages get the others");

            // Each response was published exactly once, although the program was restarted.

            let expected = ["a", "b", "c"].map(|name| format!("{{\"scored\": \"{name}\"}}"));
            assert_eq!(payloads(&scores, None), expected);
        });
    }
}

#[test]
fn a_response_keeps_the_correlation_and_sigterm_is_excused_only_once() {
    within("a program answers with JSON", || {
        let scratch = new_directory();
        let kinds = kinds("while read -r line; do case $line in *fatal*) kill $$;; esac; echo true; done");
        let scores = create(&scratch.join("scores"), "{\"name\": \"scores\"}", &kinds);
        let text =
            "name: orders\nstages: {score: {exec: {program: score, to: scores, attempts: 1, batch: 1}}}";
        let orders = create(&scratch.join("orders"), text, &kinds);
        let mut attributes = Attributes::default();
        attributes.add(Attributes::CONTENT_TYPE, "image/png").expect("valid");
        for data in ["fatal", "fine"] {
            let message = Message::new(data).attributes(&attributes).correlation("7");
            orders.stream().publisher().publish(message).expect("published").wait().expect("committed");
        }
        settle(&orders);
        assert_eq!(first_stage(&orders).failed, 1);
        let mut answers = scores.stream().consumer(Start::First);
        let answer = answers.try_next().expect("readable").expect("an answer");
        assert_eq!((answer.is_json(), answer.correlation()), (true, Some("7")));
    });
}

#[test]
fn program_that_cannot_work_loses_no_event() {
    within("a program that cannot work loses no event", || {
        let scratch = new_directory();
        let text = "name: orders\nstages: {score: {exec: {program: score}}}";
        let broken = create(&scratch, text, &kinds("echo 'no module scores' >&2; exit 1"));
        publish(&broken, ["1"]);
        let error = await_error(&broken, "");
        assert!(error.contains("exit status: 1: no module scores"), "{error}");
        stop(&broken);
        drop(broken);
        let repaired = reopen(&scratch, &kinds("exec cat"));
        settle(&repaired);
        let status = first_stage(&repaired);
        assert_eq!((status.handled, status.failed), (1, 0));
    });
}

#[test]
fn verdicts_may_have_other_fields_unless_the_answer_is_data() {
    within("verdicts may have other fields, unless the answer is data", || {
        let events = [
            r#"{"reject":true}"#,
            r#"{"reject":"a","score":9}"#,
            r#"{"error":{"code":1}}"#,
            r#"{"error":null,"reject":false}"#,
        ];
        for (script, more, counts) in [
            ("exec sed -u 's/:/: /'", "", (1, 2, 1)),
            ("exec sed -u 's/:/: /'", ", to: scores", (4, 0, 0)),
            ("exec cat", "", (4, 0, 0)),
        ] {
            let (scratch, kinds) = (new_directory(), kinds(script));
            let _scores = create(&scratch.join("scores"), "name: scores", &kinds);
            let text = format!("name: orders\nstages: {{score: {{exec: {{program: score{more}}}}}}}");
            let orders = create(&scratch.join("orders"), &text, &kinds);
            process(&orders, events);
            let status = first_stage(&orders);
            assert_eq!((status.handled, status.withheld, status.failed), counts, "{script}{more}");
        }
    });
}

#[test]
fn stray_lines_do_not_shift_verdicts() {
    let json = r#"{"level": "warn"}"#;
    let noises = [("", json), ("cat |", json), ("cat |", "debug"), ("cat |", r#""caf\351""#)];
    for (batch, (before, noise)) in [1, 3].into_iter().flat_map(|batch| noises.map(|it| (batch, it))) {
        within("stray lines don't shift verdicts", move || {
            let scratch = new_directory();
            let script = &format!(
                "{before} while read -r order; do case $order in \
                 *noisy*) printf '{noise}\\n'; sleep 0.1; echo false ;; \
                 *fraud*) echo false ;; *) echo null ;; esac; done"
            );
            let stage = format!("{{program: score, batch: {batch}, attempts: 1}}");
            let text = format!("name: orders\nstages: {{score: {{exec: {stage}}}}}");
            let orders = create(&scratch, &text, &kinds(script));
            process(&orders, ["first", "fraud", "noisy", "honest", "fraud"]);
            assert_eq!(payloads(&orders, Some("score")), ["first", "honest"]);
            let status = first_stage(&orders);
            assert_eq!((status.withheld, status.failed), (2, 1));
        });
    }
}

#[test]
fn only_programs_that_the_operator_allows_can_run() {
    let check = |stage: &str| {
        let text = format!("name: a\nstages: {{run: {{exec: {stage}}}}}");
        Pipeline::validate(&definition(&text), &kinds(SCORE))
    };
    check("{program: score}").expect("it is allowed");
    for program in ["sh", "/bin/sh", "score; rm"] {
        let problems = check(&format!("{{program: '{program}'}}")).expect_err("it isn't allowed");
        assert_eq!(problems[0].pointer.as_deref(), Some("/stages/run/exec/program"));
        let help = problems[0].help.as_ref().expect("a remedy");
        assert!(help.contains("choose from `score`") && help.contains("allow.programs"), "{help}");
    }
    let nowhere = BTreeMap::from([("score".to_owned(), vec!["/no/such/program".to_owned()])]);
    let problems = StageKinds::default()
        .allow(&Allowed { programs: nowhere, ..Allowed::default() })
        .expect_err("there is no such program");
    assert_eq!(problems[0].pointer.as_deref(), Some("/programs/score"));
}
