//! A configuration that is parsed, but not yet deserialized.

use std::fs::File;
use std::io::Read;
use std::path::Path;

use disruptor_api::{Code, build};
use serde::de::DeserializeOwned;

use super::node::{Node, Value};
use super::text::{decode, line_and_column, offset_in_source};
use super::{ConfigError, Format, Problem, read};

/// The maximum size of a configuration file.
const MAX_FILE_BYTES: u64 = 16 << 20;

/// A parsed document, from which you can read any `T: Deserialize`. It records the location of every key and
/// value.
#[derive(Clone, Debug)]
pub struct Document {
    name: String,
    format: Format,
    text: String,
    root: Node,
    unsupported_keys: &'static [(&'static str, &'static str)],
}

impl Document {
    /// Reads and parses a file.
    ///
    /// # Errors
    /// Fails like [`parse`](Self::parse), and also if the file can't be read or is larger than 16 MiB.
    pub fn open(path: impl AsRef<Path>) -> Result<Self, ConfigError> {
        let path = path.as_ref();
        let name = path.display().to_string();
        let failed = |text: String| build!(Problem { file: file(&name), ..Problem::new(text) });
        let mut bytes = Vec::new();
        let file = File::open(path).map_err(|error| failed(format!("cannot open the file: {error}")))?;
        // Read one byte more than the limit, to tell a file that is too large from one that just fits.
        let read = file.take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes);
        read.map_err(|error| failed(format!("cannot read the file: {error}")))?;
        if bytes.len() as u64 > MAX_FILE_BYTES {
            return Err(failed("the file exceeds 16 MiB, the maximum size of a configuration".into()).into());
        }
        Self::parse(&name, &bytes)
    }

    /// Parses a document. The extension of `name` determines the format. If there is no extension, the format
    /// is detected from the content. `name` appears in errors and may be empty.
    ///
    /// # Errors
    /// Returns a [`ConfigError`] with the location of every syntax error that the parser can report.
    pub fn parse(name: &str, bytes: &[u8]) -> Result<Self, ConfigError> {
        let in_this_file = |mut problems: Vec<Problem>| {
            for problem in &mut problems {
                problem.file = file(name);
                problem.code = Code::Syntax;
            }
            ConfigError { problems }
        };
        let text = decode(bytes).map_err(|error| in_this_file(error.problems))?;
        // `detected` is needed even if there is an extension, to report a wrong extension below.
        let detected = Format::of_text(&text);
        let format = Format::of_name(name).unwrap_or(detected);
        let root = match format.parse(&text) {
            Ok(root) => root,
            Err(_) if detected != format && detected.parse(&text).is_ok() => {
                let message = format!("the file's extension says {format}, but its content is {detected}");
                let help = format!("rename the file to end in `.{}`", detected.to_string().to_lowercase());
                return Err(in_this_file(vec![Problem::new(message).help(help)]));
            }
            Err(problems) => return Err(in_this_file(problems)),
        };
        Ok(Self { name: name.to_owned(), format, text, root, unsupported_keys: &[] })
    }

    /// Lists unsupported keys that users may know from other software, each with the reason why it is
    /// unsupported. An error about such a key shows the reason as its hint.
    #[must_use]
    pub fn absent(self, keys: &'static [(&'static str, &'static str)]) -> Self {
        Self { unsupported_keys: keys, ..self }
    }

    /// Removes the key at a JSON pointer, if there is one.
    pub fn remove(&mut self, pointer: &str) {
        self.root.take(pointer);
    }

    /// Moves the key at the JSON pointer `from` to the pointer `to`. Returns whether the key was moved.
    ///
    /// This creates any missing tables above `to`. If `to` already has a value, that value stays, and the key
    /// at `from` is only removed. Errors about a moved key still show its original place in the text.
    pub fn rename(&mut self, from: &str, to: &str) -> bool {
        self.root.take(from).is_some_and(|entry| self.root.insert(to, entry))
    }

    /// Replaces the value of the key at a JSON pointer, if there is one. Errors about the new value show the
    /// place of the old one.
    ///
    /// # Errors
    /// Fails like [`parse`](Self::parse) if `json` isn't JSON.
    pub fn replace(&mut self, pointer: &str, json: &str) -> Result<(), ConfigError> {
        // The parser expects a table at the top, so wrap the value in one, and take it out again below.
        let mut parsed = Self::parse("value.json", format!("{{\"value\": {json}}}").as_bytes())?.root;
        if let Some(old) = self.root.get_mut(pointer)
            && let Some(mut new) = parsed.take("/value")
        {
            // The new value's byte ranges refer to the wrapper's text. Give it the old value's range instead.
            new.value.set_all_ranges(&old.range);
            *old = new.value;
        }
        Ok(())
    }

    /// Returns the text's format.
    #[must_use]
    pub fn format(&self) -> Format {
        self.format
    }

    /// Reads the whole document. Use `#[serde(deny_unknown_fields)]`, so that misspelt keys are errors.
    ///
    /// # Errors
    /// Returns a [`ConfigError`] with every error.
    pub fn get<T: DeserializeOwned>(&self) -> Result<T, ConfigError> {
        let source = read::Source { text: &self.text, is_yaml: self.format == Format::Yaml };
        read::read(&self.root, source).map_err(|faults| ConfigError {
            problems: faults.into_iter().map(|it| self.problem_of(it)).collect(),
        })
    }

    /// Converts a deserialization error into a problem with its file, line and column.
    fn problem_of(&self, mut fault: read::Fault) -> Problem {
        let own_range = fault.take_range();
        let mut problem = self.locate(fault.into_problem(self.unsupported_keys));
        // `locate` points at the faulty value. If the fault has a byte range of its own, point there.
        if let Some(range) = own_range {
            let (line, column) = line_and_column(&self.text, range.start);
            problem.line = Some(line);
            problem.column = Some(column);
        }
        problem
    }

    /// Adds the file, line and column to a problem that has a JSON pointer. Use this for errors that
    /// validation finds after [`get`](Self::get).
    #[must_use]
    pub fn locate(&self, problem: Problem) -> Problem {
        let (line, column) = line_and_column(&self.text, self.offset_in_text(&problem));
        build!(Problem { file: file(&self.name), line: Some(line), column: Some(column), ..problem })
    }

    /// Returns the byte of the text at which a problem is shown.
    fn offset_in_text(&self, problem: &Problem) -> usize {
        let found = self.root.find_closest(problem.pointer.as_deref().unwrap_or_default());
        let range = &found.node.range;
        match (&found.node.value, problem.offset) {
            // `offset` is a byte within the string's value, such as the place of an error in a filter. The
            // source text may add quotes and escapes.
            (Value::Text(value), Some(offset)) if found.is_exact => {
                range.start + offset_in_source(&self.text[range.clone()], value, offset as usize)
            }
            // A table or a list is shown at its key, if it has one.
            (Value::Table(_) | Value::List(_), _) => found.key_range.unwrap_or(range).start,
            _ => range.start,
        }
    }

    /// Like [`locate`](Self::locate), for several problems.
    #[must_use]
    pub fn locate_all(&self, problems: Vec<Problem>) -> ConfigError {
        ConfigError { problems: problems.into_iter().map(|problem| self.locate(problem)).collect() }
    }
}

