//! `disruptor test`

use std::io::{self, Write};
use std::path::PathBuf;

use anstyle::{AnsiColor, Style};
use clap::Args;
use disruptor_server::pipeline::{Difference, ExampleResult};
use serde_json::json;

use crate::arguments::Shared;
use crate::failure::{CommandError, Result};
use crate::output::{count, plain, write_data};

/// Run the examples in a pipeline's definition as tests
#[derive(Debug, Args)]
#[command(after_help = "Example:
  disruptor test orders.yaml

A pipeline's definition can have examples:
  examples:
  - name: orders without a quantity are rejected
    given: [{quantity: 5, card: 1}, {card: 2}]
    passes: {check: [{quantity: 5, card: 1}], hide: [{quantity: 5}]}
    rejects: {check: [\"\"]}                  a substring of each reason

Nothing leaves the machine: stages that write or send events, or run programs, let all of them pass.
Exit codes: 0 all examples pass, 1 an example fails, 2 the file has an error")]
pub(crate) struct Test {
    /// A pipeline definition, or a server configuration
    file: PathBuf,
}

impl Test {
    pub(crate) fn run(self, shared: &Shared) -> Result {
        let scratch = tempfile::tempdir()
            .map_err(|error| CommandError::failed(format!("cannot create a temporary directory: {error}")))?;
        let pipelines = disruptor_server::try_file(&self.file, scratch.path())?;
        let results =
            || pipelines.iter().flat_map(|(name, results)| results.iter().map(move |it| (name, it)));
        let wrong = results().filter(|(_, result)| !result.differences.is_empty()).count() as u64;
        let mut out = anstream::stdout().lock();
        if shared.output.is_data() {
            let results: Vec<_> = results().map(|(pipeline, result)| to_json(pipeline, result)).collect();
            write_data(&mut out, shared.output, &results)?;
        } else {
            for (pipeline, result) in results() {
                print(&mut out, pipeline, result)?;
            }
        }
        match (results().count() as u64, wrong) {
            (0, _) => Err(CommandError::usage(format!("{} has no examples", self.file.display()))
                .help("add `examples` to a pipeline: `disruptor test --help` shows one")),
            (all, 0) => {
                anstream::eprintln!("{} as expected", count(all, "example"));
                Ok(())
            }
            (all, wrong) => Err(CommandError::failed(format!("{wrong} of {} failed", count(all, "example")))),
        }
    }
}

fn to_json(pipeline: &str, result: &ExampleResult) -> serde_json::Value {
    let difference = |it: &Difference| {
        let kind = if it.is_about_refusals { "rejects" } else { "passes" };
        json!({"stage": it.stage, "kind": kind, "expected": it.expected, "found": it.found})
    };
    let differences: Vec<_> = result.differences.iter().map(difference).collect();
    json!({
        "pipeline": pipeline,
        "example": result.name,
        "passed": differences.is_empty(),
        "differences": differences,
    })
}

/// Prints a result, with a line for each missing or unexpected event.
fn print(out: &mut impl Write, pipeline: &str, result: &ExampleResult) -> io::Result<()> {
    let (red, green, bold) =
        (AnsiColor::Red.on_default(), AnsiColor::Green.on_default(), Style::new().bold());
    let name = plain(&result.name);
    if result.differences.is_empty() {
        return writeln!(out, "{green}ok{green:#}      {pipeline}: {name}");
    }
    writeln!(out, "{red}differs{red:#} {pipeline}: {name}")?;
    for difference in &result.differences {
        let what = if difference.is_about_refusals { "rejects" } else { "passes" };
        writeln!(out, "  {bold}{}{bold:#} {what}:", difference.stage)?;
        for line in compare(&difference.expected, &difference.found) {
            match line {
                Line::Same(text) => writeln!(out, "      {}", plain(text))?,
                Line::Missing(text) => writeln!(out, "    {red}- {}{red:#}", plain(text))?,
                Line::Surplus(text) => writeln!(out, "    {green}+ {}{green:#}", plain(text))?,
            }
        }
    }
    writeln!(out, "    (- expected, + found)")
}

/// A line of a diff.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Line<'a> {
    Same(&'a str),
    Missing(&'a str),
    Surplus(&'a str),
}

/// Diffs two lists, by their longest common subsequence.
fn compare<'a>(expected: &'a [String], found: &'a [String]) -> Vec<Line<'a>> {
    // For each pair of positions, the length of the longest common subsequence of the remaining lines.
    let mut equal = vec![vec![0_usize; found.len() + 1]; expected.len() + 1];
    for (i, one) in expected.iter().enumerate().rev() {
        for (j, other) in found.iter().enumerate().rev() {
            equal[i][j] =
                if one == other { equal[i + 1][j + 1] + 1 } else { equal[i + 1][j].max(equal[i][j + 1]) };
        }
    }
    let (mut lines, mut i, mut j) = (Vec::new(), 0, 0);
    while i < expected.len() || j < found.len() {
        if i < expected.len() && j < found.len() && expected[i] == found[j] {
            lines.push(Line::Same(&expected[i]));
            (i, j) = (i + 1, j + 1);
        } else if j == found.len() || i < expected.len() && equal[i + 1][j] >= equal[i][j + 1] {
            lines.push(Line::Missing(&expected[i]));
            i += 1;
        } else {
            lines.push(Line::Surplus(&found[j]));
            j += 1;
        }
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn comparison_shows_what_is_missing_and_what_is_too_much() {
        let texts = |text: &str| text.split(' ').map(str::to_owned).collect::<Vec<_>>();
        let (expected, found) = (texts("a b c"), texts("a c d"));
        let lines = [Line::Same("a"), Line::Missing("b"), Line::Same("c"), Line::Surplus("d")];
        assert_eq!(compare(&expected, &found), lines);
        assert_eq!(compare(&[], &texts("a")), [Line::Surplus("a")]);
        assert_eq!(compare(&texts("a"), &[]), [Line::Missing("a")]);
    }
}
