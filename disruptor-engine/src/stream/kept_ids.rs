//! Saves the ids of [`Options::keep_ids`](crate::Options::keep_ids), so that they outlive their events.
//!
//! A stream drops a message whose id it knows, as a duplicate. It keeps a table of the ids of its last
//! `id_window` events, and rebuilds them from those events when it opens. But a publisher that has crashed
//! may send its events again much later, after retention has removed them. So the ids are also saved in
//! notes, in the format of `id_notes`. When that happens depends on who decides on retention:
//!
//! - With shared retention, the leader decides for all replicas. It saves the ids before it proposes to
//!   remove one of their events.
//! - Otherwise the journal removes events by itself, and the writer saves their ids at retention's next turn.
//!   A stream that goes idle or closes has no next turn, so it saves them at that moment. It also saves them
//!   when it opens, because its events may have expired since a crash.
//!
//! A save covers all committed events, so the next one is due only once retention reaches newer ones.

use std::sync::atomic::Ordering;

use disruptor_runtime::Sequence;

use super::StreamCore;
use crate::Error;
use crate::id_notes::{self, NOTES, PlainId};
use crate::lock::{lock, try_lock};
use crate::system::DiskSpace;

/// A save needs room for this many times the length of its ids. The notes add a header to each id, and a
/// replica's log holds a copy of the notes.
const ROOM_FACTOR: usize = 4;

impl StreamCore {
    /// Loads and saves the ids of `Options::keep_ids` when the stream opens. Call this before retention runs.
    pub(super) fn open_kept_ids(&self) {
        self.load_kept_ids();
        if self.options.shares_retention {
            // The leader decides on retention, and saves the ids before it lets their events be removed.
            return;
        }
        // The journal's events may have expired while the stream was closed. So save their ids before
        // retention removes them.
        let Some(prefix) = self.prefix_to_save() else { return };
        let committed = self.signal.committed();
        let ids = lock(&self.ids).plain_with_prefix(prefix, self.id_window_start()..committed);
        // Ignore a failed save, because the stream must open on a full disk too. The writer thread tries
        // again later.
        if self.save_kept_ids(&ids) {
            self.set_first_unsaved_id(committed);
        }
    }

    /// Adds the saved ids of removed events to `self.ids`.
    pub(super) fn load_kept_ids(&self) {
        let mut ids = Vec::new();
        for number in 0..NOTES {
            // Skip a damaged note. The stream reports the damage until an operator or a replica replaces the
            // note.
            if let Ok(Some(note)) = self.read_id_note(number) {
                ids.extend(id_notes::decode(&note));
            }
        }
        if ids.is_empty() {
            return;
        }
        let window_start = self.id_window_start();
        // If the journal can't be read, assume that it has removed nothing.
        let first_in_journal = self.tail().first_sequence().unwrap_or(0);
        // Saved ids don't count before `window_start`, and the stream knows those from `first_in_journal`
        // on. So only the ids in between are missing.
        let removed = window_start..first_in_journal;
        ids.retain(|id| removed.contains(&id.sequence));
        lock(&self.ids).add_earlier(&ids);
    }

    /// Saves the ids (`Options::keep_ids`) of the events that the journal's retention has removed. Returns
    /// false if some may still be unsaved. Only the writer calls this.
    pub(super) fn save_removed_ids(&self) -> bool {
        // With shared retention, the leader has saved the ids before it let their events be removed.
        if self.options.shares_retention || self.prefix_to_save().is_none() {
            return true;
        }
        let Ok(first_retained) = self.tail().first_sequence() else { return false };
        self.save_ids_below(first_retained);
        // `save_ids_below` doesn't report a failed save, so check how far the saved ids reach now.
        first_retained <= self.first_unsaved_id()
    }

    /// Saves the ids (`Options::keep_ids`) of all committed events when the stream closes. Retention runs
    /// until the journal has closed, so it may still remove any of these events.
    pub(super) fn save_kept_ids_at_close(&self) {
        // If replicas share their retention, the leader saves the ids before it lets their events be removed.
        if !self.options.shares_retention {
            self.save_ids_below(self.signal.committed());
        }
    }

