//! Reads the lines of an export.

use std::io::{self, BufRead, Read};
use std::path::Path;

use disruptor_runtime::Sequence;
use serde_json::Value;

use super::io_error;
use crate::journal::Journal;
use crate::options::Options;

/// The number of events that are written together.
const BATCH_EVENTS: u64 = 1_024;

/// Adds the events of an export. Returns how many were added, and how many the journal already had.
pub(super) fn import(directory: &Path, file: impl Read) -> io::Result<(u64, u64)> {
    let mut lines = disruptor_decode::Utf8Reader::new(file);
    let mut journal: Option<Journal> = None;
    // Hold back each event until the next line is read, to know whether it is the last event.
    let mut last: Option<Vec<u8>> = None;
    let (mut added, mut known, mut line, mut bytes) = (0, 0, String::new(), Vec::new());
    for number in 1_u64.. {
        line.clear();
        let wrong = |what: &str| {
            io::Error::other(format!(
                "line {number}: {what}; expected a line in the format of `journal export`"
            ))
        };
        if lines.read_line(&mut line).map_err(|error| wrong(&error.to_string()))? == 0 {
            break;
        }
        let text = line.trim();
        if text.is_empty() {
            continue;
        }
        let sequence = read(text, &mut bytes).map_err(|what| wrong(&what))?;
        let into = match &mut journal {
            Some(journal) => journal,
            None => {
                journal.insert(Options::new().first_sequence(sequence).open(directory).map_err(io_error)?)
            }
        };
        let next = into.next_sequence() + Sequence::from(last.is_some());
        if sequence < next {
            known += 1;
            continue;
        }
        if sequence > next {
            return Err(wrong(&format!("events {next} to {} are missing before this one", sequence - 1)));
        }
        added += 1;
        if let Some(last) = last.replace(std::mem::take(&mut bytes)) {
            into.append(&last[..], added % BATCH_EVENTS == 0).map_err(io_error)?;
        }
    }
    if let Some(mut journal) = journal {
        if let Some(last) = last {
            // Mark the last event as the end of its batch, because closing the journal discards an unfinished
            // batch.
            journal.append(&last[..], true).map_err(io_error)?;
        }
        journal.close().map_err(io_error)?;
    }
    Ok((added, known))
}

/// Reads the sequence and the bytes of an event.
fn read(line: &str, bytes: &mut Vec<u8>) -> Result<Sequence, String> {
    let event: Value = serde_json::from_str(line).map_err(|error| format!("this isn't JSON: {error}"))?;
    let sequence = event["sequence"].as_i64().filter(|sequence| *sequence >= 0);
    let sequence = sequence.ok_or("the number `sequence` is missing")?;
    let hex = event["hex"].as_str().ok_or("the text `hex` is missing")?.as_bytes();
    let digit = |byte: u8| char::from(byte).to_digit(16).map(|digit| digit as u8);
    bytes.clear();
    for pair in hex.chunks(2) {
        let byte = match pair {
            [high, low] => digit(*high).zip(digit(*low)).map(|(high, low)| high << 4 | low),
            _ => None,
        };
        bytes.push(byte.ok_or("`hex` must have two hexadecimal digits for each byte")?);
    }
    Ok(sequence)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replay::Reader;
    use crate::tools::{self, Format};

    fn journal(directory: &Path, events: u64) {
        let mut journal = Options::new().first_sequence(7).open(directory).expect("a journal");
        for event in 0..events {
            journal.append(&event.to_le_bytes()[..], true).expect("appended");
        }
        journal.close().expect("closed");
    }

    fn export(directory: &Path) -> Vec<u8> {
        let mut lines = Vec::new();
        tools::dump(directory, None, None, Format::JsonLines, &mut lines).expect("dumped");
        lines
    }

    #[test]
    fn an_export_is_imported_with_the_same_sequences_and_only_once() {
        let scratch = tempfile::tempdir().expect("a directory");
        let (from, to) = (scratch.path().join("from"), scratch.path().join("to"));
        journal(&from, 3_000);
        let lines = export(&from);
        let half = lines.len() / 2;
        let first_half =
            &lines[..half - lines[..half].iter().rev().position(|it| *it == b'\n').expect("a line")];
        let (begun, _) = import(&to, first_half).expect("the first half");
        assert_eq!(import(&to, &lines[..]).expect("everything"), (3_000 - begun, begun));
        assert_eq!(export(&to), lines);
        assert_eq!(Reader::open(&to).expect("a journal").first_sequence(), 7);
    }

    #[test]
    fn files_in_other_encodings_are_imported_alike() {
        let scratch = tempfile::tempdir().expect("a directory");
        let text = "{\"sequence\":3,\"hex\":\"00\"}\r\n{\"sequence\":4,\"hex\":\"01\"}\r\n";
        let marked = format!("\u{feff}{text}");
        let forms =
            [text.into(), marked.encode_utf16().flat_map(u16::to_le_bytes).collect(), marked.into_bytes()];
        for (number, bytes) in forms.iter().enumerate() {
            let added = import(&scratch.path().join(number.to_string()), &bytes[..]).expect("imported");
            assert_eq!(added, (2, 0), "form {number}");
        }
    }

    #[test]
    fn a_wrong_line_or_a_gap_is_reported_with_its_number() {
        let scratch = tempfile::tempdir().expect("a directory");
        let error = |name: &str, lines: &str| {
            import(&scratch.path().join(name), lines.as_bytes()).expect_err("a mistake").to_string()
        };
        let line = |sequence: u32| format!("{{\"sequence\":{sequence},\"hex\":\"00\"}}\r\n");
        assert!(error("gap", &(line(3) + &line(5))).contains("line 2: events 4 to 4 are missing"));
        assert!(error("text", "hello\n").contains("line 1: this isn't JSON"));
        assert!(error("hex", "{\"sequence\":1,\"hex\":\"0\"}").contains("two hexadecimal digits"));
    }
}
