//! Interleaved rounds. Every contender runs once per round, and the order rotates between rounds.

use std::process::Command;
use std::time::{Duration, Instant};

use crate::figures::{Reading, Series};
use crate::placement::Placement;
use crate::process::{Ended, run};
use crate::statistics::{best, rotated};

/// A contender that times out in this many rounds isn't started again in that shape.
const MAX_TIMEOUTS: usize = 2;

/// Once a contender's runs in a round have taken this long, no further run is started in that round.
const TURN_BUDGET: Duration = Duration::from_secs(3);

/// One contender in one shape.
pub(crate) struct Case {
    pub(crate) group: String,
    pub(crate) value: u64,
    pub(crate) contender: String,
    pub(crate) events: u64,
    /// Factor for the timeout. A process that warms up first needs a longer timeout.
    pub(crate) patience: u32,
    /// The number of runs per turn, of which the best counts. Slow contenders get fewer runs.
    pub(crate) runs: usize,
    pub(crate) command: Box<dyn Fn() -> Command>,
}

/// Measures all cases, and returns one series per case, in the same order. Adjacent cases with the same group
/// and value run back to back in each round.
pub(crate) fn measure(
    cases: &[Case],
    rounds: usize,
    limit: Duration,
    placement: &mut Placement,
) -> Vec<Series> {
    let mut series: Vec<Series> = cases.iter().map(empty).collect();
    for round in 0..rounds {
        eprintln!("round {} of {rounds}", round + 1);
        let mut begin = 0;
        for group in cases.chunk_by(|a, b| (&a.group, a.value) == (&b.group, b.value)) {
            for place in rotated(group.len(), round) {
                let (case, series) = (&group[place], &mut series[begin + place]);
                let reading = if out_of_time(&series.rounds) >= MAX_TIMEOUTS {
                    Reading::Skipped
                } else {
                    turn(case, limit, placement)
                };
                eprintln!(
                    "  {:<18} {:>7} {:<18} {}",
                    case.group,
                    case.value,
                    case.contender,
                    shown(&reading)
                );
                series.rounds.push(reading);
            }
            begin += group.len();
        }
    }
    series
}

/// Runs one contender's turn in a round.
fn turn(case: &Case, limit: Duration, placement: &mut Placement) -> Reading {
    let (mut readings, mut spent) = (Vec::new(), Duration::ZERO);
    while readings.len() < case.runs && spent < TURN_BUDGET {
        let timed = || {
            let begun = Instant::now();
            let reading = read(case, run(&mut (case.command)(), limit * case.patience), limit);
            spent += begun.elapsed();
            reading
        };
        // Don't repeat a run that failed or timed out, because the placement of the cores wasn't the cause.
        let reading = placement.run(timed, |reading| reading.rate().is_none());
        match reading {
            Reading::Wrong(_) => return reading,
            Reading::Below(_) => {
                readings.push(reading);
                break;
            }
            Reading::Rate(_) | Reading::Skipped => readings.push(reading),
        }
    }
    best(&readings).expect("a run that was not wrong has a figure or a bound")
}

fn empty(case: &Case) -> Series {
    Series {
        group: case.group.clone(),
        value: case.value,
        contender: case.contender.clone(),
        events: case.events,
        rounds: Vec::new(),
    }
}

fn out_of_time(readings: &[Reading]) -> usize {
    readings.iter().filter(|reading| reading.bound().is_some()).count()
}

/// A contender prints its rate in M events/s as the last line.
fn read(case: &Case, ended: Ended, limit: Duration) -> Reading {
    match ended {
        Ended::Printed(text) => match text.lines().last().and_then(|line| line.trim().parse::<f64>().ok()) {
            Some(rate) if rate.is_finite() && rate > 0.0 => Reading::Rate(rate),
            _ => Reading::Wrong(format!("no figure in its last line: {text:?}")),
        },
        Ended::OutOfTime => Reading::Below(case.events as f64 / limit.as_secs_f64() / 1e6),
        Ended::Failed(said) => Reading::Wrong(said),
    }
}

fn shown(reading: &Reading) -> String {
    match reading {
        Reading::Rate(rate) => format!("{rate:.2} M events/s"),
        Reading::Below(bound) => format!("out of time: below {bound:.2} M events/s"),
        Reading::Wrong(said) => format!("WRONG: {said}"),
        Reading::Skipped => "not started again".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn case(group: &str, contender: &str, script: &str) -> Case {
        let script = script.to_owned();
        Case {
            group: group.to_owned(),
            value: 0,
            contender: contender.to_owned(),
            events: 1_000_000,
            patience: 1,
            runs: 1,
            command: Box::new(move || {
                let mut command = Command::new("sh");
                command.args(["-c", &script]);
                command
            }),
        }
    }

    #[test]
    fn rates_and_failures_are_told_apart() {
        let cases = [
            case("unicast", "a", "echo some words; echo 12.50"),
            case("unicast", "b", "echo the sum is wrong >&2; exit 1"),
            case("diamond", "a", "echo nothing"),
        ];
        let series = measure(&cases, 2, Duration::from_secs(60), &mut Placement::any());
        assert_eq!(series[0].rounds, [Reading::Rate(12.5), Reading::Rate(12.5)]);
        assert!(matches!(&series[1].rounds[0], Reading::Wrong(said) if said.contains("the sum is wrong")));
        assert!(matches!(&series[2].rounds[1], Reading::Wrong(_)));
    }

    #[test]
    fn best_run_of_a_turn_counts_unless_one_is_wrong() {
        let file = std::env::temp_dir().join(format!("xtask-runs-{}", std::process::id()));
        let next = |figures: &str| {
            let file = file.display();
            format!("echo >>{file}; set -- {figures}; shift $(($(wc -l <{file}) - 1)); echo $1")
        };
        let measured = |figures: &str| {
            let case = Case { runs: 3, ..case("unicast", "a", &next(figures)) };
            let series = measure(&[case], 1, Duration::from_secs(60), &mut Placement::any());
            std::fs::remove_file(&file).expect("it ran");
            series[0].rounds.clone()
        };
        assert_eq!(measured("2 5 3 9"), [Reading::Rate(5.0)]);
        assert!(matches!(&measured("2 none 3")[..], [Reading::Wrong(_)]));
    }

    #[test]
    fn contender_out_of_time_twice_is_not_started_again() {
        let cases = [case("unicast", "a", "exec sleep 600"), case("unicast", "b", "echo 1")];
        let series = measure(&cases, 4, Duration::from_millis(500), &mut Placement::any());
        let below = Reading::Below(2.0);
        assert_eq!(series[0].rounds, [below.clone(), below, Reading::Skipped, Reading::Skipped]);
        assert_eq!(series[1].rounds.len(), 4);
    }

    #[test]
    fn order_rotates_with_the_rounds() {
        let file = std::env::temp_dir().join(format!("xtask-order-{}", std::process::id()));
        let say = |name: &str| format!("echo {name} >>{}; echo 1", file.display());
        let cases = [case("unicast", "a", &say("a")), case("unicast", "b", &say("b"))];
        measure(&cases, 3, Duration::from_secs(60), &mut Placement::any());
        let order = std::fs::read_to_string(&file).expect("they wrote it");
        std::fs::remove_file(&file).expect("it is there");
        assert_eq!(order.split_whitespace().collect::<String>(), "abbaab");
    }
}