/// Returns the file name for a problem. A document with an empty name has none.
fn file(name: &str) -> Option<Box<str>> {
    if name.is_empty() { None } else { Some(name.into()) }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;
    use serde::Deserialize;

    use super::*;
    use crate::config::{ByteSize, TimeSpan};

    #[derive(Debug, PartialEq, Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Config {
        name: String,
        #[serde(default)]
        size: Option<u32>,
        #[serde(default)]
        pause: Option<TimeSpan>,
        #[serde(default)]
        memory: Option<ByteSize>,
        #[serde(default)]
        stages: BTreeMap<String, Stage>,
        #[serde(default)]
        targets: Vec<String>,
    }

    #[derive(Debug, PartialEq, Deserialize)]
    #[serde(rename_all = "snake_case")]
    enum Stage {
        Journal,
        Filter(String),
        Http(Http),
    }

    #[derive(Debug, PartialEq, Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Http {
        url: String,
    }

    fn read(name: &str, text: &str) -> Result<Config, ConfigError> {
        Document::parse(name, text.as_bytes())?.get()
    }

    fn errors(name: &str, text: &str) -> String {
        read(name, text).expect_err(text).to_string()
    }

    const TOML: &str = "name = 'orders'\nsize = 8\npause = '10 ms'\ntargets = ['a']\n\n[stages]\nsave = \
    'journal'\n\
                        check.filter = '.a > 0'\n[stages.notify.http]\nurl = 'x'\n";
    const YAML: &str = "# comment\nname: orders\nsize: 8\npause: 10 ms\ntargets:\n- a\nstages:\n  save: \
    journal\n  \
                        check: {filter: .a > 0}\n  notify:\n    http:\n      url: x\n";
    const JSON: &str = "{\n\t\"name\": \"orders\", \"size\": 8, \"pause\": \"10 ms\", // \
    comment\n\t\"targets\": \
                        [\"a\"],\n\t\"stages\": {\"save\": \"journal\", \"check\": {\"filter\": \".a > \
                        0\"},\n\t\t\
                        \"notify\": {\"http\": {\"url\": \"x\"}}},\n}";

    #[test]
    fn all_formats_give_the_same_value_however_they_are_saved() {
        let expected = read("a.toml", TOML).expect("valid");
        assert_eq!(expected.stages.len(), 3);
        for (name, text) in [("a.toml", TOML), ("a.yml", YAML), ("a.json", JSON)] {
            let utf16 = text.encode_utf16().flat_map(u16::to_le_bytes);
            let utf16: Vec<u8> = [0xFF, 0xFE].into_iter().chain(utf16).collect();
            for bytes in
                [text.into(), text.replace('\n', "\r\n").into(), format!("\u{FEFF}{text}").into(), utf16]
            {
                let named: Config = Document::parse(name, &bytes).expect("valid").get().expect("valid");
                let unnamed: Config = Document::parse("", &bytes).expect("valid").get().expect("valid");
                assert_eq!((&named, &unnamed), (&expected, &expected), "{name}");
            }
        }
    }

    #[test]
    fn every_mistake_is_reported_with_its_place_and_remedy() {
        let text = "nmae: orders\nsize: -1\npause: 10 MiB\nmemory: 64 ms\nstages:\n  save: {fliter: .a}\n  \
        b:\n    \
                    http:\n      ulr: x\n";
        let expected = "\
a.yaml:1:1: there is no key `nmae`
help: write `name`
a.yaml:2:7: expected a whole number from 0 to 4294967295, found -1
a.yaml:3:8: `MiB` is not a unit of time
help: the units are ns, µs, ms, s, min, h and days, as in \"10 ms\"
a.yaml:4:9: `ms` is not a unit of size
help: the units are B, KiB, MiB, GiB and TiB, or kB, MB, GB and TB for powers of 1,000, as in \"64 MiB\"
a.yaml:6:10: `fliter` is not a valid choice
help: write `filter`
a.yaml:9:7: there is no key `ulr`
help: write `url`";
        assert_eq!(errors("a.yaml", text), expected);
    }

    /// The text with which a mutation replaces some characters.
    const INSERTED: &str = ".{0,3}|[\\[\\]{}:,'\"\n\t =-]{1,3}";

    proptest! {
        #[test]
        fn damaged_texts_give_errors_with_places(
            name in prop::sample::select(vec!["a.toml", "a.yaml", "a.json", ""]),
            text in prop::sample::select(vec![TOML, YAML, JSON]),
            changes in prop::collection::vec((any::<prop::sample::Index>(), 0_usize..9, INSERTED), 1..4),
            pointer in "(/(stages|check|filter|0|~1|x)){0,4}",
            offset in 0_u32..90,
        ) {
            let mut text: Vec<char> = text.chars().collect();
            for (at, length, new) in changes {
                let at = at.index(text.len());
                text.splice(at..(at + length).min(text.len()), new.chars());
            }
            let text: String = text.into_iter().collect();
            let lines = text.matches(['\r', '\n']).count() as u32 + 1;
            let problems = match Document::parse(name, text.as_bytes()) {
                Ok(document) => {
                    let problem = build!(Problem { offset: Some(offset), ..Problem::new("wrong").at(pointer) });
                    let mut problems = vec![document.locate(problem)];
                    let error = document.get::<Config>().err();
                    problems.extend(error.into_iter().flat_map(|error| error.problems));
                    problems
                }
                Err(error) => error.problems,
            };
            prop_assert!(!problems.is_empty());
            for problem in problems {
                let is_placed = problem.line.is_none_or(|line| (1..=lines).contains(&line));
                prop_assert!(is_placed && !problem.text.is_empty(), "{:?}", problem);
            }
        }
    }

    #[test]
    fn a_missing_key_and_a_wrong_type_are_explained() {
        assert_eq!(errors("a.toml", "size = 8\n"), "a.toml:1:1: the key `name` is missing");
        let expected = "a.json:1:11: expected a string, found 7\nhelp: write \"7\"";
        assert_eq!(errors("a.json", "{ \"name\": 7 }"), expected);
        assert_eq!(read("a.yaml", "name: 007").expect("a text without quotes").name, "007");
        let expected =
            "a.toml:2:8: expected a whole number from 0 to 4294967295, found \"8\"\nhelp: remove the quotes";
        assert_eq!(errors("a.toml", "name = 'a'\nsize = '8'"), expected);
        let expected = "a.toml:2:11: expected a list, found \"a\"\nhelp: put it in brackets: [\"a\"]";
        assert_eq!(errors("a.toml", "name = 'a'\ntargets = 'a'"), expected);
    }

    #[test]
    fn a_syntax_error_has_its_place_and_a_remedy_for_look_alikes() {
        let found = errors("a.toml", "name = 'a'\nsize = \u{201C}8\u{201D}");
        assert!(found.starts_with("a.toml:2:8: ") && found.ends_with("straight ones: \" or '"), "{found}");
        let found = errors("a.yaml", "name: a\nstages:\n\tsave: journal\n");
        assert!(found.starts_with("a.yaml:3:") && found.contains("indent with spaces"), "{found}");
        let found = errors("a.json", "{\"name\": \"a\",\n \"name\": \"b\"}");
        assert_eq!(found, "a.json:2:2: the key `name` is here twice\nhelp: remove one of them");
        let found = errors("a.json", "name = 'a'\nsize = 8");
        assert!(found.contains("rename the file to end in `.toml`"), "{found}");
    }

    #[test]
    fn later_problems_get_their_line_from_a_pointer() {
        let at = |name: &str, text: &str, pointer: &str, offset| {
            let document = Document::parse(name, text.as_bytes()).expect("valid");
            let problem = document.locate(build!(Problem { offset, ..Problem::new("wrong").at(pointer) }));
            (problem.line.expect("a line"), problem.column.expect("a column"))
        };
        assert_eq!(at("a.toml", TOML, "/stages/notify/http/url", None), (10, 7));
        assert_eq!(at("a.toml", TOML, "/stages/check/filter", Some(3)), (8, 20));
        assert_eq!(at("a.yaml", YAML, "/stages/check/filter", Some(3)), (9, 22));
        assert_eq!(at("a.json", JSON, "/stages/check/filter", Some(3)), (4, 56));
        assert_eq!(at("a.yaml", YAML, "/stages/notify", None), (10, 3));
        assert_eq!(at("a.yaml", YAML, "/stages/notify/nothing", None), (10, 3));
        let block = "name: a\nflow: |\n  < a\n  -> b >\n";
        assert_eq!(at("a.yaml", block, "/flow", Some(7)), (4, 6));
    }

    #[test]
    #[ignore = "a stress run"]
    fn endless_nesting_is_refused() {
        let steps: String = (0..5_000).map(|depth| format!("{}a:\n", " ".repeat(depth))).collect();
        for text in ["[".repeat(100_000), "{\"a\":".repeat(100_000), "- ".repeat(100_000), steps] {
            for name in ["a.toml", "a.yaml", "a.json"] {
                assert!(Document::parse(name, text.as_bytes()).is_err(), "{name}: {}", &text[..9]);
            }
        }
        // Some parsers accept these nesting depths, and deserializing the result must not overflow the stack.
        for depth in [20, 30, 60, 500] {
            let text = format!("{{\"name\": {}{}}}", "[".repeat(depth), "]".repeat(depth));
            for name in ["a.yaml", "a.json"] {
                let document = Document::parse(name, text.as_bytes());
                assert!(document.and_then(|document| document.get::<Config>()).is_err());
            }
        }
        let dotted = format!("{}a = 1", "a.".repeat(100_000));
        assert!(Document::parse("a.toml", dotted.as_bytes()).is_err());
    }

    #[test]
    fn an_absent_key_is_explained() {
        let document = Document::parse("", b"name = 'a'\nTimeSlice = 5").expect("valid");
        let error = document.absent(&[("time_slice", "stages have threads of their own")]).get::<Config>();
        let expected = "2:1: there is no key `TimeSlice`\nhelp: stages have threads of their own";
        assert_eq!(error.expect_err("an unknown key").to_string(), expected);
    }
}
