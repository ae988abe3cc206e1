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
    pub(crate) fn has(&self, node: &str, instance: Option<u64>) -> bool {
        if !self.has_name(node) {
            return false;
        }
        match (self.instances.get(node), instance) {
            (Some(recorded), Some(given)) => *recorded == given,
            _ => true,
        }
    }

    /// Whether the roster has this node's name and, if `instance` is given, that instance too. Unlike `has`,
    /// this is false if the roster has yet to record the instance.
    pub(crate) fn records(&self, node: &str, instance: Option<u64>) -> bool {
        self.has_name(node) && instance.is_none_or(|it| self.instances.get(node) == Some(&it))
    }

    /// Whether `node` is a voter's name, but the roster has another instance for it, as after the node's disk
    /// was emptied.
    pub(crate) fn is_lost(&self, node: &str, instance: u64) -> bool {
        self.has_name(node) && !self.has(node, Some(instance))
    }

    /// Whether some voter may run an earlier release of this software. Such a release reports no instance, so
    /// this is true if any voter's instance is missing, even if it just isn't recorded yet.
    pub(crate) fn has_earlier_version(&self) -> bool {
        self.instances.len() < self.names.len()
    }

    /// Returns the name under which the roster has this `instance`, if the replica's node is now called
    /// `node` and has no vote under that name. A copy of a voter's directory has the same instance, so this
    /// can't tell a renamed voter from its clone.
    pub(crate) fn former_name(&self, node: &str, instance: Option<u64>) -> Option<&str> {
        let (recorded_name, _) = self.instances.iter().find(|(_, known)| Some(**known) == instance)?;
        let votes_under_current_name = self.has(node, instance);
        if votes_under_current_name { None } else { Some(recorded_name.as_str()) }
    }

    /// Returns the roster with the voters renamed. Every vote stays with its replica. `current` maps a
    /// voter's name in the roster to the name that its node has now, or to `None` if that name is unknown.
    pub(crate) fn renamed<'a>(&self, current: impl Fn(&str) -> Option<&'a str>) -> Self {
        let names = self.new_names(current);
        let mut instances = BTreeMap::new();
        for (old_name, new_name) in self.names.iter().zip(&names) {
            if let Some(instance) = self.instances.get(old_name) {
                instances.insert(new_name.clone(), *instance);
            }
        }
        Self { names, instances }
    }

    /// Returns each voter's new name, in the order of `self.names`. `current` is as in `renamed`. A voter for
    /// which it returns `None` keeps its name, unless another voter takes that name.
    fn new_names<'a>(&self, current: impl Fn(&str) -> Option<&'a str>) -> Vec<String> {
        let mut names = self.names.clone();
        for (voter, old_name) in self.names.iter().enumerate() {
            let Some(new_name) = current(old_name) else { continue };
            match names.iter().position(|name| name == new_name) {
                // `owner` has the wanted name so far. No two voters may share a name, so `owner` gets the
                // name that `voter` gives up. If `voter` already has the wanted name, this changes nothing.
                Some(owner) => names.swap(voter, owner),
                None => new_name.clone_into(&mut names[voter]),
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
        self.instances.extend(instance.map(|it| (node.to_owned(), it)));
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
