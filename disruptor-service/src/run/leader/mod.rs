//! The entries that the live leader writes by itself.
//!
//! | module | contents |
//! |---|---|
//! | `own_calls` | ticks, scheduled calls and follow-up calls |
//! | `sessions` | the ends of sessions, and what their clients have received |
//! | `deliveries` | what the receivers of channels have confirmed |
//! | `leading` | what they write with, and when they run again |

mod deliveries;
mod leading;
mod own_calls;
mod sessions;

pub(super) use deliveries::DeliveryWriter;
pub(super) use leading::Leading;
pub(super) use own_calls::OwnCalls;
pub(super) use sessions::SessionWriter;
