//! Translates BadBatch's command line into this program's. The help shows none of these spellings.

use std::collections::VecDeque;
use std::ffi::OsString;

/// What becomes of one of BadBatch's flags.
#[derive(Clone, Copy)]
enum Flag {
    Renamed(&'static str),
    /// The flag and its value are dropped, for this reason.
    Ignored(&'static str),
}

use Flag::{Ignored, Renamed};

/// Flags, each with all its spellings.
type Flags = &'static [(&'static [&'static str], Flag)];

/// Each of BadBatch's commands, with its equivalent and the flags that differ. The first match counts.
const COMMANDS: &[(&str, &str, Flags)] = &[
    ("server", "serve", &[(&["-c"], Renamed("--config")), (&["-b"], Renamed("--bind"))]),
    (
        "disruptor create",
        "pipeline create",
        &[
            (&["-s"], Renamed("--size")),
            (&["-p"], Renamed("--producers")),
            (&["-w"], Renamed("--wait-strategy")),
        ],
    ),
    ("disruptor show", "pipeline get", &[]),
    ("disruptor delete", "pipeline delete", &[(&["-f", "--force"], Renamed("--yes"))]),
    ("disruptor pause", "pipeline stop", &[]),
    ("disruptor resume", "pipeline start", &[]),
    ("disruptor", "pipeline", &[]),
    (
        "event publish",
        "event publish",
        &[(&["-m", "--metadata"], Ignored("describe events with `--key`, `--kind` or `--attribute`"))],
    ),
    (
        "event publish-file",
        "event batch",
        &[(&["-b", "--batch-size"], Ignored("batches are sized automatically"))],
    ),
    (
        "event generate",
        "event generate",
        &[
            (&["-c"], Renamed("--count")),
            (&["-r"], Renamed("--rate")),
            (&["-s", "--size"], Ignored("sample events have fixed fields")),
        ],
    ),
    ("monitor disruptor", "monitor --limit 1 pipeline", &[]),
    ("monitor cluster", "cluster members", &[]),
    ("monitor watch", "monitor", &[(&["-i"], Renamed("--interval"))]),
    ("cluster status", "cluster members", &[]),
    ("cluster nodes", "cluster members", &[]),
    ("cluster health", "check", &[]),
    (
        "config example",
        "config example",
        &[(&["-c", "--config-type"], Ignored("one example covers all settings"))],
    ),
];

/// This program's flags that may come before the command. Each has a value.
const SHARED_FLAGS: [&str; 6] = ["--url", "--token", "--ca", "--context", "--output", "-o"];

/// A command line in this program's words.
pub(crate) struct Translation {
    pub(crate) words: Vec<OsString>,
    /// The flags that were dropped.
    pub(crate) warnings: Vec<String>,
}

/// The words that remain to be translated.
struct Words(VecDeque<OsString>);

impl Words {
    /// Takes the word at this index if it is one of these flags. A value that is attached to the flag, as in
    /// `--size=8` or `-s8`, takes the flag's place.
    fn take_flag(&mut self, index: usize, names: &[&'static str]) -> Option<&'static str> {
        let word = self.0.get(index)?.to_str()?;
        let (name, value) = names.iter().find_map(|name| match word.strip_prefix(name)? {
            "" => Some((*name, None)),
            rest if name.starts_with("--") => Some((*name, Some(rest.strip_prefix('=')?))),
            rest => Some((*name, Some(rest.strip_prefix('=').unwrap_or(rest)))),
        })?;
        match value.map(OsString::from) {
            Some(value) => self.0[index] = value,
            None => drop(self.0.remove(index)),
        }
        Some(name)
    }

    /// Takes one of these flags from anywhere, and returns its value.
    fn take_value(&mut self, names: &[&'static str]) -> Option<OsString> {
        let index = (0..self.0.len()).find(|index| self.take_flag(*index, names).is_some())?;
        self.0.remove(index)
    }

    fn starts_with(&self, command: &str) -> bool {
        command.split(' ').enumerate().all(|(index, word)| self.0.get(index).is_some_and(|it| it == word))
    }

    fn translate_flags(&mut self, flags: Flags, warnings: &mut Vec<String>) {
        let mut index = 0;
        while self.0.get(index).is_some_and(|word| word != "--") {
            match flags.iter().find_map(|(names, flag)| Some((self.take_flag(index, names)?, *flag))) {
                Some((name, Ignored(reason))) => {
                    self.0.remove(index);
                    warnings.push(format!("`{name}` has no effect: {reason}"));
                    continue;
                }
                Some((_, Renamed(name))) => self.0.insert(index, name.into()),
                None => {}
            }
            index += 1;
        }
    }
}

/// Returns `None` if nothing in the command line is specific to BadBatch. Its first word is the program.
pub(crate) fn translate(original: Vec<OsString>) -> Option<Translation> {
    let mut rest = Words(original.iter().cloned().collect());
    let (mut words, mut warnings, mut config) = (vec![rest.0.pop_front()?], Vec::new(), None);
    loop {
        let renamed = if rest.take_flag(0, &["-e", "--endpoint"]).is_some() {
            "--url"
        } else if rest.take_flag(0, &["-f", "--format"]).is_some() {
            "--output"
        } else if let Some(name) = rest.take_flag(0, &SHARED_FLAGS) {
            name
        } else if rest.take_flag(0, &["-c", "--config"]).is_some() {
            config = Some(rest.0.pop_front()?);
            continue;
        } else if rest.take_flag(0, &["-v", "--verbose"]).is_some() {
            warnings.push("`--verbose` has no effect: `serve --log-requests` logs each request".to_owned());
            continue;
        } else {
            break;
        };
        words.extend([renamed.into(), rest.0.pop_front()?]);
    }
    match config {
        Some(file) if rest.starts_with("server") || rest.starts_with("serve") => {
            rest.0.extend(["--config".into(), file]);
        }
        Some(file) if rest.starts_with("config show") => rest.0.push_back(file),
        Some(_) => {
            warnings.push("`--config` has no effect: only the server reads a configuration".to_owned())
        }
        None => {}
    }
    let found = COMMANDS.iter().find(|it| rest.starts_with(it.0));
    // Without BadBatch's flags, `monitor watch` is this program's own command.
    let is_watch_flag = |word: &OsString| {
        let word = word.to_string_lossy();
        ["-i", "-m", "--monitor-type", "--type", "--target"].iter().any(|flag| word.starts_with(flag))
    };
    let found = found.filter(|it| it.0 != "monitor watch" || rest.0.iter().any(is_watch_flag));
    if let Some(&(command, equivalent, flags)) = found {
        rest.0.drain(..command.split(' ').count());
        words.extend(equivalent.split(' ').map(OsString::from));
        rest.translate_flags(flags, &mut warnings);
        if command == "monitor watch" {
            words.extend(watched(&mut rest, &mut warnings));
        }
    }
    words.extend(rest.0);
    (words != original).then_some(Translation { words, warnings })
}

/// Returns the subcommand of `monitor` that shows what `monitor watch` asks for.
fn watched(rest: &mut Words, warnings: &mut Vec<String>) -> Vec<OsString> {
    let kind = rest.take_value(&["-m", "--monitor-type", "--type"]).map(|kind| kind.to_ascii_lowercase());
    match (kind, rest.take_value(&["--target"])) {
        (None, None) => vec!["system".into()],
        (None, Some(name)) => vec!["pipeline".into(), name],
        (Some(kind), name) if kind == "disruptor" => ["pipeline".into()].into_iter().chain(name).collect(),
        (Some(kind), _) if kind == "cluster" => {
            warnings.push("this shows one server; `disruptor cluster members` shows all of them".to_owned());
            vec!["system".into()]
        }
        (Some(kind), _) => vec![kind],
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::Arguments;

    #[test]
    fn each_command_becomes_a_valid_one() {
        for (theirs, ours, warnings) in [
            (
                "server -b 127.0.0.1:1 -c a.yaml --cluster",
                "serve --bind 127.0.0.1:1 --config a.yaml --cluster",
                0,
            ),
            ("-c a.yaml -v server", "serve --config a.yaml", 1),
            ("--config=a.yaml config show", "config show a.yaml", 0),
            ("-e http://a -f json disruptor list", "--url http://a --output json pipeline list", 0),
            ("--token t -c a.yaml disruptor show a", "--token t pipeline get a", 1),
            (
                "disruptor create a -s8 -p multi -w=busy-spin",
                "pipeline create a --size 8 --producers multi --wait-strategy busy-spin",
                0,
            ),
            ("disruptor delete -f a", "pipeline delete --yes a", 0),
            ("disruptor pause a", "pipeline stop a", 0),
            ("disruptor resume a", "pipeline start a", 0),
            ("event publish a 1 -m b=c --metadata=d=e", "event publish a 1", 2),
            ("event publish-file a b.json --batch-size 5", "event batch a b.json", 1),
            ("event generate a -c 5 -r 6 -s 7", "event generate a --count 5 --rate 6", 1),
            ("monitor disruptor a", "monitor --limit 1 pipeline a", 0),
            ("monitor cluster", "cluster members", 0),
            ("monitor watch -i 5", "monitor system --interval 5", 0),
            ("monitor watch --type disruptor --target a", "monitor pipeline a", 0),
            ("monitor watch -m cluster", "monitor system", 1),
            ("cluster status", "cluster members", 0),
            ("cluster nodes", "cluster members", 0),
            ("cluster health", "check", 0),
            ("config example a.yaml -c server", "config example a.yaml", 1),
        ] {
            let words =
                |line: &str| ["disruptor"].into_iter().chain(line.split(' ')).map(Into::into).collect();
            let found = translate(words(theirs)).expect(theirs);
            assert_eq!((&found.words, found.warnings.len()), (&words(ours), warnings), "{theirs}");
            Arguments::with_examples().try_get_matches_from(found.words).expect(ours);
        }
    }
}
