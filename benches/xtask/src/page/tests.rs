//! Renders the page from fixed results and compares it with `snapshot.md`. `UPDATE=1 cargo test` regenerates
//! the snapshot.

use super::*;
use crate::figures::{
    Conditions, Latency, LatencySection, LatencySeries, Line, Machine, MemorySection, MemorySeries, Others,
    Reading, Rerun, Section, Series,
};

fn conditions() -> Conditions {
    Conditions {
        machine: Machine {
            cpu: "Example".to_owned(),
            cores: 2,
            kernel: "Linux 6.18".to_owned(),
            rustc: "rustc 1.95.0".to_owned(),
            lmax: None,
            commit: "0123456789".to_owned(),
        },
        date: "2026-11-21".to_owned(),
        rounds: 3,
        events: 9_000_000,
        limit: 20.0,
        load_before: Some([0.1, 0.2, 0.3]),
        load_after: None,
        line: Some(Line { least: 27.5, median: 30.0, most: 90.0, again: 12, elsewhere: 1 }),
        others: Others::default(),
        absent: vec![("lmax".to_owned(), "there is no disruptor.jar".to_owned())],
    }
}

fn series(group: &str, value: u64, contender: &str, rates: [f64; 3]) -> Series {
    let (group, contender) = (group.to_owned(), contender.to_owned());
    Series { group, value, contender, events: 9_000_000, rounds: rates.map(Reading::Rate).to_vec() }
}

fn latencies(contender: &str, percent: Option<u32>, p50: f64) -> LatencySeries {
    let round = |p50: f64| Latency {
        events: 1_000,
        p50,
        p90: p50 * 1.5,
        p99: p50 * 2.0,
        p999: p50 * 10.0,
        p9999: p50 * 100.0,
        max: p50 * 1e4,
    };
    LatencySeries {
        contender: contender.to_owned(),
        rate: percent.map(|percent| f64::from(percent) * 1e5),
        percent,
        rounds: vec![round(p50), round(p50 * 1.2)],
        without: Vec::new(),
    }
}

/// Results with one peer that times out, one that returns a wrong result, and one that wasn't run.
fn figures() -> Figures {
    let mut collapsed = series("diamond", 0, "disruptor-rs", [0.0; 3]);
    collapsed.rounds = vec![Reading::Below(0.45), Reading::Below(0.45), Reading::Skipped];
    let mut wrong = series("diamond", 0, "rtrb", [0.0; 3]);
    wrong.rounds = vec![Reading::Wrong("wrong result".to_owned()); 3];
    let throughput = vec![
        series("unicast", 0, "disruptor!", [600.0, 650.0, 500.0]),
        series("unicast", 0, "limit", [700.0, 750.0, 400.0]),
        series("unicast", 0, "disruptor-rs", [200.0, 270.0, 100.0]),
        series("unicast", 0, "disruptor-rs-spin", [250.0, 100.0, 240.0]),
        series("diamond", 0, "disruptor!", [240.0, 200.0, 247.0]),
        collapsed,
        wrong,
        series("multicast", 0, "disruptor!", [5.0, 4.0, 5.0]),
        series("multicast", 0, "disruptor-rs", [10.0, 8.0, 9.0]),
    ];
    let threads = vec![
        series("chain", 1, "disruptor!", [600.0, 650.0, 500.0]),
        series("chain", 1, "crossbeam", [20.0, 21.0, 22.0]),
        series("chain", 15, "disruptor!", [20.0, 20.0, 20.0]),
        series("chain", 15, "crossbeam", [20.0, 21.0, 22.0]),
    ];
    let growth = vec![
        series("ring", 16, "disruptor!", [10.0, 20.0, 5.0]),
        series("ring", 1 << 20, "disruptor!", [500.0, 400.0, 450.0]),
    ];
    let latency = vec![
        latencies("disruptor!", None, 300.0),
        latencies("disruptor-rs", None, 400.0),
        latencies("disruptor!", Some(90), 120.0),
    ];
    let section = |series| Some(Section { conditions: conditions(), reruns: Vec::new(), series });
    let peaks = |contender: &str, bytes: [u64; 3]| MemorySeries {
        shape: "unicast".to_owned(),
        contender: contender.to_owned(),
        events: 200_000,
        peaks: bytes.to_vec(),
        without: Vec::new(),
    };
    Figures {
        throughput: section(throughput),
        threads: section(threads),
        growth: section(growth),
        latency: Some(LatencySection {
            conditions: conditions(),
            base: 10.0,
            base_of: "crossbeam".to_owned(),
            series: latency,
        }),
        memory: Some(MemorySection {
            conditions: conditions(),
            series: vec![peaks("disruptor!", [3 << 20, 5 << 19, 4 << 20]), peaks("lmax", [50 << 20; 3])],
        }),
    }
}

