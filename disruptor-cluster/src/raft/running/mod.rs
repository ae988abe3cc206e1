//! The running node.

pub(super) mod election;
pub(super) mod embedded;
pub(super) mod founding;
pub(super) mod group;
pub(super) mod heal;
pub(super) mod lease;
pub(super) mod leaving;
pub(super) mod node;
pub(super) mod proposals;
pub(super) mod recovery;
pub(super) mod registry;
pub(super) mod replica;
pub(super) mod respond;
pub(super) mod rivals;
pub(super) mod upkeep;
pub(super) mod voters;
