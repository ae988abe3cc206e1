//! Frees the buffers that large inputs and replies leave in the ring, and limits how many are in it.
//!
//! A slot keeps its buffers for the next call, so that small calls allocate nothing. Without this module, a
//! ring would therefore grow to its size times the largest call. The size of a reply is known only after the
//! stages have run, so the feeder assumes that it is like the recent ones, and the collector corrects that.

use std::collections::BTreeMap;
use std::sync::Mutex;

use disruptor_engine::memory::{Account, Use};

use crate::base::allowance::Allowance;
use crate::base::relaxed::Flag;
use crate::base::sync::lock;

/// A slot keeps the buffers of a call of up to this size, or less if the budget is small.
const MAX_KEPT_BYTES: usize = 16 << 10;

/// A reply is in its slot, and in the copy for its caller.
pub(crate) const REPLY_COPIES: usize = 2;

pub(crate) struct LargeSlots {
    ring_size: usize,
    /// A call above this size is large.
    pub(crate) kept_bytes: usize,
    /// False while `inner` has no slots, so that small calls take no lock.
    has_any: Flag,
    inner: Mutex<Inner>,
}

struct Inner {
    /// By the slot's index in the ring.
    sizes: BTreeMap<usize, Size>,
    bytes: usize,
    allowance: Allowance,
}

#[derive(Clone, Copy, Default)]
struct Size {
    input: usize,
    reply: usize,
}

impl Size {
    fn total(self) -> usize {
        self.input + REPLY_COPIES * self.reply
    }
}

/// What the feeder may do next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Room {
    /// Publish large calls until they have this many bytes.
    Bytes(usize),
    /// Wait until this many slots are free.
    AfterFreeSlots(usize),
}

impl LargeSlots {
    /// `has_buffers` is false if the event owns no memory outside its slot.
    pub(crate) fn new(account: &Account, ring_size: usize, has_buffers: bool) -> Self {
        let affordable = account.share(Use::Slots) / 2 / ring_size;
        let allowance = Allowance::new(account, Use::Slots, usize::MAX);
        Self {
            ring_size,
            kept_bytes: if has_buffers { affordable.min(MAX_KEPT_BYTES) } else { usize::MAX },
            has_any: Flag::default(),
            inner: Mutex::new(Inner { sizes: BTreeMap::new(), bytes: 0, allowance }),
        }
    }

    /// Records a large call. `slot` counts the slots since the start of the run.
    #[cold]
    pub(crate) fn note_call(&self, slot: usize, input: usize, expected_reply: usize) {
        self.change(slot, |size| {
            *size = Size { input: size.input.max(input), reply: size.reply.max(expected_reply) };
        });
    }

    /// Records a large reply. Call this before the slot is released.
    #[cold]
    pub(crate) fn note_reply(&self, slot: usize, reply: usize) {
        self.change(slot, |size| size.reply = size.reply.max(reply));
    }

    fn change(&self, slot: usize, change: impl FnOnce(&mut Size)) {
        let inner = &mut *lock(&self.inner);
        let size = inner.sizes.entry(slot % self.ring_size).or_default();
        inner.bytes -= size.total();
        change(size);
        inner.bytes += size.total();
        inner.allowance.count(inner.bytes);
        self.has_any.set(true);
    }

    #[inline]
    pub(crate) fn has_any(&self) -> bool {
        self.has_any.get()
    }

    /// Forgets the large slots among the `free` ones that follow the `published` ones. Returns their offsets
    /// from the first free slot, and the room that the ring has once the caller has emptied them.
    pub(crate) fn take_free(&self, published: usize, free: usize) -> (Vec<usize>, Room) {
        let offset = |index: usize| (index + self.ring_size - published % self.ring_size) % self.ring_size;
        let inner = &mut *lock(&self.inner);
        let mut offsets = Vec::new();
        for (index, size) in inner.sizes.extract_if(.., |index, _| offset(*index) < free) {
            inner.bytes -= size.total();
            offsets.push(offset(index));
        }
        self.has_any.set(!inner.sizes.is_empty());
        let limit = inner.allowance.count(inner.bytes);
        let room = match inner.sizes.keys().map(|index| offset(*index)).min() {
            Some(oldest) if inner.bytes >= limit => Room::AfterFreeSlots(oldest + 1),
            _ => Room::Bytes(limit - inner.bytes),
        };
        (offsets, room)
    }
}

#[cfg(test)]
mod tests {
    use disruptor_engine::memory::Budget;

    use super::*;

    #[test]
    fn a_slot_counts_until_its_latest_call_has_passed() {
        const MIB: usize = 1 << 20;
        let account = Budget::new(64 * MIB).account("a");
        let slots = LargeSlots::new(&account, 8, true);
        slots.note_call(7, 3 * MIB, 0);
        slots.note_reply(9, MIB);
        assert_eq!(slots.take_free(10, 5), (vec![], Room::AfterFreeSlots(6)));
        assert_eq!(slots.take_free(10, 6), (vec![5], Room::Bytes(2 * MIB)));
        // The ring has gone round, and the stages are at another call in the slot with the large reply.
        assert_eq!(slots.take_free(18, 7), (vec![], Room::Bytes(2 * MIB)));
        assert_eq!(slots.take_free(18, 8), (vec![7], Room::Bytes(4 * MIB)));
        assert!(!slots.has_any() && account.used(Use::Slots) == 0);
    }
}