#[test]
fn page_for_fixed_figures_matches_the_snapshot() {
    let (page, charts) = render(&figures());
    let place = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/page/snapshot.md");
    if std::env::var_os("UPDATE").is_some() {
        fs::write(&place, &page).expect("the source folder can be written to");
    }
    let expected = fs::read_to_string(&place).expect("the snapshot is there");
    for (line, (is, was)) in page.lines().zip(expected.lines()).enumerate() {
        assert_eq!(is, was, "line {}; `UPDATE=1 cargo test` accepts it", line + 1);
    }
    assert_eq!(page.lines().count(), expected.lines().count());
    assert!(charts.len() >= 5);
}

#[test]
fn aims_that_a_spinning_peer_would_win_are_listed() {
    let mut figures = figures();
    let section = figures.throughput.as_mut().expect("it is there");
    section.series = vec![
        series("sequencer-batch", 0, "disruptor!", [600.0; 3]),
        series("sequencer-batch", 0, "disruptor-rs", [100.0; 3]),
    ];
    assert!(!aims::table(&figures).contains("would be missed"));
    let section = figures.throughput.as_mut().expect("it is there");
    section.series.push(series("sequencer-batch", 0, "disruptor-rs-spin", [300.0, 50.0, 50.0]));
    let table = aims::table(&figures);
    assert!(table.contains("| 6, median 6 (≥ 4) ✓ |"), "{table}");
    assert!(table.ends_with("would be missed:\n\n- `sequencer-batch`: 2, median 6 (≥ 4)\n"), "{table}");
}

#[test]
fn peer_with_a_queue_per_producer_is_compared_with_a_ring_per_producer() {
    let mut figures = figures();
    let all = [("disruptor!", 100.0), ("disruptor!-apart", 600.0), ("lmax", 20.0), ("rtrb", 300.0)];
    let of = |group: &str, value| all.map(|(name, rate)| series(group, value, name, [rate; 3])).to_vec();
    figures.throughput.as_mut().expect("it is there").series = of("sequencer", 0);
    figures.threads.as_mut().expect("it is there").series = of("producers", 3);
    let (page, _) = render(&figures);
    assert!(
        page.contains("|  | `lmax` | `rtrb` |\n|---|---|---|\n| `sequencer` | 5, median 5 | 2, median 2 |"),
        "{page}"
    );
    assert!(page.contains("| 4 | 100 | 600 | 20 | 300 | 2, median 2 ✓ |"), "{page}");
}

#[test]
fn figures_are_the_same_after_writing_and_reading() {
    let text = serde_json::to_string(&figures()).expect("they are plain");
    assert_eq!(serde_json::from_str::<Figures>(&text).expect("as they were written"), figures());
}

#[test]
fn figures_without_memory_are_read() {
    let mut old = serde_json::to_value(figures()).expect("plain values");
    old.as_object_mut().expect("an object").remove("memory").expect("it was there");
    let read: Figures = serde_json::from_value(old).expect("older files are read");
    assert_eq!(read, Figures { memory: None, ..figures() });
    assert!(render(&read).0.contains("`cargo xtask bench --sections memory`"));
}

#[test]
fn every_placeholder_is_filled_and_every_chart_is_shown() {
    for figures in [figures(), Figures::default()] {
        let (page, charts) = render(&figures);
        assert!(!page.contains("{{") && !page.contains("NaN") && !page.contains("inf"), "{page}");
        for (name, _) in &charts {
            assert!(page.contains(&format!("](benchmarks/{name})")), "{name}");
        }
        assert_eq!(page.matches(".svg)").count(), charts.len());
    }
}

