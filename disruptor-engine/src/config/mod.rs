//! Configuration files in TOML, YAML or JSON, with errors that give the location and a fix.
//!
//! ```
//! use disruptor_engine::config::{ByteSize, Document, TimeSpan};
//!
//! #[derive(serde::Deserialize)]
//! #[serde(deny_unknown_fields)]
//! struct Gateway {
//!     timeout: TimeSpan,
//!     buffer: ByteSize,
//! }
//!
//! let document = Document::parse("gateway.toml", b"timeout = '10 ms'\nbuffer = '64 MiB'\n").unwrap();
//! let gateway: Gateway = document.get().unwrap();
//! assert_eq!((gateway.timeout.0.as_millis(), gateway.buffer.0), (10, 64 << 20));
//!
//! let document = Document::parse("gateway.toml", b"timeout = '10 ms'\nbufer = '64 MiB'\n").unwrap();
//! let error = document.get::<Gateway>().err().unwrap();
//! assert_eq!(error.to_string(), "gateway.toml:2:1: there is no key `bufer`\nhelp: write `buffer`");
//! ```

mod document;
mod engine;
mod format;
mod keep;
mod places;
mod problem;
mod untyped;

pub use disruptor_api::{ByteSize, CoreList, Cores, Problem, TimeSpan};
pub use document::Document;
pub use engine::{AgentConfig, AlertConfig, EngineConfig, StreamConfig};
pub use format::Format;
pub use keep::Keep;
pub use problem::ConfigError;

/// Returns the candidate that the user most likely meant, if one is close enough.
#[must_use]
pub fn closest<'a>(written: &str, candidates: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    // `waitStrategy` and `wait-strategy` mean `wait_strategy`.
    let plain = |text: &str| text.to_lowercase().replace(['-', '_', ' '], "");
    let wanted = plain(written);
    // About one edit is allowed for every three characters.
    let max_distance = wanted.chars().count() / 3;
    let with_distance = |candidate: &'a str| (candidate, strsim::osa_distance(&wanted, &plain(candidate)));
    let (best, distance) = candidates.into_iter().map(with_distance).min_by_key(|(_, distance)| *distance)?;
    (distance <= max_distance).then_some(best)
}

/// Formats names as a list in backticks, with "and" before the last one.
pub(crate) fn list<'a>(names: impl IntoIterator<Item = &'a str>) -> String {
    let names: Vec<_> = names.into_iter().map(|name| format!("`{name}`")).collect();
    match &names[..] {
        [] => String::new(),
        [one] => one.clone(),
        [some @ .., last] => format!("{} and {last}", some.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn closest_name_ignores_case_and_separators() {
        let names = ["wait_strategy", "size", "retention"];
        assert_eq!(closest("waitStrategy", names), Some("wait_strategy"));
        assert_eq!(closest("retenton", names), Some("retention"));
        assert_eq!(closest("colour", names), None);
    }
}
