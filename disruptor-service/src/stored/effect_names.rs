//! How the stored data names an effect.

use twox_hash::XxHash64;

pub(crate) const EFFECT_PREFIX: &str = "effect-";

/// The note with the ids of the leader's effects, one on each line. Builds without a manifest read it, too.
pub(crate) const NOTE: &str = "effects";

/// Returns the number that stands for the effect with this id in the log. A follow-up call, which an effect
/// makes to its own service, stores that number as its origin.
pub(crate) fn origin_of(id: &str) -> u64 {
    XxHash64::oneshot(0, id.as_bytes())
}

/// Returns the name of the stored position that says how far an effect has got in the log.
/// Names of positions must be ASCII, so other characters are escaped: `café` becomes `effect-caf-e9`.
pub(crate) fn position_name(effect_id: &str) -> String {
    let escape = |letter: char| match letter {
        'a'..='z' | 'A'..='Z' | '0'..='9' | '_' => letter.to_string(),
        _ => format!("-{:x}", u32::from(letter)),
    };
    EFFECT_PREFIX.to_owned() + &effect_id.chars().map(escape).collect::<String>()
}
