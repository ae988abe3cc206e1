//! Prints the medians of all rounds. A ratio is the median of the ratios within each round.

use std::collections::BTreeMap;
use std::time::Duration;

use testkit::median;

use crate::load::Speed;
use crate::plan::{Case, Load, Side};
use crate::{ours, peer};

/// The result of one run.
pub(crate) enum Figures {
    Speed(Speed),
    Failover(Duration),
}

/// Reads one figure of a run, if the run has it.
type Figure = fn(&Figures) -> Option<f64>;

const RATE: Figure = |it| Some(it.speed()?.calls_per_second);
const P50: Figure = |it| Some(it.speed()?.p50_millis);
const P99: Figure = |it| Some(it.speed()?.p99_millis);
const P999: Figure = |it| Some(it.speed()?.p999_millis);
const STEAL: Figure = |it| Some(it.speed()?.steal_percent);
const PROCESSOR: Figure = |it| Some(it.speed()?.processor_micros);
const FAILOVER_MILLIS: Figure = |it| match it {
    Figures::Failover(time) => Some(time.as_secs_f64() * 1e3),
    Figures::Speed(_) => None,
};

impl Figures {
    fn speed(&self) -> Option<&Speed> {
        match self {
            Self::Speed(speed) => Some(speed),
            Self::Failover(_) => None,
        }
    }
}

/// The runs of each case, by round. A run that failed is missing.
#[derive(Default)]
pub(crate) struct Report(Vec<(Case, BTreeMap<usize, Figures>)>);

impl Report {
    pub(crate) fn add(&mut self, case: Case, round: usize, figures: Figures) {
        match self.0.iter_mut().find(|(known, _)| *known == case) {
            Some((_, runs)) => drop(runs.insert(round, figures)),
            None => self.0.push((case, BTreeMap::from([(round, figures)]))),
        }
    }

    fn cases(&self) -> impl Iterator<Item = Case> {
        self.0.iter().map(|(case, _)| *case)
    }

    fn by_round(&self, case: Case, figure: Figure) -> BTreeMap<usize, f64> {
        let runs = self.0.iter().filter(|(known, _)| *known == case).flat_map(|(_, runs)| runs);
        runs.filter_map(|(round, figures)| Some((*round, figure(figures)?))).collect()
    }

    fn values(&self, case: Case, figure: Figure) -> Vec<f64> {
        self.by_round(case, figure).into_values().collect()
    }

    /// Divides a figure by that of another side under the same load, in each round that has both.
    fn ratios(&self, case: Case, side: Side, figure: Figure) -> Vec<f64> {
        let theirs = self.by_round(Case { side, ..case }, figure);
        let own = self.by_round(case, figure).into_iter();
        own.filter_map(|(round, value)| Some(value / theirs.get(&round)?)).collect()
    }

    pub(crate) fn print(&self) {
        self.print_speeds();
        println!();
        for case in self.cases().filter(|case| case.load.kills_leader) {
            println!(
                "{case:38} SIGKILL to the next reply, ms: {}",
                range(self.values(case, FAILOVER_MILLIS))
            );
        }
        self.print_ratios();
        let [ours, peer] = [ours::USER_CODE, peer::USER_CODE].map(lines_of_code);
        println!("\nLines of user code: ours {ours}, peer {peer}. The peer is ultima_cluster.");
    }

    fn print_speeds(&self) {
        let row = |name: &str, rate: &str, rest: [&str; 6]| {
            println!("{name:38} {rate:>30}{}", rest.map(|cell| format!("{cell:>12}")).concat());
        };
        let header = ["p50, ms", "p99, ms", "p99.9, ms", "steal, %", "CPU, µs", "in floors"];
        row("median (lowest to highest)", "calls/s", header);
        for case in self.cases().filter(|case| !case.load.kills_leader) {
            let cells = [
                self.values(case, P50),
                self.values(case, P99),
                self.values(case, P999),
                self.values(case, STEAL),
                self.values(case, PROCESSOR),
                self.ratios(case, Side::Floor, PROCESSOR),
            ];
            let cells = cells.map(|values| number(median(values)));
            row(&case.to_string(), &range(self.values(case, RATE)), cells.each_ref().map(String::as_str));
        }
    }

    fn print_ratios(&self) {
        let closed_loops = || self.cases().filter(|case| case.load.calls_per_second.is_none());
        for case in closed_loops() {
            let rivals: &[Side] = match case.side {
                Side::Sending => &[Side::Silent],
                Side::Binary => &[Side::Ours, Side::Other],
                Side::Counter => &[Side::Melin],
                _ => &[],
            };
            rivals.iter().for_each(|rival| self.print_ratio(case, *rival, "calls/s", RATE));
        }
        for case in
            self.cases().filter(|case| case.side == Side::Counter && case.load.calls_per_second.is_some())
        {
            self.print_ratio(case, Side::Melin, "p99", P99);
        }
        for case in closed_loops().filter(|case| case.side == Side::Ours) {
            let comparisons = [
                (true, "calls/s", RATE, Side::Peer),
                (case.load == Load::DEEP, "calls/s", RATE, Side::Floor),
                (true, "calls/s", RATE, Side::User),
                (true, "calls/s", RATE, Side::Other),
                (case.load.is_http, "processor time", PROCESSOR, Side::Floor),
                (true, "processor time", PROCESSOR, Side::Other),
                (true, "failover time", FAILOVER_MILLIS, Side::Peer),
                (true, "failover time", FAILOVER_MILLIS, Side::Other),
            ];
            for (is_wanted, name, figure, side) in comparisons {
                if is_wanted {
                    self.print_ratio(case, side, name, figure);
                }
            }
        }
    }

    fn print_ratio(&self, case: Case, side: Side, name: &str, figure: Figure) {
        let ratios = self.ratios(case, side, figure);
        if !ratios.is_empty() {
            println!("{:66} {}", format!("{case} / {}, {name}", side.name()), range(ratios));
        }
    }
}

fn number(value: f64) -> String {
    match value {
        _ if value.is_nan() => "-".to_owned(),
        ..10.0 => format!("{value:.2}"),
        ..100.0 => format!("{value:.1}"),
        _ => format!("{value:.0}"),
    }
}

fn range(values: Vec<f64>) -> String {
    let [lowest, highest] = [f64::min, f64::max].map(|pick| values.iter().copied().fold(f64::NAN, pick));
    format!("{} ({} to {})", number(median(values)), number(lowest), number(highest))
}

/// Counts the lines before a file's tests, without comments and empty lines.
fn lines_of_code(source: &str) -> usize {
    let lines = source.lines().map(str::trim).take_while(|line| *line != "#[cfg(test)]");
    lines.filter(|line| !line.is_empty() && !line.starts_with("//")).count()
}
