//! The slots of the ring, in which events wait for the journal.

/// The maximum size of an event that a slot stores inline. Small events are then adjacent in memory.
const INLINE_BYTES: usize = 160;

/// The maximum heap capacity that a slot keeps for its next large event. Larger buffers are released.
const MAX_KEPT_BYTES: usize = 64 << 10;

/// A slot of the ring, with one encoded event.
#[derive(Debug)]
pub(crate) struct Slot {
    /// The length of the event in `small`, or [`LARGE`].
    length: u8,
    small: [u8; INLINE_BYTES],
    large: Vec<u8>,
}

/// The value of `length` that marks an event as stored in `large`.
const LARGE: u8 = u8::MAX;

const _: () = assert!(INLINE_BYTES < LARGE as usize);

impl Slot {
    pub(crate) fn new() -> Self {
        Self { length: 0, small: [0; INLINE_BYTES], large: Vec::new() }
    }

    pub(crate) fn set(&mut self, event: &[u8]) {
        if let Some(small) = self.small.get_mut(..event.len()) {
            small.copy_from_slice(event);
            self.length = event.len() as u8;
        } else {
            self.set_large(event);
        }
    }

    #[cold]
    fn set_large(&mut self, event: &[u8]) {
        if self.large.capacity() > MAX_KEPT_BYTES && event.len() <= MAX_KEPT_BYTES {
            self.large = Vec::new();
        }
        self.large.clear();
        self.large.extend_from_slice(event);
        self.length = LARGE;
    }

    pub(crate) fn get(&self) -> &[u8] {
        if self.length == LARGE { &self.large } else { &self.small[..self.length.into()] }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slot_gives_back_events_of_any_length() {
        let mut slot = Slot::new();
        for length in
            [0, 1, INLINE_BYTES, INLINE_BYTES + 1, MAX_KEPT_BYTES + 1, 5, INLINE_BYTES + 1, 254, 255, 256]
        {
            let event = vec![length as u8; length];
            slot.set(&event);
            assert_eq!(slot.get(), event);
        }
        assert!(slot.large.capacity() <= MAX_KEPT_BYTES);
    }
}
