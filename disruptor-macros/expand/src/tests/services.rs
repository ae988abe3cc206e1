//! The ring that the frontend plans for a service, and mistakes that `tests/ui/services` doesn't show.

use disruptor_frontend::{read, read_any};
use disruptor_syntax::ExpansionPlan;

use super::errors;

const HEAD: &str = "struct Bank; event: Request; input: raw: u64; reply: result: u64; \
                    parse(&raw, &mut key) = f; book(&raw, &mut result) { state: Ledger, shard: &key };";

/// Returns each thread of a ring as its stages, joined by `+`.
fn threads(plan: &ExpansionPlan) -> Vec<String> {
    let heads = (0..plan.stages.len()).filter(|id| plan.stages[*id].previous_on_thread.is_none());
    let thread = |head| std::iter::successors(Some(head), |id: &usize| plan.stages[*id].next_on_thread);
    let names = |head| thread(head).map(|id| plan.stages[id].name.to_string()).collect::<Vec<_>>();
    heads.map(|head| names(head).join(" + ")).collect()
}

#[test]
fn the_collector_shares_a_thread_unless_it_would_have_to_wait_for_another() {
    let head = HEAD.replace(", shard: &key", "");
    let effect = "send(&raw) { effect } = f;";
    for (declaration, expected) in [
        (format!("{head} < journal -> parse -> book >"), &["parse", "book + reply"][..]),
        (format!("{head} < journal -> (parse, book) >"), &["parse", "book", "reply"]),
        (format!("{head} threads: 1; < journal -> (parse, book) >"), &["parse + book + reply"]),
        (format!("{HEAD} < journal -> parse -> [book; 2] >"), &["parse", "book", "reply"]),
        (format!("{head} {effect} < journal -> parse + book + send >"), &["parse + book + reply + send"]),
        (format!("{head} clear: f; < journal -> parse + book >"), &["parse + book + reply + clear"]),
        (
            format!("{head} {effect} clear: f; < journal -> parse + book -> send >"),
            &["parse + book + reply", "send", "clear"],
        ),
    ] {
        let (_, service) = read_any(declaration.parse().expect("tokens"));
        let ring = service.and_then(|service| service.ring).expect(&declaration);
        assert_eq!(threads(&ring.plan), expected, "{declaration}");
        assert!(threads(&ring.shared).contains(&"reply".to_owned()), "{declaration}");
    }
}

#[test]
fn a_mistake_has_one_error_that_names_the_fix() {
    let head = HEAD.replace(", shard: &key", "");
    for (stage, fix) in [
        ("more(&raw) { state: More } = |more, raw, context| ();", "`more(&raw, context)`"),
        ("more(&raw, &mut key) { state: More } = |more, key, raw| *key = 1;", "`|more, raw, key|`"),
        ("more(&raw) { state: More } = |more, raw| *raw = 1;", "list it as `&mut raw`"),
        ("more(context, context) { state: More };", "leave one of them out"),
        ("more(contxt) { state: More };", "did you mean `context`?"),
        ("more(&raw, context) { stte: More };", "did you mean `state`?"),
        ("mroe(&raw, context) { state: More };", "did you mean `more`"),
        ("more(&raw) { effect };", "write `&raw: Type`"),
    ] {
        let errors = errors(&format!("{head} {stage} < journal -> parse -> book -> more >"));
        assert!(matches!(&errors[..], [error] if error.contains(fix)), "{stage}: {errors:?}");
    }
}

#[test]
fn a_reader_that_knows_no_services_reports_one() {
    let declaration = read(format!("{HEAD} < journal -> parse -> [book; 2] >").parse().expect("tokens"));
    assert!(!declaration.plan.is_valid);
    assert!(declaration.report.errors().any(|(_, text)| text.contains("`disruptor-service`")));
}
