//! Rejects replayed packets.
//!
//! A packet names the sessions of its sender and its receiver, and has a counter that the sender raises with
//! each packet.

use std::collections::HashMap;

/// How many senders a node remembers. Each restart of a node is a new sender.
const MAX_SENDERS: usize = 100_000;

/// How many packets a window covers: one for each bit of `Window::seen`.
const WINDOW_PACKETS: u64 = u128::BITS as u64;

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
    /// Records a packet's counter under its sender's `session`, and returns whether the packet is new. A
    /// packet counts as old if more than 127 later packets have overtaken it.
    pub(super) fn mark_received(&mut self, session: u64, counter: u64) -> bool {
        let window = self.0.entry(session).or_insert(Window { newest: counter, seen: 0 });
        if counter > window.newest {
            let steps = counter - window.newest;
            window.seen = if steps < WINDOW_PACKETS { window.seen << steps } else { 0 };
            window.newest = counter;
        }
        let age = window.newest - counter;
        if age >= WINDOW_PACKETS {
            return false;
        }
        let bit = 1_u128 << age;
        let is_new = window.seen & bit == 0;
        window.seen |= bit;
        is_new
    }

    /// Whether there are too many senders to track.
    ///
    /// Merely forgetting their counters would let replayed packets through. So the node must also start a new
    /// session, and thus reject all packets that are addressed to the old one.
    pub(super) fn has_too_many_senders(&self) -> bool {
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
            assert!(windows.mark_received(1, counter), "{counter}");
            assert!(!windows.mark_received(1, counter), "{counter} again");
        }
        assert!(!windows.mark_received(1, 5_872), "128 packets late");
        assert!(windows.mark_received(1, 5_873), "127 packets late");
        assert!(windows.mark_received(2, 5), "another sender");
        assert!(windows.mark_received(1, u64::MAX));
        assert!(!windows.mark_received(1, 0));
    }
}
