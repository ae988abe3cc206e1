//! Applies an edit of the server's configuration to a pipeline that exists.
//!
//! Clients change definitions too, and a restart must not undo that. So each pipeline keeps what the
//! configuration has last said, which shows who has changed it since.

use std::time::Duration;

use disruptor_api::{Definition, Problem, build};

use super::{Original, Pipelines, Refusal};
use crate::pipeline::{read_configured, write_configured};
use crate::util::log;

/// How long the stages have to finish their events.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// Leaves out what the server decides for a pipeline that exists.
fn settings_of(definition: &Definition) -> Definition {
    build!(Definition { service: None, consistency: None, ..definition.clone() })
}

fn has_parts(definition: &Definition) -> bool {
    definition.flow.is_some() || !definition.stages.is_empty() || !definition.inputs.is_empty()
}

fn refuse(name: &str, reason: &str) -> Refusal {
    let text = format!("the edited configuration of `{name}` can't take effect: {reason}");
    let help =
        "start with the configuration as it was, and then run `disruptor pipeline apply` on the new one";
    Refusal::Conflict(Problem::new(text).help(help))
}

impl Pipelines {
    /// Gives a pipeline its `configured` definition, if that was edited. The caller must not hold the change
    /// lock.
    pub(crate) fn apply_configured(&self, configured: &Definition) -> Result<(), Refusal> {
        let name = &configured.name;
        let (wanted, bare) = (settings_of(configured), Definition::new(name));
        let Some(stored) = self.current_definition(name) else { return Ok(()) };
        // An entry with only a name leaves the rest to clients. It may have settings from `defaults`.
        if wanted == bare || !has_parts(&wanted) && has_parts(&stored) {
            return Ok(());
        }
        let (current, directory) = (settings_of(&stored), self.directory.join(name));
        let last = read_configured(&directory).or((current == bare).then_some(bare));
        match &last {
            _ if current == wanted => {}
            Some(last) if *last != wanted && *last == current => {
                self.change_to_configured(wanted.clone(), stored)?
            }
            Some(last) if *last != wanted => {
                return Err(refuse(name, "its definition has changed both there and through the API"));
            }
            _ => log(format_args!("pipeline `{name}` keeps the definition that it got through the API")),
        }
        if last.as_ref() != Some(&wanted)
            && let Err(error) = write_configured(&directory, &wanted)
        {
            // The server must start on a full disk, too.
            log(format_args!("warning: cannot record the configuration of `{name}`: {error}"));
        }
        Ok(())
    }

    fn change_to_configured(&self, mut wanted: Definition, stored: Definition) -> Result<(), Refusal> {
        wanted.consistency = stored.consistency;
        let mut instance = None;
        if let Some(hosted) = self.get(&wanted.name) {
            let losses = hosted.pipeline.losses(&wanted, &self.kinds());
            if !losses.is_empty() {
                return Err(refuse(&wanted.name, &losses.join("; ")));
            }
            instance = hosted.instance;
        }
        self.change(wanted, Some(&Original { definition: stored, instance }), STOP_TIMEOUT)?;
        Ok(())
    }
}