    /// Saves the ids (`Options::keep_ids`) of the events below `keep_from`, so that retention can remove
    /// those events.
    ///
    /// Returns the first event that retention must keep for now. That is `keep_from`, or an earlier event if
    /// the save has to be put off.
    pub(super) fn save_ids_below(&self, keep_from: Sequence) -> Sequence {
        let Some(prefix) = self.prefix_to_save() else { return keep_from };
        let saved_below = self.first_unsaved_id();
        if keep_from <= saved_below {
            return keep_from;
        }
        // A publisher may hold this lock until the writer thread makes room in the queue. This may be the
        // writer thread, so waiting could deadlock. If the lock is taken, put the save off.
        let Some(locked_ids) = try_lock(&self.ids) else { return saved_below };
        let committed = self.signal.committed();
        let ids = locked_ids.plain_with_prefix(prefix, self.id_window_start()..committed);
        drop(locked_ids);

        // Not every event has an id with `prefix`. If the first unsaved id belongs to an event that retention
        // keeps, no save is needed yet.
        let first_to_save =
            ids.iter().find(|id| id.sequence >= saved_below).map_or(committed, |id| id.sequence);
        if first_to_save >= keep_from {
            self.set_first_unsaved_id(first_to_save);
        } else if self.save_kept_ids(&ids) {
            self.set_first_unsaved_id(committed);
        }
        // Let retention go on even if the save has failed, because the disk may be full and only retention
        // can free it. The ids are still in memory, so the next call tries again.
        keep_from
    }

