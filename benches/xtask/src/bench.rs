//! The measurement, section by section.

use std::process::Command;
use std::time::Duration;

use crate::contenders::{Contenders, DISRUPTOR_RS_SPIN, LMAX, is_own};
use crate::figures::{
    Conditions, Figures, Latency, LatencySection, LatencySeries, Machine, MemorySection, MemorySeries,
    Reading, Section,
};
use crate::java::Java;
use crate::machine;
use crate::memory::{self, OUT_OF_TIME};
use crate::options::{Options, Part};
use crate::placement::Placement;
use crate::plan::{self, CROWDS, GROWTH, LOADS, THREADS};
use crate::process::{Ended, run};
use crate::rounds::{Case, measure};
use crate::statistics::{best, rotated};
use crate::usage::Usage;

/// A JVM runs warm-up rounds first, so its timeout is multiplied by this factor.
const WARM_UP: u32 = 4;

/// The number of runs per round, of which the best counts. LMAX's JVM does this many runs internally, so the
/// other contenders get the same number. The growth section omits LMAX, and uses a single run.
const RUNS: usize = 4;

/// The number of ping-pong runs per round and contender. Several runs are needed because the OS interrupts
/// about 1 % of round trips at random. Each takes only a second.
const TRIPS: usize = 3;

/// Everything that all sections need.
pub(crate) struct Bench<'a> {
    pub(crate) options: &'a Options,
    pub(crate) contenders: &'a Contenders,
    pub(crate) machine: Machine,
}

