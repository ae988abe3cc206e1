//! Finds the slots of one lap of the ring directly by their sequences.

use crate::Sequence;

/// A base address for one lap of the ring. For every sequence in that lap, the slot is at `base + sequence`,
/// so the producer doesn't have to compute `sequence % ring_size`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Lap(*mut ());

// SAFETY: this is an address, and nothing is read or written through it here.
unsafe impl Send for Lap {}
// SAFETY: as above.
unsafe impl Sync for Lap {}

impl Lap {
    /// A placeholder, used until the producer is created and knows its first lap.
    pub(crate) const NONE: Self = Self(std::ptr::null_mut());

    /// The lap of `sequence`, whose slot is `slot`.
    #[inline]
    pub(crate) fn new<E>(slot: *mut E, sequence: Sequence) -> Self {
        Self(slot.wrapping_sub(sequence as usize).cast())
    }

    /// The slot of a sequence of this lap.
    #[inline(always)]
    pub(crate) fn slot<E>(self, sequence: Sequence) -> *mut E {
        self.0.cast::<E>().wrapping_add(sequence as usize)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::progress::LAST;

    #[test]
    fn lap_finds_the_slots_of_all_its_sequences() {
        let mut ring = [0_u64; 16];
        let slots = ring.as_mut_ptr();
        for begin in [0, 16, 16_000, LAST - LAST % 16 - 16] {
            for of in 0..16 {
                let lap = Lap::new(slots.wrapping_add(of), begin + of as Sequence);
                for index in 0..16 {
                    assert_eq!(lap.slot(begin + index as Sequence), slots.wrapping_add(index), "{of}");
                }
            }
        }
    }
}