    /// Returns the prefix of the ids to save, or `None` if there is none, or if events never expire.
    fn prefix_to_save(&self) -> Option<&'static str> {
        self.retention_period().and(self.options.kept_id_prefix)
    }

    /// Returns the oldest event whose id must outlive it.
    pub(super) fn id_window_start(&self) -> Sequence {
        self.signal.committed() - self.options.id_window
    }

    /// Returns the first event whose id may still have to be saved.
    fn first_unsaved_id(&self) -> Sequence {
        // The ids before `id_window_start` end with their events, so those never need a save.
        // Relaxed: the number guards no other data, and an outdated one only causes another save.
        self.first_unsaved_id.load(Ordering::Relaxed).max(self.id_window_start())
    }

    fn set_first_unsaved_id(&self, sequence: Sequence) {
        // Relaxed: the number guards no other data, and an outdated one only causes another save.
        self.first_unsaved_id.store(sequence, Ordering::Relaxed);
    }

    fn read_id_note(&self, number: usize) -> Result<Option<Vec<u8>>, Error> {
        let Some(note) = self.consumers.get(&id_notes::name(number)) else { return Ok(None) };
        Ok(note.load_snapshot()?.map(|(_, bytes)| bytes))
    }

    /// Whether `bytes` of ids fit on the disk without using the space that `leave_free` reserves. Returns
    /// true if the free space is unknown.
    ///
    /// On a full disk, the replicas need the reserved space to store their decision to remove old events.
    pub(crate) fn has_room_for_ids(&self, bytes: usize) -> bool {
        let space = DiskSpace::measure(&self.directory, self.options.leave_free);
        space.is_none_or(|space| space.has_room_for(bytes as u64))
    }

    /// Saves `ids`, and returns whether all of them are saved. They are spread over `NOTES` notes, and an
    /// id's sequence decides which note holds it.
    fn save_kept_ids(&self, ids: &[PlainId]) -> bool {
        let id_window = self.options.id_window;
        let needed_bytes = ROOM_FACTOR * ids.iter().map(|id| id.id.len()).sum::<usize>();
        let mut are_all_saved = true;
        for number in 0..NOTES {
            // Don't overwrite a damaged note. That would hide the loss of the ids that it held, and
            // replication would then overwrite the intact copies on other replicas too.
            let Ok(old_note) = self.read_id_note(number) else {
                are_all_saved = false;
                continue;
            };
            let ids_of_note = ids.iter().filter(|id| id_notes::number_of(id.sequence, id_window) == number);
            let new_note = id_notes::encode(ids_of_note);
            // Skip a note that has these ids already. Compare only the note's end, because the note may begin
            // with old ids that are no longer needed.
            if old_note.unwrap_or_default().ends_with(&new_note) {
                continue;
            }
            // Measure again for each note, because other streams may be saving their ids too.
            if !self.has_room_for_ids(needed_bytes) || self.write_id_note(number, &new_note).is_err() {
                return false;
            }
        }
        are_all_saved
    }

    fn write_id_note(&self, number: usize, bytes: &[u8]) -> Result<(), Error> {
        let note = self.consumers.get_or_add(&id_notes::name(number))?;
        note.save_snapshot(self.signal.committed(), bytes)?;
        self.notes.announce_save();
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use testkit::until;

    use super::*;
    use crate::{IdlePolicy, Message, Options, Retention, Stream};

    fn replica() -> Options {
        Options::new().keep(Retention::Size(1 << 30)).share_retention().keep_ids("route/")
    }

    fn publish(stream: &Stream, id: &str) -> Sequence {
        stream.publisher().publish(Message::new("").id(id)).expect("published").wait().expect("committed")
    }

    /// Returns the sequences of the ids in a note.
    fn saved(stream: &Stream, number: usize) -> Vec<Sequence> {
        let note = stream.core().read_id_note(number).expect("readable").unwrap_or_default();
        id_notes::decode(&note).iter().map(|id| id.sequence).collect()
    }

    #[test]
    fn a_new_leader_knows_the_ids_of_removed_events_and_forgets_those_of_lost_ones() {
        let scratch = tempfile::tempdir().expect("a directory");
        let stream = replica().standby().first_sequence(5).open(scratch.path()).expect("opened");
        let ids = [("route/removed", 4), ("route/lost", 7)];
        let ids = ids.map(|(id, sequence)| PlainId { sequence, id: id.into() });
        let note = stream.core().consumers.get_or_add(&id_notes::name(0)).expect("added");
        note.save_snapshot(8, &id_notes::encode(&ids)).expect("saved");
        stream.lead();
        assert_eq!(saved(&stream, 0), [4], "another event will get the sequence 7");
        assert_eq!(["route/removed", "route/lost"].map(|id| publish(&stream, id)), [4, 5]);
    }

    #[test]
    fn retention_waits_for_locked_ids_and_saves_them_once() {
        let scratch = tempfile::tempdir().expect("a directory");
        let stream = replica().open(scratch.path()).expect("opened");
        let core = stream.core();
        assert_eq!(["own", "route/a", "route/b"].map(|id| publish(&stream, id)), [0, 1, 2]);
        let locked = lock(&core.ids);
        assert_eq!(core.save_ids_below(2), 0);
        drop(locked);
        assert_eq!(core.save_ids_below(1), 1);
        assert_eq!(core.notes.saved(), 0, "no routed event expires yet");

        assert_eq!(core.save_ids_below(2), 2);
        assert_eq!(saved(&stream, 0), [1, 2]);
        let _locked = lock(&core.ids);
        assert_eq!(core.save_ids_below(3), 3, "the note has these ids already");
    }

    #[test]
    fn an_idle_stream_wakes_until_it_has_saved_the_ids_of_removed_events() {
        let scratch = tempfile::tempdir().expect("a directory");
        let moment = Duration::from_millis(1);
        let options = Options::new().keep(Retention::Age(moment)).keep_ids("route/");
        let policy = IdlePolicy::new(moment).expect("a thread");
        let stream = options.idle(policy).open(scratch.path()).expect("opened");
        let hold = stream.position("hold", 0).expect("a position");
        publish(&stream, "route/a");
        let locked = lock(&stream.core().ids);
        hold.advance(1);
        hold.store().expect("stored");
        until("the event to expire", || stream.first_sequence().expect("readable") == 1);
        until("the stream to go idle", || stream.idle_since().is_some());
        drop(locked);
        until("the id to be saved", || saved(&stream, 0) == [0]);
    }

    #[test]
    fn a_save_does_not_hide_a_damaged_note() {
        let scratch = tempfile::tempdir().expect("a directory");
        let stream = replica().id_window(14).open(scratch.path()).expect("opened");
        publish(&stream, "route/a");
        stream.core().save_ids_below(1);
        let path = scratch.path().join("consumers").join(id_notes::name(0)).join("snapshot");
        std::fs::write(path, "these bytes have no checksum").expect("written");
        publish(&stream, "route/b");
        assert_eq!(stream.core().save_ids_below(2), 2, "retention continues");
        assert!(stream.core().read_id_note(0).is_err());
        assert_eq!(saved(&stream, 1), [1]);
    }

    #[test]
    fn a_save_rewrites_only_the_note_with_the_new_ids() {
        let scratch = tempfile::tempdir().expect("a directory");
        let stream = replica().id_window(40).open(scratch.path()).expect("opened");
        let core = stream.core();
        for sequence in 0..100 {
            assert_eq!(publish(&stream, &format!("route/{sequence}")), sequence);
            core.save_ids_below(sequence + 1);
        }
        assert_eq!(core.notes.saved(), 100);
        let all: Vec<_> = (0..NOTES).flat_map(|number| saved(&stream, number)).collect();
        assert!((60..100).all(|sequence| all.contains(&sequence)), "{all:?}");
    }
}
