//! The command line of `cargo xtask`.

use std::time::Duration;

pub(crate) const USAGE: &str = "\
usage: cargo xtask bench [OPTION …]     measures, and writes target/benchmarks.md
       cargo xtask report               writes the page again from target/benchmarks/figures.json
       cargo xtask peak SECONDS PROGRAM [ARGUMENT …]
                                        runs a program, and prints its peak memory in bytes
options of bench:
  --rounds N          interleaved rounds (default 7)
  --events N          events per round of a throughput (default 100000000, as in LMAX's tests)
  --seconds N         seconds per round of a load (default 5)
  --timeout SECONDS   stops a process after this time (default 20)
  --sections LIST     throughput, threads, growth, latency, memory (default: all); the page keeps the others
  --only SHAPE[,..]   measures only these shapes or dimensions; prints the tables, and writes nothing
  --write             with `--only`: writes them to the page, which keeps all others
  --quick             few events, one round, the ends of each dimension: only checks the results
  --no-write          prints the tables, and writes nothing";

/// A section of the page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Part {
    Throughput,
    Threads,
    Growth,
    Latency,
    Memory,
}

impl Part {
    pub(crate) const ALL: [Self; 5] =
        [Self::Throughput, Self::Threads, Self::Growth, Self::Latency, Self::Memory];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Throughput => "throughput",
            Self::Threads => "threads",
            Self::Growth => "growth",
            Self::Latency => "latency",
            Self::Memory => "memory",
        }
    }
}

/// A task, with its options.
#[derive(Debug, PartialEq)]
pub(crate) enum Task {
    Bench(Options),
    Report,
    /// Runs a program, and prints its peak memory.
    Peak {
        limit: Duration,
        program: String,
        arguments: Vec<String>,
    },
}

/// How to measure.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Options {
    pub(crate) rounds: usize,
    pub(crate) events: u64,
    pub(crate) seconds: u64,
    pub(crate) limit: Duration,
    pub(crate) parts: Vec<Part>,
    /// Shapes and dimensions to measure; empty for all.
    pub(crate) only: Vec<String>,
    pub(crate) quick: bool,
    pub(crate) write: bool,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            rounds: 7,
            events: 100_000_000,
            seconds: 5,
            limit: Duration::from_secs(20),
            parts: Part::ALL.to_vec(),
            only: Vec::new(),
            quick: false,
            write: true,
        }
    }
}

impl Options {
    /// Whether to measure a shape or a dimension.
    pub(crate) fn wants(&self, group: &str) -> bool {
        self.only.is_empty() || self.only.iter().any(|only| only == group)
    }

    /// Checks that every name of `--only` exists.
    ///
    /// # Errors
    /// The error names the first unknown name, and lists the valid names.
    pub(crate) fn known<'a>(&self, names: impl Iterator<Item = &'a str>) -> Result<(), String> {
        let mut names: Vec<&str> = names.collect();
        names.sort_unstable();
        names.dedup();
        match self.only.iter().find(|only| !names.contains(&only.as_str())) {
            None => Ok(()),
            Some(other) => Err(format!("`--only`: there is no `{other}`; there are {}", names.join(", "))),
        }
    }
}

/// Reads the arguments.
///
/// # Errors
/// The error names the invalid argument, and shows the usage.
pub(crate) fn parse(arguments: impl IntoIterator<Item = String>) -> Result<Task, String> {
    let mut arguments = arguments.into_iter();
    match arguments.next().as_deref() {
        Some("bench") => {}
        Some("report") => {
            return match arguments.next() {
                None => Ok(Task::Report),
                Some(more) => Err(format!("`report` takes no `{more}`\n{USAGE}")),
            };
        }
        Some("peak") => return peak(arguments),
        Some(other) => return Err(format!("there is no task `{other}`\n{USAGE}")),
        None => return Err(format!("a task is missing\n{USAGE}")),
    }
    // `--quick` changes the defaults, so it is applied first, wherever it appears.
    let arguments: Vec<String> = arguments.collect();
    let mut options = Options::default();
    if arguments.iter().any(|argument| argument == "--quick") {
        options.quick = true;
        (options.rounds, options.events, options.seconds, options.write) = (1, 20_000, 1, false);
    }
    let mut renews = false;
    let mut arguments = arguments.into_iter();
    while let Some(argument) = arguments.next() {
        let mut value = || arguments.next().ok_or_else(|| format!("`{argument}` needs a value\n{USAGE}"));
        match argument.as_str() {
            "--rounds" => options.rounds = number(&argument, &value()?, 1..=1_000)? as usize,
            "--events" => options.events = number(&argument, &value()?, 1_000..=1 << 40)?,
            "--seconds" => options.seconds = number(&argument, &value()?, 1..=3_600)?,
            "--timeout" => {
                options.limit = Duration::from_secs(number(&argument, &value()?, 1..=86_400)?);
            }
            "--sections" => options.parts = parts(&value()?)?,
            "--only" => {
                options.only = value()?.split(',').map(str::to_owned).collect();
                options.write = false;
            }
            "--write" => renews = true,
            "--quick" => {}
            "--no-write" => options.write = false,
            other => return Err(format!("there is no option `{other}`\n{USAGE}")),
        }
    }
    if renews {
        let latency =
            ["ping-pong", "load"].into_iter().find(|name| options.only.iter().any(|only| only == name));
        if let Some(name) = latency {
            return Err(format!(
                "`--write`: latencies are measured together; use `--sections latency` without `--only {name}`"
            ));
        }
        if options.only.is_empty() || options.quick {
            return Err("`--write` needs `--only SHAPE`, and excludes `--quick`: a run without `--only` is \
                        written anyway, a quick one never"
                .to_owned());
        }
        options.write = true;
    }
    Ok(Task::Bench(options))
}

