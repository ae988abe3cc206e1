//! What a replica should do, given what it knows. Nothing here does I/O or reads a clock, so each rule has
//! plain unit tests. The layer `running` gathers the facts, and carries out the results.
//!
//! | module | question |
//! |---|---|
//! | `election` | Does a replica without a leader follow, stand or wait? |
//! | `founding` | From which replica does a history begin? |
//! | `seeds` | Which nodes found a cluster that has no `peers`? |
//! | `voters` | Which change of the members comes next? |
//! | `rivals` | Does a second history have a leader, and which side stops? |
//! | `conflict` | Does the leader lack an entry that this replica has committed? |
//! | `heal` | What does a damaged replica need, and may it give up its vote? |
//! | `resolution` | Does `cluster resolve` promote a replica, begin a new history, or refuse? |

pub(super) mod conflict;
pub(super) mod election;
pub(super) mod founding;
pub(super) mod heal;
pub(super) mod resolution;
pub(super) mod rivals;
pub(super) mod seeds;
pub(super) mod voters;
