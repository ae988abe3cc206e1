//! Decides what a server does when the cluster's pipeline list differs from the server's disk. Either side
//! may be out of date.
//!
//! A `Listing` is a pipeline's entry in the list, and a `Record` is the copy that a server stores with its
//! replica. A *tombstone* says that the pipeline with a given id was deleted. An entry has the *fingerprints*
//! of its servers' cluster secrets, which tell apart clusters that have the same name in NATS.

use std::collections::BTreeSet;

use disruptor_cluster::{Content, Listing};

use crate::cluster::disk::Record;

/// What is known about one name.
#[derive(Clone, Copy)]
pub(super) struct Facts<'a> {
    /// This server's replica.
    pub(super) own: Option<&'a Record>,
    /// The list's entry, when it was stored, and whether an earlier release wrote it.
    pub(super) listed: &'a Content,
    pub(super) entry_written_micros: u64,
    pub(super) is_entry_from_old_release: bool,
    /// When the list was created.
    pub(super) list_created_micros: u64,
    /// Whether a recovery may have dropped this server's newer definition, or its whole pipeline. The list's
    /// entry then wins, because clients have relied on it since.
    pub(super) is_list_authoritative: bool,
    /// The fingerprints of this server's secrets.
    pub(super) fingerprints: &'a BTreeSet<String>,
    /// Whether an id has a tombstone.
    pub(super) is_deleted: &'a dyn Fn(u64) -> bool,
}

/// The next action for a pipeline name.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Step {
    Nothing,
    /// Replicate this pipeline.
    Follow(Listing),
    /// Start the replica of an interrupted conversion again.
    Resume(Record),
    /// Write this entry to the list.
    RestoreEntry(Listing),
    /// Delete the pipeline with this id from this server and from the list, because it was already deleted
    /// elsewhere.
    Delete(u64),
    /// Release the name, but keep the files.
    MoveAside,
    /// Leave the entry alone, because it belongs to another cluster that has the same name in NATS.
    Foreign,
}

impl Step {
    /// Names the step for a trace, without its fields, because they may hold the secrets of a definition.
    pub(super) fn name(&self) -> &'static str {
        match self {
            Self::Nothing => "nothing",
            Self::Follow(_) => "follow",
            Self::Resume(_) => "resume",
            Self::RestoreEntry(_) => "restore",
            Self::Delete(_) => "delete",
            Self::MoveAside => "move aside",
            Self::Foreign => "foreign",
        }
    }
}

