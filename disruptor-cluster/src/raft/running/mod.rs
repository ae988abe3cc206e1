//! The running node, and the tasks of its replicas. They gather facts, and carry out the layer `decisions`.
//!
//! A `Replica` knows only its own group and the connections. The `Node` has all replicas, so whatever needs
//! another group, such as the list of pipelines, takes the node as an argument.
//!
//! | module | purpose |
//! |---|---|
//! | `turns`, `returns` | the groups' timers, and the leaders that restart |
//! | `replica`, `node` | the state of one run of a replica, and what the groups share |
//! | `proposals`, `backlog`, `lease` | what a leader proposes, and whether its stages may act |
//! | `voters`, `rivals`, `watches` | how a leader changes the members, and looks after the other replicas |
//! | `upkeep`, `catch_up`, `heal` | keeps the log short, finishes a copy, and repairs damaged files |
//! | `history`, `founding`, `recovery` | begins a history: for a new group, or after a lost majority |
//! | `doubt`, `leaving` | what follows a copied disk, or a leave |
//! | `respond`, `leader_calls`, `list`, `list_calls` | responds to other nodes, calls leaders, and edits the list |
//! | `reads` | confirms a leader for linearizable reads |
//! | `following`, `election` | watches a leader, and searches for one |
//! | `group` | a replica's life, which starts the tasks above |
//! | `start`, `cluster` | starts a node, and runs it on a thread of its own |

mod backlog;
mod catch_up;
pub(super) mod cluster;
mod doubt;
mod election;
mod following;
mod founding;
mod group;
mod heal;
mod history;
mod leader_calls;
mod lease;
mod leaving;
mod list;
mod list_calls;
pub(super) mod node;
mod proposals;
pub(super) mod reads;
pub(super) mod recovery;
mod replica;
mod respond;
mod returns;
mod rivals;
mod sites;
mod start;
mod turns;
mod upkeep;
mod voters;
mod watches;
