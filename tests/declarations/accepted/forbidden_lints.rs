//! The expansion neither triggers nor allows a lint that a program may forbid.
#![forbid(warnings, unused, nonstandard_style, missing_docs)]
// Only a lint that is forbidden by its own name makes an `allow` an error.
#![forbid(unexpected_cfgs, unused_imports, dead_code, non_camel_case_types)]

use disruptor_pipeline::disruptor;

#[derive(Default)]
struct Sample {
    level: u64,
}

disruptor! {
    #[cfg(test)]
    struct Levels;
    event: Sample;
    latest(&level: u64) { poll: release };
    < latest >
}

#[test]
fn declarations_compile_where_lints_are_forbidden() {
    let _ = Levels {}.pipeline();
    let _ = disruptor! { event: Sample; check(&level) = |level| assert_eq!(*level, 0); < check > };
}