impl Facts<'_> {
    /// Whether a listed pipeline belongs to another cluster. An entry has fingerprints of its cluster's
    /// secrets, and is foreign if this server knows none of them.
    ///
    /// Callers never pass a pipeline that this server already replicates. So a server keeps its replicas even
    /// if the cluster's secrets change.
    fn is_foreign(&self, listed: &Listing) -> bool {
        let shares_secret = listed.fingerprints.iter().any(|fingerprint| self.knows(fingerprint));
        !listed.fingerprints.is_empty() && !shares_secret
    }

    /// Whether this is the fingerprint of one of this server's secrets, or is in the record of its replica.
    fn knows(&self, fingerprint: &str) -> bool {
        self.fingerprints.contains(fingerprint)
            || self.own.is_some_and(|own| own.listing.fingerprints.contains(fingerprint))
    }

    /// Chooses the step for this name, and asserts that the step is safe for this server's replica.
    pub(super) fn step(&self) -> Step {
        let Some(own) = self.own else { return self.step_without_replica() };
        let step = self.step_with_replica(own);
        match &step {
            Step::Follow(listing) | Step::RestoreEntry(listing) => {
                assert_eq!(listing.id, own.listing.id, "a replica never continues as another pipeline");
                assert!(listing.has_events || !own.listing.has_events, "an entry never forgets its events");
            }
            Step::Delete(id) => assert_eq!(*id, own.listing.id, "a server with a replica deletes only that"),
            _ => {}
        }
        step
    }

    fn step_without_replica(&self) -> Step {
        match self.listed {
            Content::Declared(listed) if (self.is_deleted)(listed.id) => Step::Delete(listed.id),
            Content::Declared(listed) if self.is_foreign(listed) => Step::Foreign,
            Content::Declared(listed) => Step::Follow(listed.clone()),
            _ => Step::Nothing,
        }
    }

    /// Combines this server's entry for a pipeline with the list's entry for the same pipeline.
    fn merge(&self, own: &Listing, listed: &Listing) -> Listing {
        // The newer definition wins, unless the list is authoritative: a recovery of the cluster may have
        // dropped this server's definition, and clients have relied on the list's since.
        let keeps_own_definition = own.changed_micros > listed.changed_micros && !self.is_list_authoritative;
        let mut merged = if keeps_own_definition { own.clone() } else { listed.clone() };
        merged.has_events = own.has_events || listed.has_events;
        // The fingerprints identify the cluster's secrets. Start from the list's, whichever entry is newer.
        merged.fingerprints.clone_from(&listed.fingerprints);
        if self.is_entry_from_old_release {
            // If `merged` had more fingerprints, the caller would rewrite the list's entry. The entry would
            // then no longer show that an earlier release still runs.
            return merged;
        }
        // Add the fingerprints in this server's entry, and those of its current secrets.
        merged.fingerprints.extend(own.fingerprints.union(self.fingerprints).cloned());
        merged
    }

    /// Chooses the step if this server has a replica with the name. `own` is that replica's record.
    fn step_with_replica(&self, own: &Record) -> Step {
        if (self.is_deleted)(own.listing.id) {
            return Step::Delete(own.listing.id);
        }
        match self.listed {
            Content::Declared(listed) if listed.id == own.listing.id => {
                let merged = self.merge(&own.listing, listed);
                // If this server knows something that the list's entry lacks, write the merged entry.
                if merged == *listed { Step::Follow(merged) } else { Step::RestoreEntry(merged) }
            }
            Content::Declared(namesake) => self.step_for_namesake(&own.listing, namesake),
            Content::Deleted(None) => self.step_for_deletion_without_id(own),
            // The name is vacant, or the list records the deletion of some id. This server's pipeline isn't
            // deleted, as checked at the top, so it belongs in the list.
            _ => Step::RestoreEntry(own.listing.clone()),
        }
    }

    /// Chooses the step if two different pipelines have the same name: `own` on this server, and `namesake`
    /// in the list. `own` takes over the entry if `namesake` is deleted, or if only `own` has events.
    fn step_for_namesake(&self, own: &Listing, namesake: &Listing) -> Step {
        // `namesake` may have events although its `has_events` is false:
        // - An earlier release never sets the flag, and would erase its replica if `own` took the entry.
        // - The flag is set only after the first event is acknowledged. A recovery of the cluster, which
        //   makes the list authoritative, may have missed that change.
        let is_flag_unreliable = self.is_entry_from_old_release || self.is_list_authoritative;
        let only_own_has_events = own.has_events && !namesake.has_events && !is_flag_unreliable;
        if (self.is_deleted)(namesake.id) || only_own_has_events {
            return Step::RestoreEntry(own.clone());
        }
        if self.is_foreign(namesake) { Step::Foreign } else { Step::MoveAside }
    }

    /// Chooses the step if an earlier release has deleted a pipeline of this name, without recording its id.
    /// The timestamps tell whether that pipeline was this server's.
    fn step_for_deletion_without_id(&self, own: &Record) -> Step {
        let deleted_micros = self.entry_written_micros;
        if deleted_micros < known_to_exist_micros(own) {
            // This server's pipeline still existed after the deletion.
            Step::RestoreEntry(own.listing.clone())
        } else if self.was_in_this_list(own) {
            // The deletion follows the pipeline's entry in the same list, so it is about this pipeline.
            Step::Delete(own.listing.id)
        } else {
            // The deletion may be about another pipeline, so keep the files.
            Step::MoveAside
        }
    }

    /// Whether this server has seen its pipeline in the current list, and not only in an earlier list that
    /// was lost.
    fn was_in_this_list(&self, own: &Record) -> bool {
        // `seen_micros` is the write time of the last list entry in which this server saw the pipeline.
        let is_time_known = own.seen_micros > 0;
        is_time_known && own.seen_micros >= self.list_created_micros
    }
}

