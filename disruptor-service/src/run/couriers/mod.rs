//! The I/O of [channels](crate::channels): what the sender's leader and the receiver's leader do.
//!
//! A courier halts its channel only if both ends have proved by a commit that they lead. A leader that was
//! replaced has an old position or an old outbox, which would look like a restore.
//!
//! | module | contents |
//! |---|---|
//! | `courier` | the sender's thread for one channel |
//! | `receiver` | logs what couriers bring, and pauses that for a backup |

pub(crate) mod courier;
mod receiver;

pub(crate) use receiver::{has_no_channel_entry, hold_channels, receive};
