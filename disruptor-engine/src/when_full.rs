//! The policy for an agent's full outbox, which both a program and its configuration can set.

/// What happens to a message that an agent publishes while the ring and the agent's outbox are full.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[cfg_attr(
    feature = "config",
    derive(serde::Serialize, serde::Deserialize, schemars::JsonSchema),
    serde(rename_all = "snake_case")
)]
pub enum WhenFull {
    /// [`Context::publish`](super::Context::publish) returns [`PublishError::Full`].
    // The text above goes into the JSON Schema, so only rustdoc gets the link's target.
    #[cfg_attr(doc, doc = "", doc = " [`PublishError::Full`]: crate::PublishError::Full")]
    #[default]
    Fail,
    /// The message is lost, and counted in [`AgentStatus::dropped`](crate::AgentStatus::dropped).
    Drop,
}
