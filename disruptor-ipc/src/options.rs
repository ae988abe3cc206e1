//! Where a ring is stored, and what a process does with it.

use std::path::PathBuf;
use std::time::Duration;

/// What happens when the process of a stage or of the producer dies.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[repr(u32)]
pub enum OnDeath {
    /// The pipeline waits until a process runs the stage again. The stage then resumes at its last position,
    /// and up to one batch of events is redelivered. A handler that holds data needs [`Options::resume`].
    #[default]
    Hold = 0,
    /// The pipeline continues without the stage, and doesn't keep events for it. When the stage is restarted,
    /// it receives only the events from that point on. For the producer, this policy is the same as
    /// [`Hold`](Self::Hold).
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
    pub(crate) resumes: bool,
    pub(crate) discard: bool,
    pub(crate) replace: bool,
    pub(crate) users: Vec<u32>,
    pub(crate) mode: u32,
    pub(crate) group: Option<u32>,
}

/// The default directory for rings: an in-memory file system.
pub(crate) const DEFAULT_DIRECTORY: &str = "/dev/shm";

impl Options {
    /// Uses the ring with this name: letters, digits, `-`, `_` and `.`.
    pub fn new(name: impl Into<String>) -> Self {
        Self {
            name: name.into(),
            folder: DEFAULT_DIRECTORY.into(),
            stages: None,
            wait: None,
            on_death: Vec::new(),
            on_producer_death: OnDeath::Hold,
            resumes: false,
            discard: false,
            replace: false,
            users: Vec::new(),
            mode: 0o600,
            group: None,
        }
    }

    /// Keeps the ring's file in this directory instead of `/dev/shm`. It must be on an in-memory file system
    /// (tmpfs); otherwise the kernel also writes the ring to disk.
    pub fn folder(mut self, folder: impl Into<PathBuf>) -> Self {
        self.folder = folder.into();
        self
    }

    /// Runs only the named stages in this process, even if other stages have handlers. This lets the same
    /// program run any of the stages. By default, the process runs all stages whose handler isn't
    /// [`Elsewhere`](crate::Elsewhere).
    pub fn stages<N: Into<String>>(mut self, names: impl IntoIterator<Item = N>) -> Self {
        self.stages = Some(names.into_iter().map(Into::into).collect());
        self
    }

    /// Sets how long `attach` waits for the ring to be created, and how long an observer waits for its tap.
    pub fn wait(mut self, limit: Duration) -> Self {
        self.wait = Some(limit);
        self
    }

    /// Sets what happens when this stage's process dies. This option applies only when `create` creates a new
    /// ring.
    pub fn on_death(mut self, stage: impl Into<String>, then: OnDeath) -> Self {
        self.on_death.push((stage.into(), then));
        self
    }

    /// Returns the policy that was most recently set for this stage.
    #[cfg(target_os = "linux")]
    pub(crate) fn on_death_of(&self, name: &str) -> OnDeath {
        self.on_death.iter().rev().find(|(stage, _)| stage == name).map_or(OnDeath::Hold, |(_, then)| *then)
    }

    /// Sets what happens when the producer's process dies. This option applies only when `create` creates a
    /// new ring.
    pub fn on_producer_death(mut self, then: OnDeath) -> Self {
        self.on_producer_death = then;
        self
    }

    /// Lets this process take over stages whose handlers hold data. Use it if that data doesn't depend on
    /// earlier events, as a socket doesn't, or if the handlers restore it themselves.
    pub fn resume(mut self) -> Self {
        self.resumes = true;
        self
    }

    /// Lets `create` replace a ring that dead processes have left behind, even if it has unhandled events.
    pub fn discard(mut self) -> Self {
        self.discard = true;
        self
    }

    /// Lets `create` replace a ring even if live processes are using it. Those processes keep the old ring.
    /// This option is for `disruptor-service`, which has its own lock, and tells those processes to detach.
    #[doc(hidden)]
    pub fn replace(mut self) -> Self {
        self.replace = true;
        self
    }

    /// Also accepts a ring or tap whose file is owned by the user with this id. By default, the owner must be
    /// this process's user or root. A trusted user can take full control of this process.
    pub fn trust_user(mut self, id: u32) -> Self {
        self.users.push(id);
        self
    }

    /// Sets the file permissions of a new ring or tap, regardless of the umask. The default is `0o600`;
    /// `0o660` also gives access to the [group](Self::group). Every process needs read and write access, and
    /// a process with that access can take full control of the other processes.
    pub fn mode(mut self, mode: u32) -> Self {
        self.mode = mode;
        self
    }

    /// Sets the group of a new ring's or tap's file. This process must be a member of that group.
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
