//! Control messages: they travel in order with the other messages, so each takes effect at a definite
//! sequence.

use std::str::FromStr;

/// A command for an agent, which takes effect at a definite point between its messages. See
/// [`Engine::control`](super::Engine::control).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Control {
    /// Stop handling messages. They queue up until [`Resume`](Self::Resume) arrives.
    Pause,
    /// Continue after a pause.
    Resume,
    /// Stop after all earlier messages. The agent starts again only when the engine restarts.
    Drain,
    /// Recreate the agent, keeping its state. Its factory can then use a new configuration.
    Reload,
}

/// The kind of a control message in a stream. Its payload is [`text`].
pub(super) const KIND: &str = "disruptor.control";

const WORDS: [(&str, Control); 4] = [
    ("pause", Control::Pause),
    ("resume", Control::Resume),
    ("drain", Control::Drain),
    ("reload", Control::Reload),
];

impl Control {
    /// Returns the text of a control message for this agent, such as `pause risk`.
    pub(super) fn text(self, agent: &str) -> String {
        let word = WORDS.iter().find(|(_, control)| *control == self).expect("each has a word").0;
        format!("{word} {agent}")
    }

    /// Returns the command in a control message if it is addressed to this agent.
    pub(super) fn for_agent(payload: &[u8], agent: &str) -> Option<Self> {
        let (word, name) = str::from_utf8(payload).ok()?.split_once(' ')?;
        if name == agent { word.parse().ok() } else { None }
    }
}

impl FromStr for Control {
    type Err = String;

    fn from_str(word: &str) -> Result<Self, String> {
        let control = WORDS.iter().find(|(known, _)| *known == word).map(|(_, control)| *control);
        control
            .ok_or_else(|| format!("`{word}` is not a control message: use pause, resume, drain or reload"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_messages_reach_only_the_agent_that_they_name() {
        for (_, control) in WORDS {
            let text = control.text("risk");
            assert_eq!(Control::for_agent(text.as_bytes(), "risk"), Some(control));
            assert_eq!(Control::for_agent(text.as_bytes(), "risk_0"), None);
        }
        assert_eq!(Control::for_agent(b"stop risk", "risk"), None);
        assert!("stop".parse::<Control>().expect_err("unknown").contains("use pause"));
    }
}
