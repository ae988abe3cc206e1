//! The declaration that both programs share.

use disruptor_ipc::{Shareable, Text};
use disruptor_pipeline::disruptor;

/// The event.
#[derive(Shareable, Default)]
pub struct Order {
    /// In cents.
    pub price: u64,
    /// At most 12 bytes, which lie in the event itself.
    pub symbol: Text<12>,
}

disruptor! {
    /// The pipeline.
    pub struct Orders;
    event: Order;
    ring: 1 << 12;
    < journal -> risk >
}
