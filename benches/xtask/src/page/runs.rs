//! The runs of `cargo xtask bench` that produced the results. Tables refer to each run by a letter.

use super::{head, row};
use crate::figures::{Conditions, Figures, Machine, Section};
use crate::text::{number, thousands};

/// The share of a core above which other load counts as disturbing a run.
const BUSY: f64 = 0.05;

type Fact = fn(&Machine) -> String;

/// Facts that are often the same for all runs. If they are the same, they are listed once, above the table.
const SETUP: [(&str, Fact); 3] = [
    (
        "cores",
        |machine| if machine.cores == 1 { "1 core".to_owned() } else { format!("{} cores", machine.cores) },
    ),
    ("compiler", |machine| compiler(machine).0.to_owned()),
    ("LMAX", |machine| machine.lmax.clone().unwrap_or_else(|| "without LMAX Disruptor".to_owned())),
];

/// One run of the harness: what it measured, and under what conditions.
struct Run<'a> {
    measured: String,
    conditions: &'a Conditions,
}

/// All runs, in the order in which the page shows their figures.
pub(super) struct Runs<'a>(Vec<Run<'a>>);

impl<'a> Runs<'a> {
    pub(super) fn of(figures: &'a Figures) -> Self {
        let whole = |name: &str, conditions| Run { measured: name.to_owned(), conditions };
        let mut runs = Vec::new();
        runs.extend(figures.throughput.iter().flat_map(|section| of_section("throughput", section)));
        runs.extend(figures.latency.iter().map(|section| whole("latency", &section.conditions)));
        runs.extend(figures.threads.iter().flat_map(|section| of_section("threads", section)));
        runs.extend(figures.growth.iter().flat_map(|section| of_section("growth", section)));
        runs.extend(figures.memory.iter().map(|section| whole("memory", &section.conditions)));
        Self(runs)
    }

    /// The letter of the run that these conditions belong to.
    pub(super) fn letter(&self, conditions: &Conditions) -> String {
        // Two runs may have equal conditions, so compare by address.
        let place = self.0.iter().position(|run| std::ptr::eq(run.conditions, conditions));
        letter(place.expect("all conditions of the figures are listed"))
    }

    /// Like `letter`, but appends "(busy)" if other load disturbed the run. Used for timings and rates.
    pub(super) fn timed(&self, conditions: &Conditions) -> String {
        let letter = self.letter(conditions);
        if disturbance(conditions).is_some() { letter + " (busy)" } else { letter }
    }

    /// A row for each run.
    pub(super) fn table(&self) -> String {
        if self.0.is_empty() {
            return "Nothing is measured yet.\n".to_owned();
        }
        let of_all = |fact: Fact| {
            let first = fact(&self.0[0].conditions.machine);
            self.0.iter().all(|run| fact(&run.conditions.machine) == first).then_some(first)
        };
        let same: Vec<String> = SETUP.iter().filter_map(|(_, fact)| of_all(*fact)).collect();
        let differing: Vec<_> = SETUP.iter().filter(|(_, fact)| of_all(*fact).is_none()).collect();
        let mut text = String::new();
        if !same.is_empty() {
            text += &format!("All runs: {}.\n\n", same.join(", "));
        }
        let names = ["run", "measured", "date", "commit", "rounds", "processor", "kernel"].into_iter();
        let names = names.chain(differing.iter().map(|(name, _)| *name)).chain([
            "cache line, ns",
            "repeated",
            "moved",
            "load before",
            "load after",
            "notes",
        ]);
        text += &head(names.map(str::to_owned));
        let mut notes = Vec::new();
        for (place, run) in self.0.iter().enumerate() {
            let Conditions { machine, date, rounds, line, .. } = run.conditions;
            let of_line = |cell: fn(&crate::figures::Line) -> String| {
                line.as_ref().map_or_else(|| "–".to_owned(), cell)
            };
            let cells = [
                letter(place),
                run.measured.clone(),
                date.clone(),
                machine.commit.clone(),
                rounds.to_string(),
                machine.cpu.clone(),
                machine.kernel.clone(),
            ];
            let conditions = [
                of_line(|line| {
                    format!("{} ({} to {})", number(line.median), number(line.least), number(line.most))
                }),
                of_line(|line| thousands(line.again as i64)),
                of_line(|line| thousands(line.elsewhere as i64)),
                load(run.conditions.load_before),
                load(run.conditions.load_after),
                numbered(notes_on(run.conditions), &mut notes),
            ];
            let setup = differing.iter().map(|(_, fact)| fact(machine));
            text += &row(cells.into_iter().chain(setup).chain(conditions));
        }
        text.push('\n');
        for (place, note) in notes.iter().enumerate() {
            text += &format!("{}. {note}\n", place + 1);
        }
        text
    }
}

