//! Applies an edit of the server's configuration to a pipeline that exists.
//!
//! Clients change definitions too, and a restart must not undo that. So a pipeline records its entry in the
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

/// Keeps `local`, so that an entry counts as unedited after an operator has replicated its pipeline.
fn record_of(entry: &Definition) -> Definition {
    let consistency = entry.consistency.filter(|it| *it == Consistency::Local);
    build!(Definition { consistency, ..settings_of(entry) })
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
fn check_consistency(entry: &Definition, stored: &Definition) -> Result<(), Refusal> {
    let name = &entry.name;
    if entry.consistency.is_none()
        || stored.service.is_some()
        || entry.is_replicated() == stored.is_replicated()
    {
        return Ok(());
    }
    let (is, help) = if stored.is_replicated() {
        ("replicated", "remove `consistency` from its entry".to_owned())
    } else {
        let replicate = format!("run `disruptor cluster replicate {name}` against this server");
        ("local", format!("remove `consistency` from its entry. In a cluster, then {replicate}"))
    };
    let text = format!("the configuration of `{name}` can't take effect: the pipeline is {is}");
    Err(Refusal::Conflict(Problem::new(text).help(help)))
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
            for problem in hosted.pipeline.forbidden_stages() {
                all.entry(hosted.pipeline.spec().name.clone()).or_default().push(problem);
            }
        }
        all.into_iter().flat_map(|(name, all)| all.into_iter().map(move |it| (name.clone(), it))).collect()
    }

    /// Records a pipeline's entry if the pipeline has just been opened with that definition.
    pub(super) fn note_if_configured(&self, opened: &Definition) {
        let Some(entry) = lock(&self.entries).get(&opened.name).cloned() else { return };
        if settings_of(&entry) == settings_of(opened) && check_consistency(&entry, opened).is_ok() {
            self.record(&entry);
            self.report_entry(&opened.name, Vec::new());
        }
    }

    fn record(&self, entry: &Definition) {
        let directory = self.directory.join(&entry.name);
        let record = record_of(entry);
        if read_configured(&directory).as_ref() != Some(&record)
            && let Err(error) = write_configured(&directory, &record)
        {
            // The server must start on a full disk, too.
            log(format_args!("warning: cannot record the configuration of `{}`: {error}", entry.name));
        }
    }

    /// Returns whether `entry` asks for another definition than the `stored` one, and may.
    fn is_edit(&self, entry: &Definition, stored: &Definition) -> Result<bool, Refusal> {
        let name = &entry.name;
        let last = read_configured(&self.directory.join(name));
        // A name on the command line, or a service, just asks for the pipeline.
        let is_defined = lock(&self.entries).contains_key(name);
        let was_local = entry.consistency == Some(Consistency::Local) && last == Some(record_of(entry));
        if is_defined && !was_local {
            check_consistency(entry, stored)?;
        }
        let (wanted, current) = (settings_of(entry), settings_of(stored));
        if current == wanted {
            self.record(entry);
            return Ok(false);
        }
        // So does a new entry with only a name.
        let last = last.as_ref().map(settings_of);
        if !is_defined || wanted == last.clone().unwrap_or_else(|| Definition::new(name)) {
            return Ok(false);
        }
        let cause = match last {
            Some(last) if last == current => return Ok(true),
            Some(_) => "it was changed in another way too",
            None => "it wasn't created from this entry, or was restored",
        };
        let keys = differences(&current, &wanted);
        Err(refuse(name, &format!("the pipeline differs in {keys}, and {cause}")))
    }

    /// Refuses a replicated entry's edit as far as this server's own files tell. A replica without a record
    /// has joined later than the entry was written, so its entry is no edit.
    pub(crate) fn check_replicated_entry(&self, entry: &Definition) -> Result<(), Refusal> {
        let Some(stored) = self.current_definition(&entry.name) else { return Ok(()) };
        if stored.is_replicated() && read_configured(&self.directory.join(&entry.name)).is_none() {
            return Ok(());
        }
        self.is_edit(entry, &stored).map(drop)
    }

    /// Gives a pipeline the definition of its entry, if that was edited. The caller must not hold the change
    /// lock.
    pub(crate) fn apply_configured(&self, entry: &Definition) -> Result<(), Refusal> {
        let name = &entry.name;
        let Some(stored) = self.current_definition(name) else { return Ok(()) };
        if !self.is_edit(entry, &stored)? {
            return Ok(());
        }
        let wanted = build!(Definition { consistency: stored.consistency, ..settings_of(entry) });
        let losses = self.losses(&wanted);
        if !losses.is_empty() {
            return Err(refuse(name, &losses.join("; ")));
        }
        let instance = self.get(name).and_then(|hosted| hosted.instance);
        self.change(wanted, Some(&Original { definition: stored, instance }), STOP_TIMEOUT).map(drop)
    }
}
