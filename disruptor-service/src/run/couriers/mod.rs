//! The I/O of [channels](crate::channels): what the sender's leader and the receiver's leader do.

pub(crate) mod courier;
mod receiver;

pub(crate) use receiver::{hold, is_quiet, receive};
