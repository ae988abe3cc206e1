//! Decides what a server does when the cluster's pipeline list differs from the server's disk. Either side
//! may be out of date.
//!
//! A `Listing` is a pipeline's entry in the list, and a `Record` is the copy that a server stores with its
//! replica. A *tombstone* says that the pipeline with a given id was deleted.

use disruptor_cluster::{Content, Listing};

use crate::cluster::disk::Record;

/// What is known about one name.
#[derive(Clone, Copy)]
pub(super) struct Facts<'a> {
    /// This server's replica.
    pub(super) own: Option<&'a Record>,
    /// The list's entry.
    pub(super) listed: &'a Content,
    /// Whether a recovery may have dropped this server's newer definition, or its whole pipeline. The list's
    /// entry then wins, because clients have relied on it since.
    pub(super) is_list_authoritative: bool,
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
        }
    }
}

impl Facts<'_> {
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
            // The name is vacant, or the list records a deletion. This server's pipeline isn't
            // deleted, as checked at the top, so it belongs in the list.
            _ => Step::RestoreEntry(own.listing.clone()),
        }
    }

    /// Chooses the step if two different pipelines have the same name: `own` on this server, and `namesake`
    /// in the list. `own` takes over the entry if `namesake` is deleted, or if only `own` has events.
    fn step_for_namesake(&self, own: &Listing, namesake: &Listing) -> Step {
        // `has_events` is set only after the first event is acknowledged, and a recovery may have missed
        // that.
        let only_own_has_events = own.has_events && !namesake.has_events && !self.is_list_authoritative;
        if (self.is_deleted)(namesake.id) || only_own_has_events {
            Step::RestoreEntry(own.clone())
        } else {
            Step::MoveAside
        }
    }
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
        Facts { own, listed, is_list_authoritative: false, is_deleted }
    }

    fn step(own: &Listing, listed: Content) -> Step {
        facts(Some(&Record::new(own.clone())), &listed).step()
    }

    #[test]
    fn what_the_list_has_lost_is_restored() {
        let own = listing(1, 20, true);
        for listed in [
            Content::Vacant,
            Content::Deleted,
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
    fn a_tombstone_holds_against_every_replica_and_list() {
        let deleted = listing(DELETED, 20, true);
        for listed in [Content::Vacant, Content::Declared(listing(2, 30, false))] {
            assert_eq!(step(&deleted, listed), Step::Delete(DELETED));
        }
        assert_eq!(facts(None, &Content::Declared(deleted)).step(), Step::Delete(DELETED));
    }
}
