//! Runs the examples in a pipeline's definition. Stages that would send or write events just pass them on
//! instead.

use std::fmt::Display;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use disruptor_api::{Definition, Example, Problem, build};
use disruptor_engine::{Message, Outcome, Receipt, Start};
use serde_json::Value;

use super::{Pipeline, StageKinds};

/// How often to check whether the stages are done.
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// How long an example may take. A timeout is needed because a filter may loop forever.
const TIMEOUT: Duration = Duration::from_secs(30);

/// The result of running an example.
#[derive(Clone, Debug, PartialEq)]
pub struct ExampleResult {
    /// The example's name, or its number.
    pub name: String,
    /// Its path in the definition, as a JSON pointer.
    pub place: String,
    /// How the result differs from the example. Empty if the example passes.
    pub differences: Vec<Difference>,
}

/// A difference between an example and the actual result.
#[derive(Clone, Debug, PartialEq)]
pub struct Difference {
    /// The stage.
    pub stage: String,
    /// Whether this is about events that the stage rejects.
    pub is_about_refusals: bool,
    /// What the example expects: event data, or substrings of rejection reasons.
    pub expected: Vec<String>,
    /// What the stage actually produced.
    pub found: Vec<String>,
}

/// Runs all examples of a definition. Their pipelines are created in `directory`, which must be empty.
pub(crate) fn run_examples(
    definition: &Definition,
    kinds: &StageKinds,
    directory: &Path,
) -> Result<Vec<ExampleResult>, Vec<Problem>> {
    let kinds = kinds.dry_run();
    Pipeline::validate(definition, &kinds)?;
    let mut results = Vec::new();
    for (index, example) in definition.examples.iter().enumerate() {
        // Each example gets a new pipeline, which keeps all its events.
        let definition = build!(Definition { examples: Vec::new(), retention: None, ..definition.clone() });
        let pipeline = Pipeline::new(&directory.join(index.to_string()), definition, &kinds)?;
        let place = format!("/examples/{index}");
        // `run` starts a tokio runtime, which must not happen inside another one.
        let differences = disruptor_cluster::outside_runtime(|| run(&pipeline, example))
            .map_err(|problem| vec![problem.at(place.as_str())])?;
        let name = example.name.clone().unwrap_or_else(|| format!("example {}", index + 1));
        results.push(ExampleResult { name, place, differences });
    }
    Ok(results)
}

/// Publishes the example's events, waits for the stages, and returns how the results differ from the example.
fn run(pipeline: &Pipeline, example: &Example) -> Result<Vec<Difference>, Problem> {
    let mut publisher = pipeline.stream().publisher();
    let mut receipts = Vec::new();
    for event in &example.given {
        let data = event.to_string();
        receipts.push(publisher.publish(Message::new(&data).json()).map_err(failed)?);
    }
    // Events are committed in order, so it is enough to wait for the last.
    if let Some(last) = receipts.last() {
        last.wait().map_err(failed)?;
    }

    let begun = Instant::now();
    while let Some(stage) = pipeline.report().stages.iter().find(|stage| stage.lag > 0) {
        if begun.elapsed() > TIMEOUT {
            let text = format!("`{}` hasn't handled the events in {} s", stage.name, TIMEOUT.as_secs());
            return Err(Problem::new(text).help("check for a filter that never terminates"));
        }
        thread::sleep(POLL_INTERVAL);
    }

    let mut differences = compare_passes(pipeline, example)?;
    differences.extend(compare_refusals(pipeline, example, &receipts)?);
    Ok(differences)
}

fn failed(error: impl Display) -> Problem {
    Problem::new(format!("the example can't run: {error}"))
}

/// Finds the stages that pass on other events than the example expects.
fn compare_passes(pipeline: &Pipeline, example: &Example) -> Result<Vec<Difference>, Problem> {
    let mut differences = Vec::new();
    for (stage, expected) in &example.passes {
        let mut reader = pipeline.reader(Some(stage), Start::First).map_err(failed)?;
        let mut found = Vec::new();
        while let Some(event) = reader.try_next().map_err(failed)? {
            // A payload that isn't JSON is compared as a JSON string.
            let text = String::from_utf8_lossy(event.payload()).into_owned();
            found.push(serde_json::from_slice(event.payload()).unwrap_or(Value::String(text)));
        }
        let is_as_expected = found.len() == expected.len()
            && found.iter().zip(expected).all(|(event, expected_event)| is_same(event, expected_event));
        if !is_as_expected {
            let texts = |values: &[Value]| values.iter().map(Value::to_string).collect();
            let expected = texts(expected);
            let found = texts(&found);
            differences.push(Difference { stage: stage.clone(), is_about_refusals: false, expected, found });
        }
    }
    Ok(differences)
}

/// Finds the stages whose reasons for rejecting events differ from the example's `rejects`. The reasons are
/// compared in order, and each must contain the expected text. A dead letter counts as a rejection.
fn compare_refusals(
    pipeline: &Pipeline,
    example: &Example,
    receipts: &[Receipt],
) -> Result<Vec<Difference>, Problem> {
    let mut differences = Vec::new();
    // The runtime is needed only because `Pipeline::outcome` is async.
    let runtime = tokio::runtime::Builder::new_current_thread().build().map_err(failed)?;
    for (stage, expected) in &example.refuses {
        let mut found = Vec::new();
        for receipt in receipts {
            match runtime.block_on(pipeline.outcome(receipt, stage)).map_err(failed)? {
                Outcome::Rejected(reason) | Outcome::Dead(reason) => found.push(reason),
                _ => {}
            }
        }
        let is_as_expected = found.len() == expected.len()
            && found.iter().zip(expected).all(|(reason, expected_text)| reason.contains(expected_text));
        if !is_as_expected {
            let expected = expected.clone();
            differences.push(Difference { stage: stage.clone(), is_about_refusals: true, expected, found });
        }
    }
    Ok(differences)
}

/// Whether two values are equal in jq's sense, where 1 equals 1.0.
fn is_same(one: &Value, other: &Value) -> bool {
    match (one, other) {
        (Value::Number(one), Value::Number(other)) => one == other || one.as_f64() == other.as_f64(),
        (Value::Array(one), Value::Array(other)) => {
            one.len() == other.len() && one.iter().zip(other).all(|(one, other)| is_same(one, other))
        }
        (Value::Object(one), Value::Object(other)) => {
            let has_same = |(key, value)| other.get(key).is_some_and(|other| is_same(value, other));
            one.len() == other.len() && one.iter().all(has_same)
        }
        _ => one == other,
    }
}
