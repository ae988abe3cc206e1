//! Errors, each naming the process or the stage that it concerns.

use std::fmt;
use std::io;
use std::path::PathBuf;
use std::time::Duration;

use disruptor_runtime::SpawnError;
use thiserror::Error;

/// The hint that is shown when a ring's file has been removed.
pub(crate) const REMOVED: &str = "the ring's file was removed, so no process can attach: restart all processes; \
    systemd removes a user's files in /dev/shm at logout unless logind.conf has `RemoveIPC=no`";

/// Why a process can't use a ring. Nothing in the ring has changed.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum Error {
    /// The name isn't valid as a file name.
    #[error("a ring can't be called {name:?}: use 1 to 200 letters, digits, `-`, `_` and `.`")]
    Name {
        /// The name.
        name: String,
    },
    /// There is no such ring.
    #[error(
        "there is no ring `{ring}`: start the process that creates it first, or wait for the ring with \
         `Options::wait`. If that process is already running, the ring's file was removed: restart the \
         process"
    )]
    NoRing {
        /// The ring's name.
        ring: String,
    },
    /// The ring's file was removed while it was in use.
    #[error("ring `{ring}`: {REMOVED}")]
    Removed {
        /// The ring's name.
        ring: String,
    },
    /// Another process owns the producer or the stage.
    #[error("ring `{ring}`: {owner}; {}", how_to_get_part(.owner))]
    Owned {
        /// The ring's name.
        ring: String,
        /// The owner.
        owner: Owner,
    },
    /// The ring was created by a process with a different declaration.
    #[error(
        "ring `{ring}` was created with a different declaration: it has `{there}`, but this process has \
         `{here}`; build all processes from the same source, and stop the old build's processes; \
         `Options::discard` or `disruptor ring clean` discards the events that they leave behind"
    )]
    Differs {
        /// The ring's name.
        ring: String,
        /// The first line that differs, as stored in the ring.
        there: String,
        /// The corresponding line in this process's declaration.
        here: String,
    },
    /// The ring's stream has ended, and a stage hasn't handled the last events yet.
    #[error(
        "ring `{ring}` has ended, but stage `{stage}` has {events} events left: wait for it, restart its \
         process, or discard the events with `Options::discard`"
    )]
    Unfinished {
        /// The ring's name.
        ring: String,
        /// The stage.
        stage: String,
        /// How many events it hasn't handled.
        events: usize,
    },
    /// The ring's stream has ended.
    #[error("ring `{ring}` has ended: start the process that creates it")]
    Ended {
        /// The ring's name.
        ring: String,
    },
    /// There is no such stage.
    #[error("the pipeline has no stage `{stage}`: its stages are {}", .known.join(", "))]
    NoStage {
        /// The name.
        stage: String,
        /// The names of all stages.
        known: Vec<String>,
    },
    /// A shard worker has died, and may have left a field half written, with an invalid value. The field
    /// can't be repaired, because there is no way to tell which events the dead worker was handling.
    #[error(
        "ring `{ring}`: stage `{stage}` has several workers, and the worker that died may have left \
         `{field}` half written: let such a stage write only numbers, or discard the ring with \
         `Options::discard`"
    )]
    HalfWritten {
        /// The ring's name.
        ring: String,
        /// The stage.
        stage: String,
        /// The field.
        field: String,
    },
    /// A stage would continue in the middle of the stream with a new handler.
    #[error(
        "ring `{ring}`: stage `{stage}` would continue without what its handler kept of earlier events; \
         if it needs none of that, add `Options::resume`, and otherwise recover it in a new ring with \
         `OnDeath::End` and `Options::discard`"
    )]
    StateLost {
        /// The ring's name.
        ring: String,
        /// The stage.
        stage: String,
    },
    /// [`OnDeath::Skip`](crate::OnDeath::Skip) was chosen for a stage that writes to events.
    #[error(
        "stage `{stage}` can't be skipped: it writes (`{access}`), and its death could leave an event half \
         written; choose `OnDeath::Hold` or `OnDeath::End`"
    )]
    SkipsWriter {
        /// The stage.
        stage: String,
        /// The first entry in the stage's argument list that gives write access.
        access: String,
    },
    /// The process of a tap has died.
    #[error("tap `{tap}`: its process {pid} has died; start it again, and open a new observer")]
    TapDied {
        /// The tap's name.
        tap: String,
        /// The process.
        pid: u32,
    },
    /// Too many observers have asked the pipeline to wait for them.
    #[error(
        "tap `{ring}`: {most} observers already hold back the pipeline, which is the maximum: stop one of \
         them, or let this observer miss events"
    )]
    TooManyObservers {
        /// The tap's name.
        ring: String,
        /// The maximum number of such observers.
        most: usize,
    },
    /// Some stages haven't attached yet.
    #[error("ring `{ring}` isn't ready after {waited:?}: {}", list(.missing))]
    NotReady {
        /// The ring's name.
        ring: String,
        /// How long the call waited.
        waited: Duration,
        /// The stages that no live process runs.
        missing: Vec<Missing>,
    },
    /// The file isn't a ring, or is a ring of another version.
    #[error("{} is not a ring of this version: {reason}", .file.display())]
    NotARing {
        /// The file.
        file: PathBuf,
        /// What is wrong with it.
        reason: &'static str,
    },
    /// The file belongs to another user.
    #[error(
        "{} belongs to the user with id {user}: run as that user, choose another name or directory, or \
         trust that user with `Options::trust_user`",
        .file.display()
    )]
    OtherUser {
        /// The file.
        file: PathBuf,
        /// The id of the user who owns it.
        user: u32,
    },
    /// The pipeline's threads couldn't start.
    #[error(transparent)]
    Spawn(#[from] SpawnError),
    /// An OS call failed.
    #[error("ring `{ring}`: can't {action}: {source}")]
    System {
        /// The ring's name.
        ring: String,
        /// The operation that failed.
        action: &'static str,
        /// The OS error.
        source: io::Error,
    },
}

