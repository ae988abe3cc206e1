//! The committed baseline: the file, and the comparison of new results with it.

use std::fmt::Write as _;

use super::counts::Figure;

/// The allowed increase of a result over the baseline, in percent.
pub const TOLERANCE: f64 = 3.0;

/// An allowance for floating-point rounding, on top of the tolerance.
const ROUNDING: f64 = 1e-6;

/// The command that writes a new baseline.
pub const ACCEPT: &str = "ci/instructions --accept";

/// Instruction counts, and the compiler that generated the measured code.
#[derive(Debug, PartialEq)]
pub struct Baseline {
    /// The compiler, as [`compiler`] returns it.
    pub compiler: String,
    /// The name and the result of each measure.
    pub figures: Vec<(String, f64)>,
}

/// Returns the release and the host from the output of `rustc -vV`.
pub fn compiler(verbose_version: &str) -> String {
    let host = verbose_version.lines().find_map(|line| line.strip_prefix("host: "));
    let release = verbose_version.lines().next();
    [release, host].into_iter().flatten().collect::<Vec<_>>().join(", ")
}

impl Baseline {
    /// Reads the file.
    ///
    /// # Errors
    /// Returns a message with the invalid line and a hint.
    pub fn parse(text: &str) -> Result<Self, String> {
        let mut lines =
            text.lines().enumerate().filter(|(_, line)| !line.is_empty() && !line.starts_with('#'));
        let Some((_, compiler)) = lines.next().filter(|(_, line)| line.starts_with("rustc ")) else {
            return Err(format!("its first line does not say `rustc …`: run `{ACCEPT}`"));
        };
        let figures = lines.map(|(number, line)| {
            let mut words = line.split_whitespace();
            let (name, figure) = (words.next(), words.next().and_then(|word| word.parse::<f64>().ok()));
            match name.zip(figure) {
                Some((name, figure)) if figure > 0.0 && figure.is_finite() => Ok((name.to_owned(), figure)),
                _ => Err(format!(
                    "line {}: `{line}` is not a name with a figure above 0: run `{ACCEPT}`",
                    number + 1
                )),
            }
        });
        Ok(Self { compiler: compiler.to_owned(), figures: figures.collect::<Result<_, _>>()? })
    }

    /// Returns the result of a measure.
    pub fn figure(&self, name: &str) -> Option<f64> {
        self.figures.iter().find(|(measure, _)| measure == name).map(|(_, figure)| *figure)
    }

    /// Returns a message for each result that has grown by more than [`TOLERANCE`], and for each measurement
    /// that is missing from either the baseline or the new results.
    pub fn faults(&self, figures: &[Figure]) -> Vec<String> {
        let mut faults = Vec::new();
        for (measure, is) in figures {
            match self.figure(measure.name) {
                Some(was) if grown(was, *is) > TOLERANCE + ROUNDING => faults.push(format!(
                    "{} has grown by {:.1} %: {was:.2} instructions {}, now {is:.2}",
                    measure.name,
                    grown(was, *is),
                    measure.each
                )),
                Some(_) => {}
                None => faults.push(format!(
                    "{} is not in the baseline: {is:.2} instructions {}",
                    measure.name, measure.each
                )),
            }
        }
        for (name, _) in &self.figures {
            if !figures.iter().any(|(measure, _)| measure.name == name) {
                faults.push(format!("{name} is in the baseline and is not counted any more"));
            }
        }
        faults
    }
}

/// Returns the growth in percent.
pub fn grown(was: f64, is: f64) -> f64 {
    (is - was) / was * 100.0
}

/// Returns the text of a baseline with these results.
pub fn written(compiler: &str, figures: &[Figure]) -> String {
    let mut text = format!(
        "# Instructions of the hot path, counted by valgrind. `{ACCEPT}` writes this file.\n\
         {compiler}\n\n"
    );
    for (measure, figure) in figures {
        writeln!(text, "{:<28}{figure:>8.2}  {:<10}{}", measure.name, measure.each, measure.what)
            .expect("a string has room");
    }
    text
}
