//! Seeded mutation fuzzing. The targets in `tests/fuzz/` run the same checks, guided by coverage.

use std::panic::{AssertUnwindSafe, catch_unwind};

/// Values at which parsers tend to fail.
const TOKENS: [&[u8]; 12] = [
    b"\0",
    b"\r\n",
    b"\n",
    b"\r",
    b" ",
    b"\"",
    b"\\",
    b"-1",
    b"18446744073709551616",
    b"\xEF\xBB\xBF",
    b"\xFF\xFF\xFF\x7F",
    b"\xFE\xFF\xFF\xFF\xFF\xFF\xFF\xFF\xFF\x01",
];

/// A small generator (splitmix64), so that a seed gives the same inputs everywhere.
struct Random(u64);

impl Random {
    fn below(&mut self, bound: usize) -> usize {
        self.0 = self.0.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        ((mixed ^ (mixed >> 31)) % bound as u64) as usize
    }

    /// Returns a range within `length`. Short ranges are the most likely.
    fn range(&mut self, length: usize) -> std::ops::Range<usize> {
        let (start, most) = (self.below(length + 1), 1 << self.below(7));
        start..length.min(start + 1 + self.below(most))
    }
}

fn mutate(input: &mut Vec<u8>, other: &[u8], random: &mut Random) {
    let range = random.range(input.len());
    let at = range.start..range.start;
    let (replaced, new) = match random.below(8) {
        0 => (range, Vec::new()),
        1 => (at, input[range].repeat(1 + random.below(4))),
        2 => (at, TOKENS[random.below(TOKENS.len())].to_vec()),
        3 => (range, TOKENS[random.below(TOKENS.len())].to_vec()),
        4 => (at, other[random.range(other.len())].to_vec()),
        5 => (range, other[random.range(other.len())].to_vec()),
        6 => (range.start..range.end.min(range.start + 1), vec![random.below(256) as u8]),
        _ => {
            input.get_mut(range.start).into_iter().for_each(|byte| *byte ^= 1 << random.below(8));
            return;
        }
    };
    input.splice(replaced, new);
}

/// Calls `check` with each seed, and then with `runs` mutations of the seeds, [scaled](crate::scaled).
/// The variables `FUZZ_RUNS` and `SEED` select longer and different runs.
///
/// # Panics
/// If `check` panics. The message shows the input.
pub fn fuzz(seeds: &[impl AsRef<[u8]>], runs: u64, mut check: impl FnMut(&[u8])) {
    let variable = |name| std::env::var(name).ok().map(|value| value.parse::<u64>().expect(name));
    let mut random = Random(crate::seed(0));
    let mutations = (0..variable("FUZZ_RUNS").unwrap_or(crate::scaled(runs))).map(|_| {
        let mut input = seeds[random.below(seeds.len())].as_ref().to_vec();
        let most = 1 << random.below(4);
        for _ in 0..=random.below(most) {
            mutate(&mut input, seeds[random.below(seeds.len())].as_ref(), &mut random);
        }
        input
    });
    for input in seeds.iter().map(|seed| seed.as_ref().to_vec()).chain(mutations) {
        let passed = catch_unwind(AssertUnwindSafe(|| check(&input))).is_ok();
        assert!(passed, "the check failed on b\"{}\"", input.escape_ascii());
    }
}
