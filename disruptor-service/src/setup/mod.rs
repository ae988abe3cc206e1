//! What a program says before its services start.
//!
//! | module | contents |
//! |---|---|
//! | `builder` | the settings, and the start |
//! | `schemas` | the builder's methods for the contract |
//! | `reshard` | the builder's method that moves the states of a shard to other workers |
//! | `connect` | connects the channels of several services |

pub(crate) mod builder;
pub(crate) mod connect;
pub(crate) mod reshard;
pub(crate) mod schemas;