#[test]
fn charts_are_complete_and_within_their_borders() {
    let (_, charts) = render(&figures());
    for (name, svg) in charts {
        for tag in ["svg", "text", "title", "circle", "style"] {
            let opened = svg.matches(&format!("<{tag} ")).count() + svg.matches(&format!("<{tag}>")).count();
            assert_eq!(opened, svg.matches(&format!("</{tag}>")).count(), "{name}: {tag}");
        }
        assert!(!svg.contains("NaN") && !svg.contains("inf"), "{name}");
        assert!(svg.contains("prefers-color-scheme:dark"));
        let width: f64 = svg
            .split("width=\"")
            .nth(1)
            .and_then(|rest| rest.split('"').next()?.parse().ok())
            .expect("a width");
        for x in svg.split(" x=\"").chain(svg.split(" cx=\"")).skip(1) {
            let Some(x) = x.split('"').next().and_then(|x| x.parse::<f64>().ok()) else { continue };
            assert!((0.0..=width).contains(&x), "{name}: {x}");
        }
    }
}

#[test]
fn aims_need_the_best_round_and_the_median() {
    let table = aims::table(&figures());
    let line = |shape: &str| table.lines().find(|line| line.contains(shape)).expect("it is there").to_owned();
    // The rates are 650 for this project, 270 for disruptor-rs with yielding, and 750 for the hand-written
    // loop. LMAX has no result.
    assert!(line("`unicast`").contains("2.41, median 3 (≥ 1.2) ✓"), "{table}");
    assert!(line("`unicast`").contains("0.87, median 0.87 (≥ 0.9) **missed**"), "{table}");
    assert!(line("`unicast`").contains("no figure (≥ 2.5)"), "{table}");
    assert!(line("`diamond`").contains("> 549, median > "), "{table}");
    assert!(line("`multicast`").contains("0.5, median 0.5 (≥ 6) **missed**"), "{table}");
    assert!(table.contains("4 of 27 are met") && table.contains("Fewer than 7 rounds (3)"), "{table}");
    assert!(line("p50").contains("0.75, median 0.75 (≤ 1) ✓"), "{table}");
}

#[test]
fn busy_machine_is_marked_and_explained() {
    let mut figures = figures();
    assert!(!render(&figures).0.contains("(busy)"));
    let others = Others { busy: 0.8, stolen: 0.2, busiest: vec![("rustc".to_owned(), 0.7)] };
    figures.growth.as_mut().expect("it is there").conditions.others = others.clone();
    figures.memory.as_mut().expect("it is there").conditions.others = others;
    let (page, _) = render(&figures);
    let note = "2. Busy: other processes took 0.80 of a core (`rustc` 0.70); the hypervisor withheld 0.20 of";
    assert!(page.contains("([run](#runs) D (busy))") && page.contains(note), "{page}");
    // The run isn't marked as busy here, because memory use doesn't depend on other load.
    assert!(page.contains("([run](#runs) E)"), "{page}");
}

#[test]
fn figures_name_the_run_that_measured_them() {
    let mut figures = figures();
    let section = figures.throughput.as_mut().expect("it is there");
    let mut later = Conditions { date: "2026-12-01".to_owned(), ..conditions() };
    later.machine.rustc = "rustc 1.95.0 with `RUSTFLAGS=\"-C a\"`".to_owned();
    later.machine.cores = 4;
    section.reruns.push(Rerun { groups: vec!["diamond".to_owned()], conditions: later });
    let (page, _) = render(&figures);
    let ends = |begin: &str, end: &str| {
        let found = page.lines().any(|line| line.starts_with(begin) && line.ends_with(end));
        assert!(found, "{begin} … {end}: {page}");
    };
    ends("| `unicast` | 650", "| A |");
    ends("| `diamond` | 247", "| B |");
    ends(
        "| A | throughput: `unicast`, `multicast` | 2026-11-21",
        "| 2 cores | 30 (27.5 to 90) | 12 | 1 | 0.10, 0.20, 0.30 | – | 1 |",
    );
    ends("| B | throughput: `diamond` | 2026-12-01", "| 2, 1 |");
    ends("2. Built with `RUSTFLAGS", "-C a\"`.");
    ends("All runs: rustc 1.95.0, without LMAX Disruptor.", "");
}

#[test]
fn tables_of_a_run_leave_out_what_it_did_not_measure() {
    let figures = Figures { throughput: figures().throughput, ..Figures::default() };
    let text = tables(&figures);
    for (name, there) in [("throughput", true), ("ratios", true), ("memory", false), ("ring", false)] {
        assert_eq!(text.contains(&format!("# {name}\n")), there, "{name}: {text}");
    }
    assert!(!text.contains("![") && !text.contains(NOT_MEASURED), "{text}");
}