/// A process, and the part of a ring (the producer or a stage) that it owns.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Owner {
    /// The stage, with the number of the worker for a shard: `work[2]`. `None` for the producer.
    pub stage: Option<String>,
    /// The id of the current or last owner process, or 0 if there was none.
    pub pid: u32,
    /// Whether the process is alive.
    pub status: Status,
    /// True if the ring's file was removed, so that no new process can take over this producer or stage.
    pub is_cut_off: bool,
}

/// The status of the process that runs the producer or a stage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(
    feature = "testing",
    derive(serde::Serialize, serde::Deserialize),
    serde(rename_all = "snake_case")
)]
#[non_exhaustive]
pub enum Status {
    /// No process has run this producer or stage yet.
    Absent,
    /// The process is alive.
    Alive,
    /// The process is alive, but stopped by a signal.
    Stopped,
    /// The process has left the ring.
    Left,
    /// The process died without leaving the ring.
    Dead,
    /// The process died, and the pipeline continues without the stage.
    Skipped,
}

impl Status {
    /// True if a live process runs this producer or stage.
    #[must_use]
    pub fn is_alive(self) -> bool {
        matches!(self, Self::Alive | Self::Stopped)
    }
}

/// A stage that no live process runs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Missing {
    /// The stage.
    pub stage: String,
    /// The process that ran it last; 0 if there was none.
    pub pid: u32,
}

/// The pipeline has ended because a stage's process has died. This error is the cause of the pipeline's
/// [`Failure`](disruptor_runtime::Failure); get it with `downcast_ref::<Died>()`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[error("its process {pid} has died")]
pub struct Died {
    /// The process.
    pub pid: u32,
}

impl fmt::Display for Owner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.stage {
            Some(stage) => write!(f, "stage `{stage}` ")?,
            None => f.write_str("its producer ")?,
        }
        match self.status {
            Status::Absent => f.write_str("has no process yet"),
            Status::Alive => write!(f, "is in process {}", self.pid),
            Status::Stopped => write!(f, "is in process {}, which is stopped", self.pid),
            Status::Left => write!(f, "was in process {}, which has left", self.pid),
            Status::Dead => write!(f, "was in process {}, which has died", self.pid),
            Status::Skipped => write!(f, "is skipped, as its process {} has died", self.pid),
        }
    }
}

impl fmt::Display for Missing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.pid {
            0 => write!(f, "no process runs `{}` yet", self.stage),
            pid => write!(f, "process {pid}, which ran `{}`, has exited", self.stage),
        }
    }
}

/// Returns the hint for [`Error::Owned`].
fn how_to_get_part(owner: &Owner) -> &'static str {
    if owner.status.is_alive() {
        "stop that process first, or let it keep this role (`Elsewhere`, `Options::stages`)"
    } else {
        "another process is temporarily holding this role, and may be suspended: resume it or kill it \
         (`disruptor ring inspect` shows the processes), and retry"
    }
}

fn list(missing: &[Missing]) -> String {
    missing.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}
