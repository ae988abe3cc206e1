//! Applies an edit of the server's configuration to a pipeline that exists.
//!
//! Clients change definitions too, and a restart must not undo that. So a pipeline records its *entry* in the
//! configuration whenever the two agree. An edited entry takes effect only if the pipeline is still as
//! recorded. Any other edit is refused.

use std::collections::BTreeSet;
use std::time::Duration;

use disruptor_api::{Consistency, Definition, Problem, build, with_secrets};

use super::{Original, Pipelines, Refusal};
use crate::config::Config;
use crate::pipeline::{read_configured, write_configured};
use crate::util::{lock, log};

/// How long the stages have to finish their events.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// Leaves out what the server decides for a pipeline that exists.
fn settings_of(definition: &Definition) -> Definition {
    build!(Definition { service: None, consistency: None, ..definition.clone() })
}

/// Names the keys in which two definitions differ. Their values may be secret.
fn differences(one: &Definition, other: &Definition) -> String {
    let both = [one, other].map(|it| with_secrets(it).unwrap_or_default());
    let keys = both.iter().filter_map(|it| it.as_object()).flat_map(|it| it.keys());
    let differing: BTreeSet<_> = keys.filter(|key| both[0].get(key) != both[1].get(key)).collect();
    Vec::from_iter(differing.into_iter().map(|key| format!("`{key}`"))).join(", ")
}

fn refuse(name: &str, reason: &str) -> Refusal {
    let text = format!("the configuration of `{name}` can't take effect: {reason}");
    let help = "make the entry match the pipeline, or run `disruptor pipeline apply` on the file. To start \
                the server for that, leave the entry out";
    Refusal::Conflict(Problem::new(text).help(help))
}

/// A pipeline can't become local again, and only an operator can choose the server whose events are
/// replicated. So an entry never changes which of the two a pipeline is.
fn consistency_mismatch(entry: &Definition, stored: &Definition) -> Option<Problem> {
    let name = &entry.name;
    if entry.consistency.is_none()
        || stored.service.is_some()
        || entry.is_replicated() == stored.is_replicated()
    {
        return None;
    }
    let (is, help) = if stored.is_replicated() {
        ("replicated", "remove `consistency` from its entry".to_owned())
    } else {
        let replicate = format!("run `disruptor cluster replicate {name}` against this server");
        ("local", format!("remove `consistency` from its entry, or in a cluster {replicate}"))
    };
    Some(Problem::new(format!("`{name}` is {is}, against its `consistency` in the configuration")).help(help))
}

impl Pipelines {
    /// Replaces the entries, and forgets the refusals of the old ones.
    pub(crate) fn set_entries(&self, config: &Config) {
        let defined = config.pipelines.iter().filter(|it| config.defined.contains(&it.name));
        *lock(&self.entries) = defined.map(|it| (it.name.clone(), it.clone())).collect();
        lock(&self.refused_entries).clear();
    }

    /// Raises an alert about a pipeline's entry. No problems end the alert.
    pub(crate) fn report_entry(&self, name: &str, problems: Vec<Problem>) {
        let refusals = &mut lock(&self.refused_entries);
        if problems.is_empty() {
            refusals.remove(name);
        } else {
            refusals.insert(name.to_owned(), problems);
        }
    }

    /// Returns the entries that aren't in effect and the stages that aren't allowed, each with its pipeline.
    pub(crate) fn configuration_problems(&self) -> Vec<(String, Problem)> {
        let mut all = lock(&self.refused_entries).clone();
        for hosted in self.list() {
            let stored = hosted.pipeline.spec();
            let mismatch =
                lock(&self.entries).get(&stored.name).and_then(|it| consistency_mismatch(it, stored));
            for problem in hosted.pipeline.forbidden_stages().chain(mismatch) {
                all.entry(stored.name.clone()).or_default().push(problem);
            }
        }
        all.into_iter().flat_map(|(name, all)| all.into_iter().map(move |it| (name.clone(), it))).collect()
    }

    /// Records a pipeline's entry if the pipeline has just been opened with that definition.
    pub(super) fn note_if_configured(&self, opened: &Definition) {
        let settings = settings_of(opened);
        if lock(&self.entries).get(&opened.name).map(settings_of).as_ref() == Some(&settings) {
            self.record(&settings);
            self.report_entry(&opened.name, Vec::new());
        }
    }

    fn record(&self, entry: &Definition) {
        let directory = self.directory.join(&entry.name);
        if read_configured(&directory).as_ref() != Some(entry)
            && let Err(error) = write_configured(&directory, entry)
        {
            // The server must start on a full disk, too.
            log(format_args!("warning: cannot record the configuration of `{}`: {error}", entry.name));
        }
    }

    /// Gives a pipeline its `configured` definition, if that was edited. The caller must not hold the change
    /// lock.
    pub(crate) fn apply_configured(&self, configured: &Definition) -> Result<(), Refusal> {
        let name = &configured.name;
        let Some(stored) = self.current_definition(name) else { return Ok(()) };
        let (mut wanted, current) = (settings_of(configured), settings_of(&stored));
        if current == wanted {
            self.record(&wanted);
            return Ok(());
        }
        // A name on the command line, a service, or a new entry with only a name just asks for the pipeline.
        let last = read_configured(&self.directory.join(name));
        let is_defined = lock(&self.entries).contains_key(name);
        if !is_defined || wanted == last.clone().unwrap_or_else(|| Definition::new(name)) {
            return Ok(());
        }
        if last.as_ref() != Some(&current) {
            let cause = match last {
                Some(_) => "it was changed in another way too",
                None => "it wasn't created from this entry, or was restored",
            };
            let keys = differences(&current, &wanted);
            return Err(refuse(name, &format!("the pipeline differs in {keys}, and {cause}")));
        }
        if stored.is_replicated() && configured.consistency == Some(Consistency::Local) {
            return Err(refuse(name, "it says `local`, but the pipeline is replicated"));
        }
        wanted.consistency = stored.consistency;
        let losses = self.losses(&wanted);
        if !losses.is_empty() {
            return Err(refuse(name, &losses.join("; ")));
        }
        let instance = self.get(name).and_then(|hosted| hosted.instance);
        self.change(wanted, Some(&Original { definition: stored, instance }), STOP_TIMEOUT).map(drop)
    }
}
