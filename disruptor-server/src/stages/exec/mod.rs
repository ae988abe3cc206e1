//! Pipes events to a program, which responds with one line per event.

mod idle;
mod process;

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::BytesMut;
use disruptor_api::{ExecStage, Secret};
use disruptor_engine::{Event, Outcome, Sequence};
use serde_json::value::RawValue;

use super::deliveries::Deliveries;
use super::handler::{Failure, Handler, Recipe, Taken};
use super::{Check, Context, Environment, Kind, MAX_BATCH_BYTES};
use crate::lines::{Frame, Writer};
use process::{Program, Trouble};

struct Exec {
    stage: ExecStage,
    command: Arc<[String]>,
    program: Option<Program>,
    /// Whether SIGTERM has ended the program since its last response.
    had_sigterm_since_response: bool,
    writer: Writer,
    lines: BytesMut,
    events: Vec<Sequence>,
    /// Publishes the responses.
    deliveries: Deliveries,
    /// The events that the program has rejected or failed on.
    refused: Vec<(Sequence, Outcome)>,
}

impl<'a> Kind<'a> for &'a ExecStage {
    fn name(&self) -> &'static str {
        "exec"
    }

    fn acts_outside(&self) -> bool {
        true
    }

    /// The pipes to the program.
    fn idle_files(&self) -> usize {
        3
    }

    fn check(&self, check: &mut Check<'_>) {
        if let Some(permissions) = check.permissions()
            && !permissions.programs.contains_key(&self.program)
        {
            let program = self.program.escape_debug();
            let known: Vec<_> = permissions.programs.keys().map(|name| format!("`{name}`")).collect();
            let add = format!(
                "the operator can allow it: add `{program} = [\"/path/to/program\"]` to `allow.programs` in \
                 the server's configuration"
            );
            let help =
                if known.is_empty() { add } else { format!("choose from {}, or {add}", known.join(", ")) };
            check.forbid("/program", format!("this server may not run a program `{program}`"), help);
        }
        check.batch(self.batch);
        check.attempts(self.attempts);
        check.timeout(self.timeout.0);
    }

    fn build(&self, context: &Context<'_>) -> Recipe {
        let stage = ExecStage::clone(self);
        let environment = context.environment.clone();
        let source = context.source();
        let recipe = Recipe::new(move || Ok(Exec::new(stage.clone(), &environment, source.clone())));
        Recipe { attempts: self.attempts, ..recipe }
    }

    fn secrets(&self) -> Vec<(String, &'a Secret)> {
        Vec::new()
    }

    fn targets(&self) -> Vec<(String, &'a str)> {
        self.to.iter().map(|to| ("/to".to_owned(), to.as_str())).collect()
    }
}

impl Exec {
    fn new(stage: ExecStage, environment: &Environment, source: String) -> Self {
        // `stage` only names the program, and the operator's configuration has the command line.
        let command = environment.permissions.get().programs.get(&stage.program).cloned().unwrap_or_default();
        Self {
            writer: Writer::new(Frame::Lines).bare(!stage.envelope),
            command: command.into(),
            program: None,
            had_sigterm_since_response: false,
            lines: BytesMut::new(),
            events: Vec::new(),
            deliveries: Deliveries::new(Arc::clone(&environment.neighbours), source),
            refused: Vec::new(),
            stage,
        }
    }

    /// Sends the batch to the program, which it starts if necessary. Returns a line for each event.
    fn ask_program(&mut self) -> Result<Vec<u8>, Trouble> {
        let cannot_start = |error| Trouble::Before(format!("it can't be started: {error}"));
        let program = match &mut self.program {
            Some(program) => program,
            none => none.insert(Program::start(&self.command, self.stage.envelope).map_err(cannot_start)?),
        };
        program.ask(&self.lines, &self.events, self.stage.timeout.0)
    }

    /// Records the events that the program has refused. Returns the data to publish for each event, which is
    /// `None` if the response is a refusal, empty or `null`.
    fn record_responses(&mut self, responses: &[u8]) -> Vec<Option<Vec<u8>>> {
        let mut to_publish = Vec::new();
        let sent_lines = self.lines[..].split(|byte| *byte == b'\n');
        let responses = responses.split(|byte| *byte == b'\n');
        for ((sequence, response), sent_line) in self.events.iter().zip(responses).zip(sent_lines) {
            let response = response.trim_ascii();
            // A key such as `error` may be ordinary data if the stage publishes the responses, or if the
            // program echoes the event, as `tee` does.
            let may_be_data = self.stage.to.is_some() || response == sent_line.trim_ascii();
            if let Some(refusal) = refusal(response, may_be_data) {
                self.refused.push((*sequence, refusal));
                to_publish.push(None);
            } else if response.is_empty() || response == b"null" {
                to_publish.push(None);
            } else {
                to_publish.push(Some(response.to_vec()));
            }
        }
        to_publish
    }

