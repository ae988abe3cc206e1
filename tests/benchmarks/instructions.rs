//! Tests the instruction counts: the derived metrics, and the baseline with its tolerance.

/// Includes modules of the counting package, which isn't part of the workspace. These modules don't need
/// valgrind.
macro_rules! include_bench_modules {
    ($($file:literal $module:ident),*) => {$(
        #[path = $file]
        #[allow(dead_code, unreachable_pub, reason = "the package has more users of it")]
        mod $module;
    )*};
}
include_bench_modules!(
    "../../benches/instructions/src/baseline.rs" baseline,
    "../../benches/instructions/src/counts.rs" counts,
    "../../benches/instructions/src/measures.rs" measures
);

use baseline::{Baseline, compiler, written};
use counts::{Counts, Figure, figures};
use measures::{Counted, MEASURES};

const FILE: &str = include_str!("../../benches/instructions/baseline.txt");

/// Returns the counts of a run in which each event takes ten instructions and each batch takes an additional
/// 640.
fn counted(events: u64) -> Vec<Counts> {
    let mut all = Vec::new();
    for measure in MEASURES {
        let batch = measure.name.split_once("batch_of_").map(|(_, size)| size.trim_end_matches("_multi"));
        let each = 10 + batch.map_or(0, |size| 640 / size.parse::<u64>().expect("a number of events"));
        let (total, threads) = match measure.counted {
            Counted::Calls => (each * events, vec![]),
            // Both threads have constant costs of 5,000 instructions.
            Counted::Threads(small, large) => {
                (0, vec![(1, 1), (small, 5_000), (large, 5_000 + each * events)])
            }
            Counted::Batches(..) => continue,
        };
        all.push(Counts { name: measure.name.to_owned(), total, threads });
    }
    all
}

fn named<'a>(figures: &'a [Figure], name: &str) -> &'a Figure {
    figures.iter().find(|(measure, _)| measure.name == name).expect("it is a measure")
}

#[test]
fn figures_are_per_event_without_constant_costs() {
    let figures = figures(&counted(1_000), 1_000).expect("all is counted");
    assert_eq!(figures.len(), MEASURES.len());
    assert_eq!(named(&figures, "publish").1, 10.0);
    assert_eq!(named(&figures, "stage_list").1, 10.0);
    assert_eq!(named(&figures, "behind_4_batch_of_1").1, 650.0);
    assert_eq!(named(&figures, "behind_4_batch_of_64").1, 20.0);
    assert_eq!(named(&figures, "behind_4_per_batch").1, 640.0);
}

#[test]
fn a_missing_count_is_an_error() {
    let error = |change: fn(&mut Vec<Counts>)| {
        let mut counts = counted(1_000);
        change(&mut counts);
        figures(&counts, 1_000).map(drop).expect_err("something is missing")
    };
    let gone = error(|counts| counts.retain(|bench| bench.name != "claim"));
    assert!(gone.contains("`claim` was not counted"), "{gone}");
    let nothing = error(|counts| counts[0].total = 0);
    assert!(nothing.contains("no instructions were counted for `publish`"), "{nothing}");
    let batches = error(|counts| {
        let small = counts.iter_mut().find(|bench| bench.name == "stage_batch_of_1").expect("it is a bench");
        small.threads[2].1 = small.threads[1].1 + 1;
    });
    assert!(batches.contains("`stage_per_batch` is not above 0"), "{batches}");
    let threads = error(|counts| counts.iter_mut().for_each(|bench| bench.threads.truncate(2)));
    assert!(threads.contains("`stage_closure` has no thread 3"), "{threads}");
}

#[test]
fn the_baseline_check_fails_above_3_per_cent_of_growth() {
    let mut figures = figures(&counted(1_000), 1_000).expect("all is counted");
    let baseline = Baseline::parse(&written("rustc 1.0.0, here", &figures)).expect("it parses again");
    assert_eq!(baseline.compiler, "rustc 1.0.0, here");
    assert_eq!(baseline.faults(&figures), [""; 0]);
    figures[0].1 = 10.3;
    figures[1].1 = 2.0;
    assert_eq!(baseline.faults(&figures), [""; 0]);
    figures[0].1 = 10.31;
    assert_eq!(
        baseline.faults(&figures),
        ["publish has grown by 3.1 %: 10.00 instructions an event, now 10.31"]
    );
    let gone = figures.remove(0);
    assert_eq!(baseline.faults(&figures), ["publish is in the baseline and is not counted any more"]);
    let without = Baseline::parse(&written("rustc 1.0.0, here", &figures)).expect("it parses again");
    figures.push(gone);
    assert_eq!(without.faults(&figures), ["publish is not in the baseline: 10.31 instructions an event"]);
}

#[test]
fn an_invalid_baseline_line_is_named_in_the_error() {
    let error = |text: &str| Baseline::parse(text).expect_err("it is none");
    assert!(error("").contains("does not say `rustc …`"));
    assert!(error("publish 3").contains("does not say `rustc …`"));
    for line in ["publish", "publish three", "publish 0", "publish -1", "publish inf"] {
        let error = error(&format!("# a comment\nrustc 1.0.0, here\n\n{line}\n"));
        assert!(error.contains(&format!("line 4: `{line}`")) && error.contains("--accept"), "{error}");
    }
}

#[test]
fn the_compiler_name_has_release_and_host() {
    let verbose = "rustc 1.95.0 (59807616e 2026-04-14)\n\
                   binary: rustc\nhost: x86_64-unknown-linux-gnu\nrelease: 1.95.0\n";
    assert_eq!(compiler(verbose), "rustc 1.95.0 (59807616e 2026-04-14), x86_64-unknown-linux-gnu");
}

#[test]
fn the_baseline_has_every_measure() {
    let baseline = Baseline::parse(FILE).expect("it was written by `ci/instructions --accept`");
    let figures: Vec<Figure> = MEASURES
        .iter()
        .map(|measure| (measure, baseline.figure(measure.name).expect("each measure is in the baseline")))
        .collect();
    assert_eq!(baseline.faults(&figures), [""; 0]);
}
