//! The connections between nodes, and the calls that replicas send over them. The layer `running` responds.
//!
//! | module | purpose |
//! |---|---|
//! | `frames`, `link` | the frames on one connection, and its calls and replies |
//! | `greeting` | how a connection begins |
//! | `peers`, `addresses` | the nodes that are connected, and the addresses that outlast a restart |
//! | `seeds` | finds the other nodes, if the settings name no peers |
//! | `endpoint`, `connect` | this node's end of all connections, and how it dials and accepts them |
//! | `watchers` | the followers that have a call open to a leader |
//! | `network`, `appends` | openraft's calls to the other replicas |
//! | `origin` | copies a leader's stream to a replica that is behind |

pub(super) mod addresses;
pub(super) mod appends;
pub(super) mod connect;
pub(super) mod endpoint;
pub(super) mod frames;
pub(super) mod greeting;
pub(super) mod link;
pub(super) mod network;
pub(super) mod origin;
pub(super) mod peers;
mod seeds;
pub(super) mod watchers;
