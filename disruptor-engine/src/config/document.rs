//! A configuration that is parsed, but not yet deserialized.

use std::borrow::Cow;
use std::fs::File;
use std::io::Read;
use std::path::Path;

use disruptor_api::{Code, build};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::places::Place;
use super::untyped::Untyped;
use super::{ConfigError, Format, Problem, problem};

/// The maximum size of a configuration file.
const MAX_FILE_BYTES: u64 = 16 << 20;

/// Reading stops after this many errors.
const MAX_PROBLEMS: usize = 100;

/// A parsed document, from which you can read any `T: Deserialize`. It records the location of every value.
#[derive(Clone, Debug)]
pub struct Document {
    name: String,
    text: String,
    value: Value,
    places: Place,
    unsupported_keys: &'static [(&'static str, &'static str)],
}

impl Document {
    /// Reads and parses a file.
    ///
    /// # Errors
    /// Fails like [`parse`](Self::parse), and also if the file can't be read or is larger than 16 MiB.
    pub fn open(path: impl AsRef<Path>) -> Result<Self, ConfigError> {
        let name = path.as_ref().display().to_string();
        let mut bytes = Vec::new();
        match File::open(path).and_then(|file| file.take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes)) {
            Ok(length) if length as u64 <= MAX_FILE_BYTES => Self::parse(&name, &bytes),
            Ok(_) => Err(in_file(&name, Problem::new("the file exceeds 16 MiB")).into()),
            Err(error) => Err(in_file(&name, Problem::new(format!("cannot read the file: {error}"))).into()),
        }
    }

    /// Parses a document in the [format of its name](Format::of_name).
    ///
    /// # Errors
    /// Returns a [`ConfigError`] with the first syntax error.
    pub fn parse(name: &str, bytes: &[u8]) -> Result<Self, ConfigError> {
        Self::parse_as(Format::of_name(name), name, bytes)
    }

    /// Parses a document in this format. `name` appears in errors, and may be empty.
    ///
    /// # Errors
    /// Fails like [`parse`](Self::parse).
    pub fn parse_as(format: Format, name: &str, bytes: &[u8]) -> Result<Self, ConfigError> {
        let failed = |problem: Problem| in_file(name, problem.code(Code::Syntax));
        let text = disruptor_decode::to_string(bytes)
            .map_err(|error| failed(build!(Problem { help: error.help, ..Problem::new(error.text) })))?;
        let text = text.replace("\r\n", "\n").replace('\r', "\n");
        let parsed = format.parse(&text).and_then(|(value, places)| match value {
            Value::String(_) => Err((0, "this is one string, and no table of keys".to_owned())),
            _ => Ok((value, places)),
        });
        let (value, places) = parsed.map_err(|error| {
            let mut problem = problem::of_syntax(&text, error);
            if format == Format::Yaml && !name.ends_with("ml") {
                let help = "for TOML, name the file `*.toml`, or send it as `application/toml`";
                problem.help.get_or_insert(help.to_owned());
            }
            failed(problem)
        })?;
        // A file that has only comments is an empty table.
        let value = if value.is_null() { json!({}) } else { value };
        Ok(Self { name: name.to_owned(), text, value, places, unsupported_keys: &[] })
    }

    /// Lists unsupported keys that users may know from other software, each with the reason why it is
    /// unsupported. An error about such a key shows the reason as its hint.
    #[must_use]
    pub fn absent(self, keys: &'static [(&'static str, &'static str)]) -> Self {
        Self { unsupported_keys: keys, ..self }
    }

    /// Returns the whole document.
    #[must_use]
    pub fn value(&self) -> &Value {
        &self.value
    }

    /// Removes the key at a JSON pointer, and returns its value. [`locate`](Self::locate) still finds it.
    pub fn take(&mut self, pointer: &str) -> Option<Value> {
        take(&mut self.value, pointer)
    }

    /// Adds a key and any missing tables above it, unless it exists. Errors about it show the place of the
    /// key `from`.
    pub fn put(&mut self, pointer: &str, value: Value, from: &str) {
        let Some((parent, key)) = pointer.rsplit_once('/') else { return };
        self.put(parent, json!({}), from);
        if let Some(Value::Object(table)) = self.value.pointer_mut(parent)
            && !table.contains_key(key)
        {
            table.insert(key.to_owned(), value);
            self.places.copy(from, pointer);
        }
    }

    /// Reads the whole document. Use `#[serde(deny_unknown_fields)]`, so that misspelt keys are errors.
    ///
    /// # Errors
    /// Returns a [`ConfigError`] with the errors up to the first one in a required value.
    pub fn get<T: DeserializeOwned>(&self) -> Result<T, ConfigError> {
        let (mut root, mut problems) = (Cow::Borrowed(&self.value), Vec::<Problem>::new());
        while problems.len() < MAX_PROBLEMS {
            let error = match serde_path_to_error::deserialize(Untyped(&root, Some(&self.places))) {
                Ok(read) if problems.is_empty() => return Ok(read),
                Ok(_) => break,
                Err(error) => error,
            };
            let pointer = String::from_iter(error.path().iter().map(|it| match it {
                serde_path_to_error::Segment::Seq { index } => format!("/{index}"),
                key => format!("/{}", key.to_string().replace('~', "~0").replace('/', "~1")),
            }));
            let message = error.inner().to_string();
            // Serde stops at an error, so remove each invalid key, and try again. Its table may then lack it.
            let is_below = |it: &Problem| it.pointer.iter().any(|it| it.starts_with(&format!("{pointer}/")));
            if !problems.iter().any(is_below) {
                problems.push(problem::of_value(error.path(), &message, self.unsupported_keys).at(&pointer));
            }
            if take(root.to_mut(), &pointer).is_none() {
                break;
            }
        }
        let mut error = self.locate_all(problems);
        error.problems.sort_by_key(|it| (it.line, it.column));
        Err(error)
    }

    /// Adds the file, line and column to a problem that has a JSON pointer. Use this for errors that
    /// validation finds after [`get`](Self::get).
    #[must_use]
    pub fn locate(&self, problem: Problem) -> Problem {
        let pointer = problem.pointer.as_deref().unwrap_or_default();
        let Place { key, range, .. } = self.places.closest(pointer);
        let value = self.value.pointer(pointer).and_then(Value::as_str).zip(problem.offset);
        let inside =
            value.and_then(|(value, at)| offset_in(self.text.get(range.clone())?, value, at as usize));
        let byte = if problem.code == Code::UnknownKey { *key } else { range.start + inside.unwrap_or(0) };
        in_file(&self.name, problem::at(&self.text, byte, problem))
    }

    /// Like [`locate`](Self::locate), for several problems.
    #[must_use]
    pub fn locate_all(&self, problems: Vec<Problem>) -> ConfigError {
        ConfigError { problems: problems.into_iter().map(|problem| self.locate(problem)).collect() }
    }
}