/// The runs that measured parts of a section, in the order of its tables.
fn of_section<'a>(name: &str, section: &'a Section) -> Vec<Run<'a>> {
    let mut runs: Vec<(Vec<String>, &Conditions)> = Vec::new();
    for group in section.groups() {
        let (conditions, group) = (section.conditions_of(group), format!("`{group}`"));
        match runs.iter_mut().find(|(_, known)| std::ptr::eq(*known, conditions)) {
            Some((groups, _)) => groups.push(group),
            None => runs.push((vec![group], conditions)),
        }
    }
    let whole = runs.len() == 1;
    let measured = |groups: Vec<String>| {
        if whole { name.to_owned() } else { format!("{name}: {}", groups.join(", ")) }
    };
    runs.into_iter().map(|(groups, conditions)| Run { measured: measured(groups), conditions }).collect()
}

/// A to Z, then AA and so on.
fn letter(place: usize) -> String {
    let last = char::from(b'A' + (place % 26) as u8);
    if place < 26 { last.to_string() } else { letter(place / 26 - 1) + &last.to_string() }
}

/// The compiler, and the flags that it was given.
fn compiler(machine: &Machine) -> (&str, Option<&str>) {
    machine.rustc.split_once(" with ").map_or((&machine.rustc, None), |(name, flags)| (name, Some(flags)))
}

fn load(load: Option<[f64; 3]>) -> String {
    load.map_or_else(|| "–".to_owned(), |load| load.map(|load| format!("{load:.2}")).join(", "))
}

fn notes_on(conditions: &Conditions) -> Vec<String> {
    let flags = compiler(&conditions.machine).1.map(|flags| format!("Built with {flags}."));
    let absent = conditions.absent.iter().map(|(name, why)| format!("`{name}` took no part: {why}."));
    flags.into_iter().chain(absent).chain(disturbance(conditions)).collect()
}

/// Returns the numbers of these notes in the list below the table, adding any note that isn't listed yet.
fn numbered(of_run: Vec<String>, notes: &mut Vec<String>) -> String {
    let numbers = of_run.into_iter().map(|note| {
        let place = notes.iter().position(|known| *known == note).unwrap_or_else(|| {
            notes.push(note);
            notes.len() - 1
        });
        (place + 1).to_string()
    });
    numbers.collect::<Vec<_>>().join(", ")
}

/// A warning, if other processes or other virtual machines used a significant share of the CPU.
pub(super) fn disturbance(conditions: &Conditions) -> Option<String> {
    let others = &conditions.others;
    let mut causes = Vec::new();
    if others.busy >= BUSY {
        let busiest: Vec<String> =
            others.busiest.iter().map(|(name, share)| format!("`{name}` {share:.2}")).collect();
        let names = if busiest.is_empty() { String::new() } else { format!(" ({})", busiest.join(", ")) };
        causes.push(format!("other processes took {:.2} of a core{names}", others.busy));
    }
    if others.stolen >= BUSY {
        causes.push(format!("the hypervisor withheld {:.2} of a core", others.stolen));
    }
    (!causes.is_empty())
        .then(|| format!("Busy: {}. This slows contenders down, some more than others.", causes.join("; ")))
}
