//! A short seeded run of the FIX fuzz target. `DISRUPTOR_FUZZ_RUNS` and `SEED` change the run,
//! and `ci/fuzz` runs the same checks guided by coverage.

mod property;

use disruptor_service::State;
use market::feed::mix;
use market::matching::Matching;

use crate::common::frame;

const SESSION: &[u8] = include_bytes!("seeds/session");
const PIECES: [&[u8]; 16] = [
    b"|",
    b"=",
    b"\n",
    b"\x01",
    b"0",
    b"-1",
    b"999999999999999999",
    b"18446744073709551616",
    b"\xff\xc3",
    "é".as_bytes(),
    b"|43=Y",
    b"|34=3",
    b"|95=999|96=",
    b"|52=99991231-23:59:60",
    b"8=FIX.4.4\x019=",
    b".",
];

#[test]
fn no_bytes_from_a_client_break_the_session_or_the_accounts() {
    let number = |name, usual| std::env::var(name).map_or(usual, |text| text.parse().expect("a number"));
    let seed = testkit::seed(1);
    let runs: u64 = number("DISRUPTOR_FUZZ_RUNS", 500);
    let lines: Vec<_> = SESSION.split(|byte| *byte == b'\n').collect();
    let mut trades = 0;
    for run in 0..runs {
        let mut state = mix(seed) ^ run;
        let mut below = |limit: usize| {
            state = mix(state);
            state as usize % limit
        };
        let mut chosen = lines.clone();
        (0..below(4)).for_each(|_| chosen.insert(below(lines.len()), lines[below(lines.len())]));
        let mut input = match below(4) {
            0 => chosen.iter().flat_map(|line| frame(&[line, &b"|"[..]].concat())).collect(),
            _ => chosen.join(&b'\n'),
        };
        for _ in 0..below(8) {
            let (at, digit) = (below(input.len() - 4), [b'0' + below(10) as u8]);
            let piece = if below(2) == 0 { PIECES[below(PIECES.len())] } else { &digit };
            input.splice(at..at + below(4), piece.iter().copied());
        }
        let checked = std::panic::catch_unwind(|| property::check(&input));
        let matching = checked.unwrap_or_else(|_| panic!("seed {seed}, run {run}: {}", input.escape_ascii()));
        trades += matching.accounts.trades;

        let (mut saved, mut loaded, mut saved_again) = (Vec::new(), Matching::default(), Vec::new());
        matching.save(&mut saved).expect("saved");
        loaded.load(&saved).expect("loaded");
        loaded.save(&mut saved_again).expect("saved");
        assert_eq!((loaded, saved_again), (matching, saved), "a snapshot must keep the whole state");
    }
    assert!(trades > runs / 2, "only {trades} trades: too few inputs reach the books");
}