fn peak(mut arguments: impl Iterator<Item = String>) -> Result<Task, String> {
    let (Some(seconds), Some(program)) = (arguments.next(), arguments.next()) else {
        return Err(format!("`peak` needs a time limit and a program\n{USAGE}"));
    };
    let limit = Duration::from_secs(number("peak", &seconds, 1..=86_400)?);
    Ok(Task::Peak { limit, program, arguments: arguments.collect() })
}

fn number(option: &str, text: &str, within: std::ops::RangeInclusive<u64>) -> Result<u64, String> {
    text.replace('_', "").parse().ok().filter(|number| within.contains(number)).ok_or_else(|| {
        format!("`{option} {text}`: give a number from {} to {}", within.start(), within.end())
    })
}

fn parts(list: &str) -> Result<Vec<Part>, String> {
    list.split(',')
        .map(|name| {
            Part::ALL.into_iter().find(|part| part.name() == name).ok_or_else(|| {
                let known = Part::ALL.map(Part::name).join(", ");
                format!("`--sections {list}`: there is no section `{name}`; there are {known}")
            })
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(line: &str) -> Result<Task, String> {
        parse(line.split_whitespace().map(str::to_owned))
    }

    fn bench(line: &str) -> Options {
        match read(line) {
            Ok(Task::Bench(options)) => options,
            other => panic!("{line}: {other:?}"),
        }
    }

    #[test]
    fn options_left_out_have_their_defaults() {
        assert_eq!(bench("bench"), Options::default());
        assert_eq!(read("report"), Ok(Task::Report));
        let arguments = vec!["-c".to_owned(), "true".to_owned()];
        let peak = Task::Peak { limit: Duration::from_secs(5), program: "sh".to_owned(), arguments };
        assert_eq!(read("peak 5 sh -c true"), Ok(peak));
    }

    #[test]
    fn options_are_read() {
        let options = bench("bench --rounds 3 --events 1_000_000 --timeout 5 --sections growth,latency");
        assert_eq!((options.rounds, options.events), (3, 1_000_000));
        assert_eq!((options.limit.as_secs(), options.write), (5, true));
        assert_eq!(options.parts, [Part::Growth, Part::Latency]);
    }

    #[test]
    fn some_shapes_and_a_quick_run_write_nothing() {
        let only = bench("bench --only unicast,diamond");
        assert!(only.wants("diamond") && !only.wants("pipeline") && !only.write);
        assert!(bench("bench --write --only unicast").write);
        let quick = bench("bench --events 1000 --quick");
        assert_eq!((quick.events, quick.rounds, quick.write), (1_000, 1, false));
    }

    #[test]
    fn an_unknown_shape_is_refused_with_a_list() {
        let only = bench("bench --only unicast,dimond");
        let said = only.known(["unicast", "diamond", "unicast"].into_iter()).expect_err("there is none");
        assert_eq!(said, "`--only`: there is no `dimond`; there are diamond, unicast");
        assert_eq!(bench("bench --only diamond").known(["diamond"].into_iter()), Ok(()));
    }

    #[test]
    fn wrong_arguments_are_refused_by_name() {
        for (line, named) in [
            ("", "a task is missing"),
            ("peak 5", "a program"),
            ("peak soon true", "`peak soon`"),
            ("bunch", "`bunch`"),
            ("bench --rounds", "`--rounds`"),
            ("bench --rounds 0", "from 1 to 1000"),
            ("bench --events many", "`--events many`"),
            ("bench --sections speed", "throughput, threads, growth, latency, memory"),
            ("bench --fast", "`--fast`"),
            ("report now", "`now`"),
            ("bench --write", "`--only SHAPE`"),
            ("bench --only unicast --write --quick", "excludes `--quick`"),
            ("bench --only load --write", "without `--only load`"),
        ] {
            let said = read(line).expect_err(line);
            assert!(said.contains(named), "{line}: {said}");
        }
    }
}
