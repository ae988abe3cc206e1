//! The voters of a term, which is one leader's time in office. A vote belongs to a replica on a disk, not to
//! a node's name: a server with an emptied disk doesn't have the events that it once confirmed. So each
//! replica's directory has an id, its *instance*, which the roster records beside the node's name.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The replicas that count towards a majority.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Roster {
    #[serde(rename = "voters")]
    pub(crate) names: Vec<String>,
    /// The `NatsCheckpoint::instance` of each voter's replica. Earlier versions neither report
    /// nor record it, so their votes go by name.
    #[serde(default)]
    instances: BTreeMap<String, u64>,
}

impl Roster {
    /// Returns a roster without instances, so any replica counts as a voter if its node has one of the names.
    pub(crate) fn named(names: Vec<String>) -> Self {
        Self { names, instances: BTreeMap::new() }
    }

    pub(crate) fn len(&self) -> usize {
        self.names.len()
    }

    pub(crate) fn has_name(&self, node: &str) -> bool {
        self.names.iter().any(|name| name == node)
    }

    /// Whether the replica with this node name and instance is a voter. If the instance is unknown to the
    /// caller or to the roster, the name alone decides.
    pub(crate) fn gives_vote_to(&self, node: &str, instance: Option<u64>) -> bool {
        if !self.has_name(node) {
            return false;
        }
        match (self.instances.get(node), instance) {
            (Some(recorded), Some(given)) => *recorded == given,
            _ => true,
        }
    }

    /// Whether `node` is a voter's name, and the roster has recorded `instance` (the id of a replica's
    /// directory) for that voter. If `instance` is `None`, only the name is checked.
    pub(crate) fn has_recorded(&self, node: &str, instance: Option<u64>) -> bool {
        self.has_name(node) && instance.is_none_or(|given| self.instances.get(node) == Some(&given))
    }

    /// Whether `node` is a voter's name, but the vote belongs to a directory with another id than `instance`.
    /// That happens after the node's disk was emptied.
    pub(crate) fn has_other_instance_for(&self, node: &str, instance: u64) -> bool {
        self.has_name(node) && !self.gives_vote_to(node, Some(instance))
    }

    /// Whether some voter may run an earlier release of this software.
    pub(crate) fn has_earlier_version(&self) -> bool {
        // Earlier releases report no instance (the id of their directory). So any voter without a recorded
        // instance is suspect, although its instance may just not be recorded yet.
        self.instances.len() < self.names.len()
    }

    /// If `node` is a voter that was renamed, returns the old name under which the roster still lists it.
    ///
    /// The voter is recognised by `instance`, the id of its directory. A copy of a voter's directory has the
    /// same id, so it looks like a renamed voter too.
    pub(crate) fn former_name(&self, node: &str, instance: Option<u64>) -> Option<&str> {
        let instance = instance?;
        let (recorded_name, _) = self.instances.iter().find(|(_, recorded)| **recorded == instance)?;
        let votes_under_current_name = self.gives_vote_to(node, Some(instance));
        if votes_under_current_name { None } else { Some(recorded_name.as_str()) }
    }

    /// Returns the roster with the voters renamed. Every vote stays with its replica. `current_name_of` maps
    /// a voter's name in the roster to its current name, or to `None` if that is unknown.
    pub(crate) fn renamed<'a>(&self, current_name_of: impl Fn(&str) -> Option<&'a str>) -> Self {
        let names = self.new_names(current_name_of);
        let mut instances = BTreeMap::new();
        for (old_name, new_name) in self.names.iter().zip(&names) {
            if let Some(instance) = self.instances.get(old_name) {
                instances.insert(new_name.clone(), *instance);
            }
        }
        Self { names, instances }
    }

    /// Returns each voter's new name, in the order of `self.names`. The result has no duplicates.
    fn new_names<'a>(&self, current_name_of: impl Fn(&str) -> Option<&'a str>) -> Vec<String> {
        let mut names = self.names.clone();
        for (index, old_name) in self.names.iter().enumerate() {
            let Some(new_name) = current_name_of(old_name) else { continue };
            match names.iter().position(|name| name == new_name) {
                // Some voter, perhaps this one, has `new_name` already. Give that voter this one's name in
                // exchange, so that no name appears twice.
                Some(taken_at) => names.swap(index, taken_at),
                None => new_name.clone_into(&mut names[index]),
            }
        }
        names
    }

    /// Adds `node` to the voters, unless it is one already. If `instance` is given, the node's vote belongs
    /// to that replica from now on.
    pub(crate) fn with(mut self, node: &str, instance: Option<u64>) -> Self {
        if !self.has_name(node) {
            self.names.push(node.to_owned());
        }
        if let Some(instance) = instance {
            self.instances.insert(node.to_owned(), instance);
        }
        self
    }

    pub(crate) fn without(mut self, node: &str) -> Self {
        self.names.retain(|name| name != node);
        self.instances.remove(node);
        self
    }
}

/// Returns a roster with one voter for each letter. A voter's instance is the code of its letter.
#[cfg(test)]
pub(crate) fn of_letters(letters: &str) -> Roster {
    letters.chars().fold(Roster::default(), |all, it| all.with(&it.to_string(), Some(it.into())))
}
