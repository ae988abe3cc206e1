//! Turns the counts of the benches into results.

use super::measures::{Counted, MEASURES, Measure};

/// The counts of one bench.
#[derive(Debug)]
pub struct Counts {
    /// The name of the bench.
    pub name: String,
    /// The instructions of all threads together.
    pub total: u64,
    /// The instructions of each thread, by its number.
    pub threads: Vec<(usize, u64)>,
}

/// A measure with its result, which is rounded to hundredths, as in the baseline.
pub type Figure = (&'static Measure, f64);

/// Returns the result of every measure: the mean of `events` events or polls.
///
/// # Errors
/// Returns an error message that says which count is missing.
pub fn figures(counts: &[Counts], events: u64) -> Result<Vec<Figure>, String> {
    MEASURES.iter().map(|measure| Ok((measure, rounded(figure(measure.name, counts, events)?)))).collect()
}

fn figure(name: &str, counts: &[Counts], events: u64) -> Result<f64, String> {
    let measure = MEASURES.iter().find(|measure| measure.name == name);
    let Some(Measure { counted, .. }) = measure else {
        return Err(format!("`{name}` is not a measure: add it to src/measures.rs"));
    };
    if let Counted::Batches([(small, fewer), (large, more)]) = counted {
        // Both measurements have the same cost per event, and differ only in batches per event: `1 / fewer`
        // and `1 / more`. Their difference therefore gives the cost of one batch.
        let beside = figure(small, counts, events)? - figure(large, counts, events)?;
        let batch = beside / (1.0 / f64::from(*fewer) - 1.0 / f64::from(*more));
        return if batch > 0.0 {
            Ok(batch)
        } else {
            Err(format!("`{name}` is not above 0: `{small}` and `{large}` must run the same code"))
        };
    }
    let Some(bench) = counts.iter().find(|bench| bench.name == name) else {
        return Err(format!("`{name}` was not counted: hot_path has no bench of this name"));
    };
    let instructions = match counted {
        Counted::Threads(small, large) => bench.thread(*large)?.checked_sub(bench.thread(*small)?),
        _ => Some(bench.total),
    };
    match instructions {
        None | Some(0) => {
            Err(format!("no instructions were counted for `{name}`: was its thread or its function renamed?"))
        }
        Some(instructions) => Ok(instructions as f64 / events as f64),
    }
}

impl Counts {
    fn thread(&self, number: usize) -> Result<u64, String> {
        let thread = self.threads.iter().find(|(thread, _)| *thread == number);
        thread.map(|(_, instructions)| *instructions).ok_or_else(|| {
            format!(
                "`{}` has no thread {number}: correct the number of its stages in src/measures.rs",
                self.name
            )
        })
    }
}

fn rounded(figure: f64) -> f64 {
    (figure * 100.0).round() / 100.0
}
