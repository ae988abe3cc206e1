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
fn effects_follow_the_collector_and_keep_their_threads_where_they_can() {
    let head = HEAD.replace(", shard: &key", "") + "send(&raw) { effect } = f;";
    let pinned = head.replace("{ effect }", "{ effect, core: 1 }");
    for (declaration, single, shared) in [
        (
            format!("{head} < journal -> (send, parse -> book) >"),
            "send, parse, book + reply",
            "send, parse, book, reply",
        ),
        (
            format!("{head} < journal -> parse + book + send >"),
            "parse + book + reply + send",
            "parse + book, send, reply",
        ),
        (
            format!("{head} < journal -> (parse + send, book) >"),
            "parse, send, book, reply",
            "parse, send, book, reply",
        ),
        (
            format!("{head} threads: 1; < journal -> (send, parse, book) >"),
            "parse + book + reply + send",
            "send, parse + book, reply",
        ),
        (
            format!("{pinned} threads: 1; < journal -> (send, parse, book) >"),
            "send, parse + book + reply",
            "send, parse + book, reply",
        ),
    ] {
        let (_, service) = read_any(declaration.parse().expect("tokens"));
        let ring = service.and_then(|service| service.ring).expect(&declaration);
        let send = ring.plan.stages.iter().position(|stage| stage.name == "send").expect("the effect");
        assert_eq!(ring.order.last(), Some(&send), "{declaration}");
        for (plan, expected) in [(&ring.plan, single), (&ring.shared, shared)] {
            assert_eq!(threads(plan).join(", "), expected, "{declaration}");
            assert_eq!(plan.stages[send].upstreams, [ring.collector], "{declaration}");
            for (id, stage) in plan.stages[..ring.collector].iter().enumerate() {
                let previous = stage.previous_on_thread.unwrap_or(id);
                assert_eq!(ring.declared_heads[id], ring.declared_heads[previous], "{declaration}");
            }
        }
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
        ("more(&raw, follow_up) = f;", "add `{ effect }` to `more`"),
        ("more(&raw, follow_up) { state: More };", "let an effect after `more` make the call"),
        ("more(follow_up, end_of_batch) { effect };", "leave `end_of_batch` out"),
        ("more(follow_up, follow_up) { effect };", "leave one of them out"),
        ("more(followup) { effect };", "did you mean `follow_up`?"),
        ("more(&raw) { effect } = |raw, follow_up| ();", "`more(&raw, follow_up)`"),
        ("more(&raw, effect_key) { state: More };", "add `{ effect }` to `more`, or take `sequence`"),
        ("more(&raw: u8, bank: To<BankService>) { effect };", "move the channel to a stateful stage"),
        ("more(bank: To) { state: More };", "write `bank: To<WalletService>`"),
        ("more(bank: To<A>, bank: To<B>) { state: More };", "leave one of them out"),
        ("more(&raw) { effect };", "write `&raw: Type`"),
    ] {
        let errors = errors(&format!("{head} {stage} < journal -> parse -> book -> more >"));
        assert!(matches!(&errors[..], [error] if error.contains(fix)), "{stage}: {errors:?}");
    }
}

#[test]
fn a_mistake_without_an_event_struct_has_one_error_that_names_the_fix() {
    let head = "struct Bank; input: raw: u64; reply: result: u64; book(&raw) -> result = f;";
    for (stage, fix) in [
        ("more(&mut key) = f;", "`&mut key: Type`"),
        ("more(&mut key);", "`&mut key: Type`"),
        ("more(&mut reslt) = f;", "did you mean `result`?"),
        ("more(&raw: u32) = f;", "write the type once"),
        ("more(&*) = f;", "list the fields"),
        ("more(&mut 0: u8) = f;", "give the field a name"),
        ("more(&raw) = f; clear: f;", "leave `clear` out"),
        ("more(&raw) { shard: |event| 1 } = f; < [more; 2] >", "`shard: &field`"),
        ("more(&raw) -> Result<u8, String> = f;", "`-> field: Type`"),
        ("more(&raw) -> Outcome;", "`-> result`"),
        ("more(&raw) -> key: Vec<u8 = f;", "write a `>` for each `<`"),
        ("more(&raw) { state: More } -> result;", "`more(&field) -> result { option: value }"),
        ("more(&raw) -> key: u8 = |raw, key| 1;", "give the closure 1 parameter"),
        ("more(&raw) -> key: u8 = f ring: 8;", "put `;` before `ring`"),
        ("more(&raw) -> result { effect };", "let a stage before `more` write `result`"),
        ("more(&result) -> result = f;", "take it once, as `&mut result`"),
        (
            "more(&raw) -> key: u8 { shard: &key } = f; < [more; 2] >",
            "choose a key that `more` doesn't write",
        ),
    ] {
        let errors = errors(&format!("{head} {stage} < journal -> book -> more >"));
        assert!(matches!(&errors[..], [error] if error.contains(fix)), "{stage}: {errors:?}");
    }
}

#[test]
fn follow_up_is_a_word_only_in_a_service_and_without_an_ampersand() {
    let found = errors("event: Job; send(&raw, follow_up) = f; < send >");
    assert!(found[0].starts_with("`follow_up` belongs in a service"), "{found:?}");
    assert_eq!(errors("event: Job; send(&follow_up) = f; < send >"), [""; 0]);
    let found = errors("event: Job; send(&raw, bank: To<BankService>) = f; < send >");
    assert!(found[0].starts_with("`To` belongs in a service"), "{found:?}");
}

#[test]
fn a_reader_that_knows_no_services_reports_one() {
    let declaration = read(format!("{HEAD} < journal -> parse -> [book; 2] >").parse().expect("tokens"));
    assert!(!declaration.plan.is_valid);
    assert!(declaration.report.errors().any(|(_, text)| text.contains("`disruptor-service`")));
}
