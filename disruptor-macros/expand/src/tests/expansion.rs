//! The code that declarations expand to, and its length.

use super::{errors, pretty, pretty_items};

const LMAX: &str = "< journal -> (replicate, unmarshal) -> business >";

/// Returns the number of lines in the expansion, without the function that `pretty` adds.
fn lines(declaration: &str) -> usize {
    pretty(declaration).lines().count() - 2
}

#[track_caller]
fn assert_contains(code: &str, parts: &[&str]) {
    for written in parts {
        assert!(code.contains(written), "`{written}` in:\n{code}");
    }
}

#[test]
fn the_lmax_pipeline_has_at_most_a_hundred_lines() {
    let lines = lines(LMAX);
    assert!(lines <= 100, "{lines} lines for 4 stages:\n{}", pretty(LMAX));
}

#[test]
fn a_further_stage_adds_at_most_fifteen_lines() {
    let longer = lines("< journal -> (replicate, unmarshal) -> business -> report -> archive >");
    let each = (longer - lines(LMAX)) / 2;
    assert!(each <= 15, "{each} lines for each further stage");
}

#[test]
fn the_same_declaration_has_the_same_expansion() {
    let declaration = "event: Trade; a(&x, &mut y) = f; < (a, b) -> d > < b -> e >";
    assert_eq!(pretty(declaration), pretty(declaration));
}

#[test]
fn spaces_between_signs_do_not_change_the_expansion() {
    let spaced = "event: &'static u8 = &7; ring: 8; a(&*) { timeout: |_| f(), wait: *w } = |x| g(x); \
                  b = &h; < a -> b >";
    let dense = "event:&'static u8=&7;ring:8;a(&*){timeout:|_|f(),wait:*w}=|x|g(x);b=&h;<a->b>";
    assert_eq!(pretty(dense), pretty(spaced));
    let named = "struct Orders; event: T; a(&x: &'static u8) { wait: *w } = f; < a >";
    assert_eq!(pretty_items(&named.replace(": ", ":")), pretty_items(named));
}

#[test]
fn the_lmax_line() {
    insta::assert_snapshot!(pretty(LMAX));
}

#[test]
fn argument_lists_settings_and_options() {
    let declaration = r#"
        event: Trade<u64> = Trade::new();
        ring: 1 << 16;
        producers: multi;
        wait: Yielding::default();
        on_error: retry(3);
        name: "orders";
        journal(&raw, end_of_batch) { core: 2, batch: 512 } = |raw, end| file.append(raw, end);
        unmarshal(&raw, &mut order) { wait: BusySpin, name: "decode" } = decode;
        business(&*, sequence) = |trade, sequence| book.apply(trade, sequence);
        slices(&[*]);
        < journal -> (unmarshal -> business) -> slices >
    "#;
    assert_eq!(errors(declaration), [""; 0]);
    insta::assert_snapshot!(pretty(declaration));
}

#[test]
fn shards_factories_and_hooks() {
    let declaration = r#"
        event: Trade;
        cores: [0, 1, 2, 3, 4, 5];
        parse(&raw, &mut order) = || Parser::new().into_fn();
        work(&order, &mut score) { shard: &account, start: |work| work.open() } = rate;
        count { shard: |trade| trade.account, stop: |count| count.close() };
        < parse -> [work; 4] -> [count; WORKERS] -> merge >
    "#;
    assert_eq!(errors(declaration), [""; 0]);
    insta::assert_snapshot!(pretty(declaration));
}

#[test]
fn a_named_pipeline() {
    let declaration = "/// Orders.\n pub struct Orders; event: Trade; ring: SLOTS; wait: Blocking::after(5); \
                       unmarshal(&raw: Vec<u8>, &mut order: Order); risk(&order: Order) = check; \
                       < unmarshal -> risk -> [book; 2] >";
    assert_eq!(errors(declaration), [""; 0]);
    insta::assert_snapshot!(pretty_items(declaration));
}

#[test]
fn fused_stages() {
    let declaration = "event: u64; a(&*) = f; b(&*) = g; < a + b + c -> (d, e + f) >";
    assert_eq!(errors(declaration), [""; 0]);
    insta::assert_snapshot!(pretty(declaration));
}

#[test]
fn pollers() {
    let declaration = "event: Trade; wait: Blocking; audit(&order) { poll: release, wait: BusySpin }; \
                       report { poll: end }; < feed -> audit -> work -> report >";
    assert_eq!(errors(declaration), [""; 0]);
    insta::assert_snapshot!(pretty(declaration));
}

#[test]
fn a_named_pipeline_with_a_poller() {
    let declaration =
        "pub struct Orders; event: Trade; audit(&order: u64) { poll: release }; < audit -> book >";
    assert_eq!(errors(declaration), [""; 0]);
    insta::assert_snapshot!(pretty_items(declaration));
}