    /// Stops the program, because any further output would be mistaken for responses to the next events.
    fn stop_program_after(&mut self, trouble: Trouble) -> Failure {
        // The first SIGTERM since the last response probably comes from a service manager, such as systemd.
        let is_excused = self.program.take().is_some_and(|mut it| it.was_terminated())
            && !std::mem::replace(&mut self.had_sigterm_since_response, true);
        let (Trouble::Before(reason) | Trouble::After(reason)) = &trouble;
        let reason = format!("the program `{}` has failed: {reason}", self.stage.program);
        // Several failed attempts make a dead letter, whereas waiting has no limit.
        if matches!(trouble, Trouble::After(_)) && !is_excused {
            Failure::Attempt(reason)
        } else {
            Failure::Wait(reason)
        }
    }
}

/// Returns the event's outcome if the program's response refuses the event:
/// - `false` or `{"reject": REASON}` rejects the event.
/// - `{"error": REASON}` makes it a dead letter.
///
/// With `may_be_data`, an object may be ordinary data that happens to have one of these keys. It then counts
/// as a refusal only if it has no other key, and `REASON` is a string.
fn refusal(response: &[u8], may_be_data: bool) -> Option<Outcome> {
    if response == b"false" {
        return Some(Outcome::Rejected("the program answered `false`".to_owned()));
    }
    // A response that mentions neither key needn't be parsed.
    let mentions = |key: &[u8]| memchr::memmem::find(response, key).is_some();
    if !mentions(b"\"reject\"") && !mentions(b"\"error\"") {
        return None;
    }
    let fields: BTreeMap<String, &RawValue> = serde_json::from_slice(response).ok()?;
    if let Some(reason) = reason_under("error", &fields, may_be_data) {
        return Some(Outcome::Dead(reason));
    }
    reason_under("reject", &fields, may_be_data).map(Outcome::Rejected)
}

/// Returns the reason for a refusal, if the response's field `key` holds one. `may_be_data` means that the
/// response may be ordinary data that happens to have this field.
fn reason_under(key: &str, fields: &BTreeMap<String, &RawValue>, may_be_data: bool) -> Option<String> {
    let json = fields.get(key)?.get();
    let string = serde_json::from_str::<String>(json).ok();
    // A response such as `{"error": "text"}`, without other fields, is a refusal despite `may_be_data`.
    if fields.len() == 1 && string.is_some() {
        return string;
    }
    // Values such as `"error": null` say that there is no error.
    let is_unset = ["null", "false", "0", "\"\""].contains(&json);
    if may_be_data || is_unset {
        return None;
    }
    // Any other value is a refusal, even if it isn't a string. Later stages may rely on the program to stop
    // bad events, so a doubtful event mustn't pass.
    Some(string.unwrap_or_else(|| format!("the program answered `{key}`: {json}")))
}

impl Handler for Exec {
    fn batch(&self) -> usize {
        self.stage.batch as usize
    }

    fn is_full(&self) -> bool {
        self.lines.len() >= MAX_BATCH_BYTES
    }

    fn release(&mut self) {
        self.begin();
        self.lines = BytesMut::new();
    }

    fn begin(&mut self) {
        self.lines.clear();
        self.events.clear();
        self.refused.clear();
        self.deliveries.clear();
    }

    fn take(&mut self, event: &Event<'_>) -> Result<Taken, Failure> {
        self.writer.write(event, &mut self.lines);
        self.events.push(event.sequence);
        if let Some(to) = &self.stage.to {
            // Add the event with empty data for now. The program's response replaces the data later.
            self.deliveries.add(to, event, &[]);
        }
        Ok(Taken::Passed)
    }

    fn finish(&mut self) -> Result<(), Failure> {
        if self.events.is_empty() {
            return Ok(());
        }
        // Check that the target pipeline exists before the program gets the events. Otherwise the program
        // would receive the same events at each retry until the target exists.
        self.deliveries.find_targets()?;
        let responses = self.ask_program().map_err(|trouble| self.stop_program_after(trouble))?;
        self.had_sigterm_since_response = false;
        let to_publish = self.record_responses(&responses);
        if let Some(to) = &self.stage.to {
            self.deliveries.replace_data(to, to_publish);
            self.deliveries.send()?;
        }
        Ok(())
    }

    fn take_refused(&mut self) -> Vec<(Sequence, Outcome)> {
        std::mem::take(&mut self.refused)
    }

    /// Fails if the program has written a line after its responses to the last batch. The next batch would
    /// detect such a line too, but there may be no next batch.
    fn sync(&mut self) -> Result<(), Failure> {
        let Some(program) = &mut self.program else { return Ok(()) };
        program.check_quiet().map_err(|trouble| self.stop_program_after(trouble))
    }

    fn must_store(&self) -> bool {
        self.deliveries.must_store()
    }

    fn stored(&mut self) {
        self.deliveries.note_position_stored();
    }
}