impl Bench<'_> {
    /// Measures the sections that the options name, and replaces their figures.
    ///
    /// # Errors
    /// Returns an error if nothing can be measured. A contender's failure isn't an error; it is recorded in
    /// the results.
    pub(crate) fn measure(&self, figures: &mut Figures) -> Result<(), String> {
        if !self.options.only.is_empty() {
            let list = self.contenders.list("contender", self.options.limit)?;
            self.options.known(list.iter().map(|(_, shape)| shape.as_str()).chain(plan::names()))?;
        }
        for part in &self.options.parts {
            eprintln!("{}: {} rounds", part.name(), self.options.rounds);
            match part {
                Part::Throughput => self.put(&mut figures.throughput, self.throughput()?),
                Part::Threads => self.put(&mut figures.threads, self.threads()?),
                Part::Growth => self.put(&mut figures.growth, self.growth()?),
                // These sections can only be replaced as a whole, so skip them when `--only` selects a
                // subset.
                Part::Latency | Part::Memory if self.options.write && !self.options.only.is_empty() => {}
                Part::Latency => figures.latency = self.latency(figures.throughput.as_ref())?,
                Part::Memory => figures.memory = self.memory()?,
            }
        }
        Ok(())
    }

    /// Measures the cases, and replaces either the whole section or only the measured parts.
    fn put(&self, place: &mut Option<Section>, cases: Vec<Case>) {
        if cases.is_empty() {
            return;
        }
        let measured = self.section(&cases);
        match place {
            Some(section) if !self.options.only.is_empty() => section.renew(measured),
            _ => *place = Some(measured),
        }
    }

    fn section(&self, cases: &[Case]) -> Section {
        let (before, usage) = (machine::load(), Usage::now());
        let mut placement = self.placement();
        let series = measure(cases, self.options.rounds, self.options.limit, &mut placement);
        Section { conditions: self.conditions(before, &usage, &placement), reruns: Vec::new(), series }
    }

    /// A quick run only checks for wrong results, so the placement of the cores doesn't matter.
    fn placement(&self) -> Placement {
        if self.options.quick { Placement::any() } else { Placement::usual() }
    }

    fn conditions(&self, load_before: Option<[f64; 3]>, usage: &Usage, placement: &Placement) -> Conditions {
        let missing = self.contenders.java.as_ref().err();
        Conditions {
            machine: self.machine.clone(),
            date: machine::today(),
            rounds: self.options.rounds,
            events: self.options.events,
            limit: self.options.limit.as_secs_f64(),
            load_before,
            load_after: machine::load(),
            line: placement.line(),
            others: usage.since(),
            absent: missing.map(|why| (LMAX.to_owned(), why.clone())).into_iter().collect(),
        }
    }

    fn throughput(&self) -> Result<Vec<Case>, String> {
        let list = self.contenders.list("contender", self.options.limit)?;
        let mut shapes: Vec<&str> = Vec::new();
        for (_, shape) in list.iter().filter(|(_, shape)| self.options.wants(shape)) {
            if !shapes.contains(&shape.as_str()) {
                shapes.push(shape);
            }
        }
        let cases = shapes.iter().flat_map(|shape| {
            let can = list.iter().filter(move |(_, can)| can == shape);
            let events = plan::shape_events(shape, self.options.events);
            can.map(move |(contender, _)| self.case(contender, "contender", shape, 0, events))
        });
        Ok(cases.collect())
    }

    fn growth(&self) -> Result<Vec<Case>, String> {
        let list = self.contenders.list("growth", self.options.limit)?;
        let mut cases = Vec::new();
        for dimension in GROWTH.iter().filter(|dimension| self.options.wants(dimension.name)) {
            for value in plan::ends(dimension.values, self.options.quick) {
                let threads = if dimension.threads { value + 1 } else { 2 };
                // LMAX is omitted, because a JVM would need seconds to warm up for each data point.
                let can = list.iter().filter(|(contender, can)| can == dimension.name && contender != LMAX);
                let events = plan::events(Part::Growth, self.options.events, threads);
                cases.extend(can.map(|(contender, _)| Case {
                    runs: 1,
                    ..self.case(contender, "growth", dimension.name, value, events)
                }));
            }
        }
        Ok(cases)
    }

    fn threads(&self) -> Result<Vec<Case>, String> {
        let list = self.contenders.list("growth", self.options.limit)?;
        let mut cases = Vec::new();
        for crowd in CROWDS.iter().filter(|crowd| self.options.wants(crowd.name)) {
            for threads in plan::ends(&THREADS, self.options.quick) {
                let Some(value) = threads.checked_sub(crowd.others).filter(|value| *value > 0) else {
                    continue;
                };
                let can = list.iter().filter(|(_, can)| can == crowd.name);
                let events = plan::events(Part::Threads, self.options.events, threads);
                cases.extend(
                    can.map(|(contender, _)| self.case(contender, "growth", crowd.name, value, events)),
                );
            }
        }
        Ok(cases)
    }

    /// Creates a benchmark case. `program` names a binary of `benches/compare`. LMAX's Java programs take the
    /// same arguments.
    fn case(&self, contender: &str, program: &'static str, group: &str, value: u64, events: u64) -> Case {
        let mut arguments = vec![group.to_owned()];
        if program == "growth" {
            arguments.push(value.to_string());
        }
        arguments.push(events.to_string());
        let (start, patience, runs): (Box<dyn Fn() -> Command>, u32, usize) = match &self.contenders.java {
            Ok(java) if contender == LMAX => (java_command(java, program), WARM_UP, 1),
            _ => {
                // The program `contender` takes the contender as its first argument, and `growth` takes it
                // last.
                let place = if program == "growth" { arguments.len() } else { 0 };
                arguments.insert(place, contender.to_owned());
                let path = self.contenders.command(program).get_program().to_owned();
                (Box::new(move || Command::new(&path)), 1, if self.options.quick { 1 } else { RUNS })
            }
        };
        let command = move || {
            let mut command = start();
            command.args(&arguments);
            command
        };
        Case {
            group: group.to_owned(),
            value,
            contender: contender.to_owned(),
            events,
            patience,
            runs,
            command: Box::new(command),
        }
    }

    /// Peak memory. Load on the machine doesn't change it, so the runs are not interleaved.
    fn memory(&self) -> Result<Option<MemorySection>, String> {
        if cfg!(not(unix)) {
            return Ok(None);
        }
        let list = self.contenders.list("contender", self.options.limit)?;
        let (before, usage) = (machine::load(), Usage::now());
        let mut series = Vec::new();
        for shape in plan::ends(&plan::MEMORY, self.options.quick) {
            // Skip the spinning variant of disruptor-rs, because memory use doesn't depend on the wait
            // strategy.
            let wanted =
                list.iter().filter(|(contender, can)| can == shape && contender != DISRUPTOR_RS_SPIN);
            for (contender, _) in wanted.filter(|_| self.options.wants(shape)) {
                series.push(self.peaks(contender, shape));
            }
        }
        let conditions = self.conditions(before, &usage, &Placement::any());
        Ok((!series.is_empty()).then_some(MemorySection { conditions, series }))
    }

    fn peaks(&self, contender: &str, shape: &str) -> MemorySeries {
        let events = plan::events(Part::Memory, self.options.events, 0);
        let mut command = match &self.contenders.java {
            Ok(java) if contender == LMAX => java.single_round("Throughput"),
            _ => {
                let mut command = self.contenders.command("contender");
                command.arg(contender);
                command
            }
        };
        command.arg(shape).arg(events.to_string());
        let (mut peaks, mut without) = (Vec::new(), Vec::new());
        for _ in 0..self.options.rounds {
            match memory::peak(&command, self.options.limit) {
                Ok(peak) => peaks.push(peak),
                Err(why) => without.push(why),
            }
        }
        eprintln!("  {shape:<18} {contender:<18} {peaks:?} bytes");
        let (shape, contender) = (shape.to_owned(), contender.to_owned());
        MemorySeries { shape, contender, events, peaks, without }
    }

    fn latency(&self, throughput: Option<&Section>) -> Result<Option<LatencySection>, String> {
        if !self.options.only.is_empty() && !self.options.wants("ping-pong") && !self.options.wants("load") {
            return Ok(None);
        }
        let list = self.contenders.list("latency", self.options.limit)?;
        // Only the load measurements need a base throughput. Round trips don't.
        let (base_of, base) =
            if self.options.wants("load") { self.base(throughput, &list)? } else { (String::new(), 0.0) };
        let mut tasks: Vec<(LatencySeries, String)> = Vec::new();
        for (kind, percent) in
            std::iter::once(("ping-pong", None)).chain(LOADS.map(|part| ("load", Some(part))))
        {
            if !self.options.wants(kind) || self.options.quick && percent.is_some_and(|percent| percent > 10)
            {
                continue;
            }
            for (contender, _) in list.iter().filter(|(_, can)| can == kind) {
                let rate = percent.map(|percent| (base * 1e6 * f64::from(percent) / 100.0).round());
                let series = LatencySeries {
                    contender: contender.clone(),
                    rate,
                    percent,
                    rounds: Vec::new(),
                    without: Vec::new(),
                };
                tasks.push((series, kind.to_owned()));
            }
        }
        let (before, usage) = (machine::load(), Usage::now());
        let mut placement = self.placement();
        for round in 0..self.options.rounds {
            eprintln!("round {} of {}", round + 1, self.options.rounds);
            for group in tasks.chunk_by_mut(|a, b| a.0.rate == b.0.rate) {
                let turns = if group[0].0.rate.is_none() { TRIPS } else { 1 };
                for turn in round * turns..(round + 1) * turns {
                    for place in rotated(group.len(), turn) {
                        self.add_distribution(&mut group[place], &mut placement);
                    }
                }
            }
        }
        let series = tasks.into_iter().map(|(series, _)| series).collect();
        Ok(Some(LatencySection {
            conditions: self.conditions(before, &usage, &placement),
            base,
            base_of,
            series,
        }))
    }

    /// The slowest contender, and its throughput in `unicast`. All contenders get the same load, so the
    /// slowest must be able to sustain it.
    fn base(&self, throughput: Option<&Section>, list: &[(String, String)]) -> Result<(String, f64), String> {
        if self.options.quick {
            return Ok((String::new(), 0.1));
        }
        let series = throughput.map_or(&[][..], |section| &section.series);
        let unicast = series.iter().filter(|series| series.group == "unicast");
        let taking_part = unicast.filter(|series| {
            list.iter().any(|(contender, kind)| *contender == series.contender && kind == "load")
        });
        let rates =
            taking_part.filter_map(|series| Some((series.contender.clone(), best(&series.rounds)?.rate()?)));
        rates.min_by(|a, b| a.1.total_cmp(&b.1)).ok_or_else(|| {
            "the loads are percentages of the throughput of `unicast`, which is not measured yet: \
             add it to this run (`--sections throughput,latency`)"
                .to_owned()
        })
    }

    fn add_distribution(&self, (series, kind): &mut (LatencySeries, String), placement: &mut Placement) {
        match placement.run(|| self.distribution(series, kind), Result::is_err) {
            Ok(latency) => series.rounds.push(latency),
            Err(why) => series.without.push(why),
        }
        let last = series.rounds.last().map(|latency| (latency.p50, latency.p99));
        eprintln!("  {kind:<10} {:>10.0} {:<18} {last:?}", series.rate.unwrap_or(0.0), series.contender);
    }

    fn distribution(&self, series: &LatencySeries, kind: &str) -> Result<Latency, String> {
        let mut command = match &self.contenders.java {
            Ok(java) if series.contender == LMAX => java.command("Latency"),
            _ => {
                let mut command = self.contenders.command("latency");
                command.arg(&series.contender);
                command
            }
        };
        command.arg(kind);
        let seconds = self.options.seconds;
        match series.rate {
            Some(rate) => command.args([rate.to_string(), seconds.to_string()]),
            // A round trip takes about a microsecond, and so does the pause after it.
            None => command.arg((self.options.events / 20).clamp(1_000, 500_000).to_string()),
        };
        let limit = (self.options.limit + Duration::from_secs(2 * seconds))
            * if series.contender == LMAX { 2 } else { 1 };
        match run(&mut command, limit) {
            Ended::Printed(text) => text
                .lines()
                .last()
                .and_then(|line| serde_json::from_str(line).ok())
                .ok_or_else(|| format!("no figures in its last line: {text:?}")),
            Ended::OutOfTime => Err(format!("{OUT_OF_TIME} after {} s", limit.as_secs())),
            Ended::Failed(said) => Err(said),
        }
    }
}

