//! Passes events between real processes, and measures the result:
//!
//! ```sh
//! cargo run --release -p disruptor-ipc --example processes -- ping-pong
//! cargo run --release -p disruptor-ipc --example processes -- throughput 20000000
//! cargo run --release -p disruptor-ipc --example processes -- fan-out
//! cargo run --release -p disruptor-ipc --example processes -- death
//! ```
//!
//! Each event is 64 bytes, the ring has 4,096 slots, and every event is checked. The last line of output
//! shows either the p50, p99 and p99.9 round-trip time in nanoseconds, or the throughput in millions of
//! events per second. For `death`, it shows the median and maximum time to detect a killed process, in
//! milliseconds.

#[cfg(target_os = "linux")]
mod death;
#[cfg(target_os = "linux")]
mod own;
#[cfg(target_os = "linux")]
mod race;

#[cfg(not(target_os = "linux"))]
fn main() {
    eprintln!("this example needs Linux, as all rings in shared memory do");
    std::process::exit(2);
}

#[cfg(target_os = "linux")]
fn usage() -> ! {
    eprintln!(
        "say what to measure: ping-pong, throughput, fan-out or death, and how often, as in `fan-out 1000000`"
    );
    std::process::exit(2);
}

#[cfg(target_os = "linux")]
fn main() {
    use own::Own;

    if race::play(&[("own", &Own)]) || death::play() {
        return;
    }
    let mut given = std::env::args().skip(1);
    let shape = given.next().unwrap_or_default();
    let usual = match shape.as_str() {
        "ping-pong" => 500_000,
        "throughput" | "fan-out" => 20_000_000,
        "death" => 100,
        _ => usage(),
    };
    let count = given
        .next()
        .map_or(usual, |count| count.parse().ok().filter(|count| *count > 0).unwrap_or_else(|| usage()));
    let figures = if shape == "death" { death::kills(count) } else { race::race("own", &Own, &shape, count) };
    println!("{}", figures.iter().map(|figure| format!("{figure:.0}")).collect::<Vec<_>>().join(" "));
}
