//! The running node, and the tasks of its replicas. They gather facts, and carry out the layer `decisions`.
//!
//! A `Replica` knows only its own group and the connections. The `Node` has all replicas, so whatever needs
//! another group, such as the list of pipelines, takes the node as an argument.
//!
//! | module | purpose |
//! |---|---|
//! | `turns`, `returns`, `registry` | the groups' timers, the leaders that restart, and the list's copy |
//! | `replica`, `node` | the state of one run of a replica, and what the groups share |
//! | `proposals`, `lease` | what a leader proposes, and whether its stages may act |
//! | `voters`, `rivals`, `watches` | how a leader changes the members, and looks after the other replicas |
//! | `upkeep`, `catch_up`, `heal` | keeps the log short, finishes a copy, and repairs damaged files |
//! | `resolve`, `recovery`, `doubt`, `leaving` | what follows a lost majority, a copied disk, or a leave |
//! | `respond`, `leader_calls`, `list` | responds to other nodes, calls leaders, and edits the list |
//! | `reads` | confirms a leader for linearizable reads |
//! | `following`, `founding`, `election` | watches a leader, begins a group, and searches for a leader |
//! | `group` | a replica's life, which starts the tasks above |
//! | `start`, `cluster` | starts a node, and runs it on a thread of its own |

mod catch_up;
pub(super) mod cluster;
mod doubt;
mod election;
mod following;
mod founding;
mod group;
mod heal;
mod leader_calls;
mod lease;
mod leaving;
mod list;
pub(super) mod node;
mod proposals;
pub(super) mod reads;
pub(super) mod recovery;
mod registry;
mod replica;
mod resolve;
mod respond;
mod returns;
mod rivals;
mod start;
mod turns;
mod upkeep;
mod voters;
mod watches;
