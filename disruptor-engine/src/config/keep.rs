//! The journal's retention, as written in a configuration.

use std::fmt;
use std::str::FromStr;

use disruptor_api as api;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::Retention;

/// Which events are kept: `"all"`, a maximum age such as `"7 days"`, or a maximum size such as `"10 GiB"`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(from = "api::Retention", into = "api::Retention")]
pub struct Keep(pub Retention);

impl From<api::Retention> for Keep {
    fn from(retention: api::Retention) -> Self {
        // `api::Retention` is non-exhaustive, so the match needs a wildcard. The lint reports a new variant
        // that only the wildcard would match.
        #[deny(clippy::wildcard_enum_match_arm)]
        Self(match retention {
            api::Retention::Age(age) => Retention::Age(age),
            api::Retention::Size(bytes) => Retention::Size(bytes),
            api::Retention::All => Retention::All,
            _ => Retention::All,
        })
    }
}

impl From<Keep> for api::Retention {
    fn from(keep: Keep) -> Self {
        // A configuration has no word for `Snapshot`, so parsing one never gives that variant. If code has
        // set it, it is shown as `all`, which removes no events.
        match keep.0 {
            Retention::Age(age) => Self::Age(age),
            Retention::Size(bytes) => Self::Size(bytes),
            Retention::All | Retention::Snapshot => Self::All,
        }
    }
}

impl FromStr for Keep {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        text.parse::<api::Retention>().map(Self::from)
    }
}

impl fmt::Display for Keep {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        api::Retention::from(*self).fmt(f)
    }
}
