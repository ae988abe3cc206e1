//! The promises that a run checks.

use std::fmt;

use clap::ValueEnum;
use serde::{Deserialize, Serialize};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ValueEnum)]
pub(crate) enum Check {
    /// An acknowledged event is gone, although neither retention nor an operator has removed it
    Lost,
    /// One sequence names two events
    Changed,
    /// One event has two sequences, or two lines in the archive
    Doubled,
    /// There is an event that nobody has published
    Invented,
    /// An event precedes one that was acknowledged before it was sent
    Reordered,
    /// A reply or a query's answer differs from an earlier one, or from the model
    WrongReply,
    /// A linearizable query or read misses an answered write
    StaleRead,
    /// Two appends have passed the same condition
    Condition,
    /// A session's messages have a gap or a repeat
    Session,
    /// A group has skipped an event, delivered an acknowledged one, or lost its settings
    Group,
    /// A replica has removed events that a group or the retention keeps
    RemovedEarly,
    /// Two edits of one revision have both succeeded
    LostEdit,
    /// A leader that was replaced during a pause runs its effect for further calls
    LateEffect,
    /// During a deploy, a replica fails, an old call is refused, or a new call is logged too early or changed
    Deploy,
    /// A replica gives up its vote, although its disk is intact
    LostVote,
    /// The balances of the bank's partitions don't add up, or a transfer isn't credited exactly once
    Money,
    /// A remote standby votes or leads, or a write waits for it
    RemoteStandby,
    /// A rebalance has succeeded, but the replicas or the leaders aren't spread evenly
    Uneven,
    /// Servers that were to form one cluster have founded two, or a lost site takes events after its return
    TwoClusters,
    /// The faults have ended, but a server doesn't work
    Unavailable,
    /// The faults have ended, but the voters aren't the members, or aren't as many as `replicas` says
    Voters,
    /// The faults have ended, but a server keeps the files of a pipeline that it doesn't vote for
    LeftBehind,
    /// The faults have ended, but a replica lacks committed events
    Behind,
    /// The faults have ended, but a stage, an input, a group or a timer doesn't finish its work
    Stuck,
    /// A good majority runs, but takes no events
    MajorityStalls,
    /// A SIGTERM pauses the writes of a whole cluster for a second or more
    Handover,
    /// A server leads although its clock is far from the others
    WrongClock,
    /// The disks stay full, although retention could make room
    FullDisk,
    /// A server reports good health although it can't work
    FalseHealth,
    /// A replica that has lost acknowledged events is shown as a voter, without a warning
    FalseVoters,
    /// A replica is far behind, and its lag doesn't say so
    FalseLag,
    /// A command's exit code says that all is well, and it isn't
    FalseExit,
    /// A command fails although the cluster is whole
    CommandFailed,
    /// A reload ignores a valid configuration, or applies a part of an invalid one
    Reload,
    /// The leader changes without a cause
    LeaderMoved,
    /// A server drops a connection without saying so, or ignores its timeout
    Connection,
    /// A server panics, or exits without a cause
    Crash,
}

impl Check {
    /// Whether the model is of no use afterwards, so that the run ends.
    pub(super) fn ends_run(self) -> bool {
        use Check::*;
        matches!(
            self,
            Lost | Changed
                | Doubled
                | Invented
                | Money
                | TwoClusters
                | Unavailable
                | Voters
                | LeftBehind
                | Behind
                | Stuck
        )
    }
}

impl fmt::Display for Check {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.to_possible_value().expect("each has a name").get_name())
    }
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Finding {
    pub(crate) check: Check,
    pub(crate) text: String,
}

impl Finding {
    /// Whether both have the same check and begin with the same words, apart from names and numbers.
    pub(crate) fn resembles(&self, other: &Self) -> bool {
        const WORDS: usize = 4;
        let words = |text: &str| -> Vec<String> {
            let words = text.split(' ').filter(|word| word.chars().all(char::is_alphabetic));
            words.take(WORDS).map(str::to_owned).collect()
        };
        self.check == other.check && words(&self.text) == words(&other.text)
    }
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.check, self.text)
    }
}

pub(super) type Checked = Result<(), Finding>;

/// Returns a [`Finding`] unless a condition holds.
macro_rules! check {
    ($condition:expr, $check:ident, $($text:tt)+) => {
        if $condition {
            Ok(())
        } else {
            Err($crate::cluster::Finding { check: $crate::cluster::Check::$check, text: format!($($text)+) })
        }
    };
}

/// Returns a [`Finding`] from the enclosing function unless a condition holds.
macro_rules! ensure {
    ($($arguments:tt)+) => {
        $crate::cluster::finding::check!($($arguments)+)?
    };
}

pub(super) use {check, ensure};