fn java_command(java: &Java, program: &str) -> Box<dyn Fn() -> Command> {
    let java = java.clone();
    let class = if program == "growth" { "Growth" } else { "Throughput" };
    Box::new(move || java.command(class))
}

/// Wrong results, and runs of this project that did not end in time.
pub(crate) fn wrong(figures: &Figures) -> Vec<String> {
    let mut wrong = Vec::new();
    let sections = [&figures.throughput, &figures.threads, &figures.growth];
    for series in sections.into_iter().flatten().flat_map(|section| &section.series) {
        let name = format!("{} {} {}", series.contender, series.group, series.value);
        for reading in &series.rounds {
            match reading {
                Reading::Wrong(said) => wrong.push(format!("{name}: {said}")),
                Reading::Below(_) if is_own(&series.contender) => wrong.push(format!("{name}: out of time")),
                Reading::Rate(_) | Reading::Below(_) | Reading::Skipped => {}
            }
        }
    }
    for series in figures.latency.iter().flat_map(|section| &section.series) {
        let load =
            series.percent.map_or_else(|| "ping-pong".to_owned(), |percent| format!("load {percent} %"));
        let failures = failures(&series.contender, &series.without);
        wrong.extend(failures.map(|why| format!("{} {load}: {why}", series.contender)));
    }
    for series in figures.memory.iter().flat_map(|section| &section.series) {
        let failures = failures(&series.contender, &series.without);
        wrong.extend(failures.map(|why| format!("{} memory of {}: {why}", series.contender, series.shape)));
    }
    wrong
}

