//! Rejects replayed packets.

use std::collections::HashMap;

/// How many senders a node remembers. Each restart of a node is a new sender.
const MAX_SENDERS: usize = 100_000;

/// The counters of the packets received from one sender.
struct Window {
    newest: u64,
    /// Bit `n` is set if the packet `newest - n` was received.
    seen: u128,
}

/// The window of each sender, during this node's current session.
#[derive(Default)]
pub(super) struct Windows(HashMap<u64, Window>);

impl Windows {
    /// Records a packet's counter, and returns whether the packet is new. A packet counts as old if more than
    /// 127 later packets have overtaken it.
    pub(super) fn is_new(&mut self, session: u64, counter: u64) -> bool {
        let window = self.0.entry(session).or_insert(Window { newest: counter, seen: 0 });
        if counter > window.newest {
            let ahead = (counter - window.newest).try_into().unwrap_or(u32::MAX);
            window.seen = window.seen.checked_shl(ahead).unwrap_or(0);
            window.newest = counter;
        }
        let behind = window.newest - counter;
        if behind >= u64::from(u128::BITS) {
            return false;
        }
        let bit = 1_u128 << behind;
        let new = window.seen & bit == 0;
        window.seen |= bit;
        new
    }

    /// Whether there are too many senders to track. The node must then start a new session, because it can
    /// forget the counters safely only once it rejects all packets for its old session.
    pub(super) fn is_full(&self) -> bool {
        self.0.len() >= MAX_SENDERS
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_packet_of_a_sender_counts_once_in_any_order() {
        let mut windows = Windows::default();
        for counter in [5, 3, 4, 140, 13, 6_000] {
            assert!(windows.is_new(1, counter), "{counter}");
            assert!(!windows.is_new(1, counter), "{counter} again");
        }
        assert!(!windows.is_new(1, 5_872), "128 packets late");
        assert!(windows.is_new(1, 5_873), "127 packets late");
        assert!(windows.is_new(2, 5), "another sender");
        assert!(windows.is_new(1, u64::MAX));
        assert!(!windows.is_new(1, 0));
    }
}