/// Returns a time at which the pipeline certainly existed.
fn known_to_exist_micros(own: &Record) -> u64 {
    // `seen_micros` is the write time of the last list entry in which this server saw the pipeline, or 0 if
    // that is unknown.
    if own.seen_micros > 0 { own.seen_micros } else { own.listing.changed_micros }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DELETED: u64 = 9;

    fn listing(id: u64, changed_micros: u64, has_events: bool) -> Listing {
        let mut listing = Listing::of_replica(id, &format!("definition {changed_micros}"));
        listing.changed_micros = changed_micros;
        listing.has_events = has_events;
        listing
    }

    fn facts<'a>(own: Option<&'a Record>, listed: &'a Content) -> Facts<'a> {
        let is_deleted = &|id| id == DELETED;
        static NONE: BTreeSet<String> = BTreeSet::new();
        Facts {
            own,
            listed,
            entry_written_micros: 50,
            is_entry_from_old_release: false,
            list_created_micros: 10,
            is_list_authoritative: false,
            fingerprints: &NONE,
            is_deleted,
        }
    }

    fn step(own: &Listing, listed: Content) -> Step {
        facts(Some(&Record::new(own.clone())), &listed).step()
    }

    #[test]
    fn what_the_list_has_lost_is_restored() {
        let own = listing(1, 20, true);
        for listed in [
            Content::Vacant,
            Content::Deleted(Some(DELETED)),
            Content::Declared(listing(DELETED, 30, true)),
            Content::Declared(listing(1, 19, true)),
            Content::Declared(listing(2, 30, false)),
        ] {
            assert_eq!(step(&own, listed.clone()), Step::RestoreEntry(own.clone()), "{listed:?}");
        }
    }

    #[test]
    fn the_newest_definition_holds_and_events_are_never_forgotten() {
        let own = listing(1, 20, true);
        let newer = listing(1, 21, true);
        assert_eq!(step(&own, Content::Declared(newer.clone())), Step::Follow(newer.clone()));
        assert_eq!(step(&own, Content::Declared(listing(1, 21, false))), Step::RestoreEntry(newer));
    }

    #[test]
    fn a_replica_gives_way_to_another_pipeline_that_may_have_events() {
        let other = |has_events| Content::Declared(listing(2, 30, has_events));
        assert_eq!(step(&listing(1, 20, true), other(true)), Step::MoveAside);
        assert_eq!(step(&listing(1, 20, false), other(false)), Step::MoveAside);
        let own = Record::new(listing(1, 20, true));
        let listed = other(false);
        let old_entry = Facts { is_entry_from_old_release: true, ..facts(Some(&own), &listed) };
        assert_eq!(old_entry.step(), Step::MoveAside);
    }

    #[test]
    fn a_lost_server_fills_the_gaps_of_a_recovered_list_but_replaces_no_entry() {
        let own = listing(1, 20, true);
        let record = Record::new(own.clone());
        let step = |listed| Facts { is_list_authoritative: true, ..facts(Some(&record), &listed) }.step();
        let older = listing(1, 19, true);
        assert_eq!(step(Content::Declared(older.clone())), Step::Follow(older));
        assert_eq!(step(Content::Declared(listing(2, 30, false))), Step::MoveAside);
        assert_eq!(step(Content::Vacant), Step::RestoreEntry(own));
    }

    #[test]
    fn only_a_shared_secret_or_a_replica_makes_a_server_a_member() {
        let with = |id, secrets: &[&str]| {
            let mut listing = listing(id, 20, true);
            listing.fingerprints = secrets.iter().map(|&it| it.to_owned()).collect();
            listing
        };
        let step = |own: Option<Listing>, listed| {
            let own = own.map(Record::new);
            let listed = Content::Declared(listed);
            Facts { fingerprints: &BTreeSet::from(["new".to_owned()]), ..facts(own.as_ref(), &listed) }.step()
        };
        assert_eq!(step(None, with(1, &["old"])), Step::Foreign);
        assert_eq!(step(Some(with(2, &["new"])), with(1, &["old"])), Step::Foreign);
        let merged = with(1, &["old", "new"]);
        assert_eq!(step(Some(with(1, &["old"])), with(1, &["old"])), Step::RestoreEntry(merged));
        for listed in [with(1, &["old", "new"]), with(1, &[])] {
            assert_eq!(step(None, listed.clone()), Step::Follow(listed));
        }
    }

    #[test]
    fn a_tombstone_holds_against_every_replica_and_list() {
        let deleted = listing(DELETED, 20, true);
        for listed in [Content::Vacant, Content::Declared(listing(2, 30, false))] {
            assert_eq!(step(&deleted, listed), Step::Delete(DELETED));
        }
        assert_eq!(facts(None, &Content::Declared(deleted)).step(), Step::Delete(DELETED));
    }

    #[test]
    fn a_marker_without_an_id_deletes_only_what_it_follows_in_the_same_list() {
        let step = |changed_micros, seen_micros| {
            let own = Record { seen_micros, ..Record::new(listing(1, changed_micros, true)) };
            facts(Some(&own), &Content::Deleted(None)).step()
        };
        assert_eq!(step(20, 20), Step::Delete(1));
        assert_eq!(step(5, 5), Step::MoveAside, "it was in a list that is lost");
        assert_eq!(step(0, 0), Step::MoveAside, "an earlier release has left this replica");
        assert_eq!(step(60, 60), Step::RestoreEntry(listing(1, 60, true)), "the list was rolled back");
        assert_eq!(step(60, 0), Step::RestoreEntry(listing(1, 60, true)), "it is newer than the marker");
    }
}