/// After a poller is released, its downstream stages wait for its upstream stages, which must then wake them.
#[test]
fn followers_of_a_released_poller_wait_for_its_upstreams() {
    let squeezed = |declaration: &str| {
        assert_eq!(errors(declaration), [""; 0]);
        let words: Vec<_> = pretty(declaration).split_whitespace().map(str::to_owned).collect();
        words.join(" ").replace("< ", "<").replace(", >", ">").replace(",>", ">")
    };
    let code = squeezed("p { poll: release }; q { poll: release }; < a -> p -> q -> b > < a -> c >");
    assert_contains(
        &code,
        &[
            // `a` wakes `p` and `c`. It also wakes `q` and `b`, which wait for `a` once the pollers are
            // dropped.
            "launch::<Head, (S1::Wait, (S2::Wait, (S3::Wait, S4::Wait)))>(__plan, 0)",
            "poller::<After<0>, (S2::Wait, S3::Wait)>(__plan, 1)",
            "poller::<AfterPoller<1, After<0>>, S3::Wait>(__plan, 2)",
            "launch::<AfterPoller<2, AfterPoller<1, After<0>>>, W>(__plan, 3)",
            "type First = S0::Wait;",
        ],
    );
    // If a released poller was a gate, the producer waits for the poller's upstream stages instead. If there
    // are no upstream stages, multiple producers wait for each other.
    let code = squeezed("p { poll: release }; < a -> p >");
    assert_contains(
        &code,
        &[
            "type Gates = __disruptor::AfterPoller<1, __disruptor::After<0>>;",
            "launch::<Head, (S1::Wait, W)>(__plan, 0)",
        ],
    );
    let code = squeezed("p { poll: release }; < p > < a >");
    assert_contains(
        &code,
        &[
            "type Gates = (__disruptor::PollerGate<0>, __disruptor::After<1>);",
            "type First = (S0::Wait, S1::Wait);",
        ],
    );
    let code = squeezed("producers: multi; p { poll: release }; < p > < a >");
    assert_contains(&code, &["type First = (S0::Wait, (W, S1::Wait));"]);
    // A poller that ends the pipeline when it is dropped needs no special barrier.
    let code = squeezed("p { poll: end }; < p -> a >");
    assert_contains(&code, &["launch::<After<0>, W>(__plan, 1)"]);
    assert!(!code.contains("AfterPoller"), "{code}");
}

#[test]
fn a_thread_limit_fuses_stages() {
    let code = pretty("threads: 2; < a -> (b, c) -> d >");
    assert_contains(
        &code,
        &[
            // `a`, `b` and `c` share a thread, so `a` has no other thread to wake.
            "let (__h2, __tail) = self.c.fuse::<S3::Wait, _>(__plan, 2, ());",
            "let (__h1, __tail) = self.b.fuse::<S3::Wait, _>(__plan, 1, __tail);",
            "let __h0 = self.a.launch_with::<Head, (), _>(__plan, 0, __tail);",
            "let __h3 = self.d.launch::<(After<1>, After<2>), W>(__plan, 3);",
        ],
    );
    // Two first stages share a thread, so only one of them waits.
    let code = pretty("threads: 1; < (a, b) >");
    assert_contains(&code, &["type First = S0::Wait;"]);
}

#[test]
fn placement_settings_become_method_calls() {
    let code = pretty("cores: auto; priority: 3; huge_pages: big(); stack_size: 1 << 20; < a >");
    assert_contains(&code, &[".auto_cores().priority(3).huge_pages(big()).stack_size(1 << 20)"]);
    assert!(pretty("cores: auto(); < a >").contains(".cores(auto())"));
}

#[test]
fn a_graph_that_is_not_series_parallel() {
    insta::assert_snapshot!(pretty("< (a, b) -> d > < b -> e >"));
}

#[test]
fn only_overlapping_reads_require_sync() {
    let shared = pretty("event: T; a(&x) = f; b(&x) = f; < (a, b) >");
    // Both stages read `x`, but the `Sync` check is generated only for the first of them.
    assert_eq!(shared.matches("__disruptor::ReadTogether").count(), 1, "{shared}");
    let apart = pretty("event: T; a(&x) = f; b(&y) = f; < (a, b) >");
    assert_eq!(apart.matches("__disruptor::ReadTogether").count(), 0, "{apart}");
    let in_turn = pretty("event: T; a(&x) = f; b(&x) = f; < a -> b >");
    assert_eq!(in_turn.matches("__disruptor::ReadTogether").count(), 0, "{in_turn}");
    assert_eq!(pretty("< (a, b) >").matches("shared(").count(), 1);
    assert!(!pretty("< a -> b >").contains("shared("));
}

#[test]
fn barriers_are_reduced_and_gates_are_the_last_stages() {
    // The arrow from `a` to `c` is redundant, as `a -> b -> c` implies it.
    let code = pretty("< a -> b -> c > < a -> c >");
    assert_contains(
        &code,
        &["self.c.launch::<After<1>, W>(__plan, 2)", "type Gates = __disruptor::After<2>;"],
    );
    let code = pretty("< a -> (b, c) >");
    assert_contains(&code, &["type Gates = (__disruptor::After<1>, __disruptor::After<2>);"]);
}

#[test]
fn waits_and_policies_need_no_path_in_any_expression() {
    let code = pretty("wait: Blocking; on_error: retry(Retry::times(3).then(Skip)); < a >");
    assert_contains(
        &code,
        &[
            "<__disruptor::Blocking as __disruptor::Default>::default()",
            "__disruptor::Retry::times(3).then(__disruptor::Skip)",
        ],
    );
    let code = pretty("wait: PhasedBackoff::before(Blocking::after(5)); on_error: |_| Decision::Skip; < a >");
    assert_contains(
        &code,
        &["__disruptor::PhasedBackoff::before(__disruptor::Blocking::after(5))", "|_| Decision::Skip"],
    );
}
