//! Where a ring lies, and what a process does with it.

use std::path::PathBuf;
use std::time::Duration;

/// What happens when the process of a stage, or that of the producer, dies.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[repr(u32)]
pub enum OnDeath {
    /// The pipeline waits until a process runs the stage again. The stage then goes on where it was, and gets
    /// up to a batch of events a second time.
    #[default]
    Hold = 0,
    /// The pipeline goes on without the stage, and holds nothing back for it. When a process runs it again,
    /// it gets the events from then on. For the producer this is the same as [`Hold`](Self::Hold).
    ///
    /// Only a stage that doesn't write to events can be skipped. A skipped filter lets every event pass.
    Skip = 1,
    /// The pipeline ends with the failure [`Died`](crate::Died), as when a handler fails.
    End = 2,
}

/// The name of a ring, and how a process uses it. A plain name is enough for most programs.
#[derive(Clone, Debug)]
#[must_use]
pub struct Options {
    pub(crate) name: String,
    pub(crate) folder: PathBuf,
    pub(crate) stages: Option<Vec<String>>,
    pub(crate) wait: Option<Duration>,
    pub(crate) on_death: Vec<(String, OnDeath)>,
    pub(crate) on_producer_death: OnDeath,
    pub(crate) discard: bool,
    pub(crate) users: Vec<u32>,
    pub(crate) mode: u32,
    pub(crate) group: Option<u32>,
}

/// Where rings lie unless a program says otherwise: a file system in memory.
pub(crate) const FOLDER: &str = "/dev/shm";

impl Options {
    /// Uses the ring with this name: letters, digits, `-`, `_` and `.`.
    pub fn new(name: impl Into<String>) -> Self {
        Self {
            name: name.into(),
            folder: FOLDER.into(),
            stages: None,
            wait: None,
            on_death: Vec::new(),
            on_producer_death: OnDeath::Hold,
            discard: false,
            users: Vec::new(),
            mode: 0o600,
            group: None,
        }
    }

    /// Keeps the ring's file in this folder instead of `/dev/shm`. It must be in a file system in memory
    /// (tmpfs); otherwise the system also writes the ring to a disk.
    pub fn folder(mut self, folder: impl Into<PathBuf>) -> Self {
        self.folder = folder.into();
        self
    }

    /// Runs only the stages with these names here, whatever handlers the others have. So one program can play
    /// every part. Without this, the process runs all stages whose handler isn't
    /// [`Elsewhere`](crate::Elsewhere).
    pub fn stages<N: Into<String>>(mut self, names: impl IntoIterator<Item = N>) -> Self {
        self.stages = Some(names.into_iter().map(Into::into).collect());
        self
    }

    /// Lets `attach` wait this long for the ring to be created, and an observer for its tap.
    pub fn wait(mut self, limit: Duration) -> Self {
        self.wait = Some(limit);
        self
    }

    /// Sets what happens when the process of this stage dies. Only `create` uses it, for a new ring.
    pub fn on_death(mut self, stage: impl Into<String>, then: OnDeath) -> Self {
        self.on_death.push((stage.into(), then));
        self
    }

    /// Returns what was last set for this stage.
    #[cfg(target_os = "linux")]
    pub(crate) fn on_death_of(&self, name: &str) -> OnDeath {
        self.on_death.iter().rev().find(|(stage, _)| stage == name).map_or(OnDeath::Hold, |(_, then)| *then)
    }

    /// Sets what happens when the process of the producer dies. Only `create` uses it, for a new ring.
    pub fn on_producer_death(mut self, then: OnDeath) -> Self {
        self.on_producer_death = then;
        self
    }

    /// Lets `create` replace a ring that dead processes have left, even if it has events that no stage has
    /// handled.
    pub fn discard(mut self) -> Self {
        self.discard = true;
        self
    }

    /// Also uses a ring or tap whose file belongs to the user with this id, and not only one of this
    /// process's user or of root. That user can then make this process do anything.
    pub fn trust_user(mut self, id: u32) -> Self {
        self.users.push(id);
        self
    }

    /// Sets the permissions of a new ring's or tap's file, whatever the umask is. The default is `0o600`;
    /// `0o660` lets the [group](Self::group) use it. Every process needs to read and write it, and can then
    /// make the others do anything.
    pub fn mode(mut self, mode: u32) -> Self {
        self.mode = mode;
        self
    }

    /// Gives a new ring's or tap's file to the group with this id, of which this process must be a member.
    pub fn group(mut self, id: u32) -> Self {
        self.group = Some(id);
        self
    }
}

impl From<&str> for Options {
    fn from(name: &str) -> Self {
        Self::new(name)
    }
}

impl From<String> for Options {
    fn from(name: String) -> Self {
        Self::new(name)
    }
}

impl From<&Self> for Options {
    fn from(options: &Self) -> Self {
        options.clone()
    }
}
