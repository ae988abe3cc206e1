//! The rules. Each file has one rule, with the messages of its findings.

pub(crate) mod conflict;
pub(crate) mod cycle;
pub(crate) mod input;
pub(crate) mod presence;