/// The failures that count as errors. A peer's timeout isn't an error.
fn failures<'a>(contender: &str, without: &'a [String]) -> impl Iterator<Item = &'a String> {
    let own = is_own(contender);
    without.iter().filter(move |why| own || !why.contains(OUT_OF_TIME))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::contenders::OWN;
    use crate::figures::Series;

    fn with(contender: &str, reading: Reading) -> Figures {
        let series = Series {
            group: "unicast".to_owned(),
            value: 0,
            contender: contender.to_owned(),
            events: 1,
            rounds: vec![Reading::Rate(1.0), reading],
        };
        let section = Section { conditions: Conditions::default(), reruns: Vec::new(), series: vec![series] };
        Figures { growth: Some(section), ..Figures::default() }
    }

    #[test]
    fn wrong_results_are_reported_but_not_slow_peers() {
        assert_eq!(wrong(&with("rtrb", Reading::Wrong("sum".to_owned()))), ["rtrb unicast 0: sum"]);
        assert_eq!(wrong(&with(OWN, Reading::Below(0.5))).len(), 1);
        assert!(wrong(&with("rtrb", Reading::Below(0.5))).is_empty());
        assert!(wrong(&with(OWN, Reading::Rate(0.5))).is_empty());
    }

    #[test]
    fn missing_latencies_are_reported_but_not_slow_peers() {
        let series = |contender: &str, why: &str| LatencySeries {
            contender: contender.to_owned(),
            rate: None,
            percent: None,
            rounds: Vec::new(),
            without: vec![why.to_owned()],
        };
        let series = vec![
            series("rtrb", "out of time after 20 s"),
            series("rtrb", "panicked"),
            series(OWN, "out of time"),
        ];
        let section =
            LatencySection { conditions: Conditions::default(), base: 1.0, base_of: String::new(), series };
        let reported = wrong(&Figures { latency: Some(section), ..Figures::default() });
        assert_eq!(reported, ["rtrb ping-pong: panicked", "disruptor! ping-pong: out of time"]);
    }

    #[test]
    fn missing_memory_is_reported_but_not_slow_peers() {
        let series = |contender: &str, why: &str| MemorySeries {
            shape: "unicast".to_owned(),
            contender: contender.to_owned(),
            events: 1,
            peaks: Vec::new(),
            without: vec![why.to_owned()],
        };
        let series =
            vec![series("rtrb", "exit status: 1: xtask: out of time after 20 s"), series(LMAX, "no heap")];
        let section = MemorySection { conditions: Conditions::default(), series };
        let reported = wrong(&Figures { memory: Some(section), ..Figures::default() });
        assert_eq!(reported, ["lmax memory of unicast: no heap"]);
    }
}