fn take(root: &mut Value, pointer: &str) -> Option<Value> {
    let (parent, key) = pointer.rsplit_once('/')?;
    root.pointer_mut(parent)?.as_object_mut()?.remove(key)
}

/// Translates a byte of a string, such as the place of an error in a filter, to the string's source. That
/// may add quotes, and fold or indent lines.
fn offset_in(source: &str, value: &str, byte: usize) -> Option<usize> {
    let start = source.find(value.split_whitespace().next()?)?;
    let skipped = value.get(..byte)?.matches(|it: char| !it.is_whitespace()).count();
    let mut rest = source[start..].match_indices(|it: char| !it.is_whitespace());
    Some(rest.nth(skipped).map_or(source.trim_end().len(), |(at, _)| start + at))
}

fn in_file(name: &str, problem: Problem) -> Problem {
    build!(Problem { file: (!name.is_empty()).then(|| name.into()), ..problem })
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
                assert_eq!(named, expected, "{name}");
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
a.yaml:2:7: `size`: invalid value: integer `-1`, expected u32
a.yaml:3:8: `pause`: `MiB` is not a unit of time
help: the units are ns, µs, ms, s, min, h and days, as in \"10 ms\"
a.yaml:4:9: `memory`: `ms` is not a unit of size
help: the units are B, KiB, MiB, GiB and TiB, or kB, MB, GB and TB for powers of 1,000, as in \"64 MiB\"
a.yaml:6:3: `stages.save`: `fliter` is not a valid choice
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
        let expected = "a.json:1:11: `name`: invalid type: integer `7`, expected a string";
        assert_eq!(errors("a.json", "{ \"name\": 7 }"), expected);
        let expected = "a.toml:2:8: `size`: invalid type: string \"nan\", expected u32";
        assert_eq!(errors("a.toml", "name = 'a'\nsize = nan"), expected);
    }

    #[test]
    fn a_value_without_quotes_keeps_its_text() {
        for name in ["007", "1.10", "no", "0x1F", "1e3"] {
            let config = read("a.yaml", &format!("name: {name}\nstages:\ntargets:\n")).expect(name);
            assert_eq!((&*config.name, config.stages.len(), config.targets.len()), (name, 0, 0));
        }
        assert_eq!(read("a.toml", "name = 2026-01-02").expect("a date").name, "2026-01-02");
        assert!(errors("a.yaml", "size: &a 10\nname: *a").starts_with("a.yaml:2:1: `name`: invalid type"));
    }

    #[test]
    fn a_text_without_a_format_is_yaml_or_json() {
        assert_eq!(read("", "{\n\t\"name\":\"\\ud83d\\ude00\"\n}").expect("JSON").name, "😀");
        assert_eq!(read("a.conf", YAML), read("application/toml", TOML));
        assert!(errors("a.conf", "name = 'a'\nsize = 8").contains("name the file `*.toml`"));
        assert!(errors("a.conf", "[server]\nsize = 8").contains("name the file `*.toml`"));
    }

    #[test]
    fn a_syntax_error_has_its_place_and_a_remedy_for_look_alikes() {
        let found = errors("a.toml", "name = 'a'\nsize = \u{201C}8\u{201D}");
        assert!(found.starts_with("a.toml:2:8: ") && found.contains("(U+201C) with a plain"), "{found}");
        let found = errors("a.yaml", "name: a\nstages:\n\tsave: journal\n");
        assert!(found.starts_with("a.yaml:3:") && found.contains("tab"), "{found}");
        let found = errors("a.json", "{\"name\": \"a\",\n \"name\": \"b\"}");
        assert_eq!(found, "a.json:2:2: the key `name` is here twice");
        let found = errors("a.yaml", "name: a\nname: b") + &errors("a.yaml", "name: a\n---\nname: b");
        assert!(
            found.starts_with("a.yaml:2:1: ") && !found.contains('_') && !found.contains("Options"),
            "{found}"
        );
        let latin = Document::parse("a.toml", b"a = 1\nb = 'gr\xF6\xDFe'").expect_err("Latin-1").to_string();
        assert!(latin.contains("line 2, byte 8: this isn't UTF-8"), "{latin}");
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
        let document = Document::parse("", b"name: a\nTimeSlice: 5").expect("valid");
        let error = document.absent(&[("time_slice", "stages have threads of their own")]).get::<Config>();
        let expected = "2:1: there is no key `TimeSlice`\nhelp: stages have threads of their own";
        assert_eq!(error.expect_err("an unknown key").to_string(), expected);
    }
}
