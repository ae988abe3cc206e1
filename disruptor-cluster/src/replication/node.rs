//! The thread of a replicated stream.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use disruptor_engine::replica::{self, Source};
use disruptor_engine::{ConsumeError, Options, Sequence, Stream};
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

use super::log::Log;
use super::place::Place;
use super::talk::Talk;
use super::{Command, Consistency, Host, REPLICATE, Role, Status};
use crate::{Cluster, Error};

/// The pause after a problem.
pub(super) const PAUSE: Duration = Duration::from_millis(250);

/// The longest time for which this node asks the leader to hand over.
const LONGEST: Duration = Duration::from_secs(3600);

/// The bytes that a message has beside an event: the record's head and the message's headers.
const OVERHEAD: usize = 1024;

/// One node's part in a replicated stream.
pub(super) struct Node {
    pub(super) cluster: Arc<Cluster>,
    name: String,
    id: u64,
    directory: PathBuf,
    options: Options,
    consistency: Consistency,
    pub(super) host: Box<dyn Host>,
    pub(super) commands: mpsc::Receiver<Command>,
    status: watch::Sender<Status>,
    pub(super) talk: Talk,
    /// Whether the host has the stream.
    is_given: bool,
    /// Until when this node asks the leader to hand over. It outlasts errors, which open the stream again.
    asks_until: Instant,
}

/// What must happen to the stream next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Next {
    /// Open it as a standby.
    Open,
    /// Cut it off at this event first: another node has given later sequences to other events.
    Cut(Sequence),
    /// Begin a new copy with this event: the leader no longer has those in between.
    Anew(Sequence),
    /// Lead it, now that the log says so.
    Lead,
    /// End.
    Stop,
}

impl Node {
    #[expect(clippy::too_many_arguments, reason = "it is called once, with what the user gave")]
    pub(super) fn new(
        cluster: &Arc<Cluster>,
        (name, id): (&str, u64),
        directory: &Path,
        options: Options,
        consistency: Consistency,
        host: Box<dyn Host>,
        commands: mpsc::Receiver<Command>,
        status: watch::Sender<Status>,
    ) -> Self {
        Self {
            talk: Talk::new(cluster, name),
            cluster: Arc::clone(cluster),
            name: name.to_owned(),
            id,
            directory: directory.to_owned(),
            options,
            consistency,
            host,
            commands,
            status,
            is_given: false,
            asks_until: Instant::now(),
        }
    }

    pub(super) fn directory(&self) -> &Path {
        &self.directory
    }

    pub(super) fn is_quorum(&self) -> bool {
        self.consistency == Consistency::Quorum
    }

    /// Changes the status that others see.
    pub(super) fn tell(&self, change: impl FnOnce(&mut Status)) {
        self.status.send_if_modified(|status| {
            let before = status.clone();
            change(status);
            *status != before
        });
    }

    /// Makes this node ask the leader to hand over, until it leads or the limit has passed.
    pub(super) fn want_to_lead(&mut self, limit: Duration) {
        self.asks_until = Instant::now() + limit.min(LONGEST);
    }

    pub(super) fn wants_to_lead(&self) -> bool {
        Instant::now() < self.asks_until
    }

    /// Reports a problem, and waits a little. Returns whether the node should stop.
    pub(super) async fn pause(&mut self, problem: &Error) -> bool {
        self.tell(|status| status.problem = Some(problem.to_string()));
        let command = tokio::time::timeout(PAUSE, self.commands.recv()).await;
        if let Ok(Some(Command::Promote(limit))) = command {
            self.want_to_lead(limit);
        }
        matches!(command, Ok(None | Some(Command::Stop(_))))
    }

    /// Follows and leads until the node is stopped.
    pub(super) async fn run(mut self) {
        let mut next = Next::Open;
        while next != Next::Stop {
            match self.serve(&mut next).await {
                Ok(then) => next = then,
                Err(error) => {
                    if self.pause(&error).await {
                        next = Next::Stop;
                    }
                }
            }
        }
    }

    /// Opens the stream, and uses it until its files must be changed.
    async fn serve(&mut self, first: &mut Next) -> Result<Next, Error> {
        let log = Log::open(&self.cluster, &self.name, self.id).await?;
        self.forget_other_log()?;
        match *first {
            Next::Cut(to) => match replica::cut(&self.directory, &self.options, to) {
                // Retention has removed everything that could stay.
                Err(ConsumeError::Gone { .. }) => self.begin_anew(to)?,
                cut => cut?,
            },
            Next::Anew(from) => self.begin_anew(from)?,
            Next::Open | Next::Lead | Next::Stop => {}
        }
        // A later error must not cut the stream again.
        *first = Next::Open;
        let stream = self.open()?;
        let mut source = Source::new(&stream, REPLICATE)?;
        self.host.follow(stream.clone());
        self.is_given = true;
        let result = self.use_stream(&log, &stream, &mut source).await;
        // The stream can only end once nobody is asked to confirm its events.
        drop(source);
        self.host.release();
        self.is_given = false;
        stream.clone().close();
        drop(stream);
        self.tell(|status| status.role = Role::Standby);
        result
    }

    async fn use_stream(&mut self, log: &Log, stream: &Stream, source: &mut Source) -> Result<Next, Error> {
        let mut place = Place::read(&self.directory, self.id)?;
        match self.follow(log, stream, source, &mut place).await? {
            Next::Lead => {
                self.asks_until = Instant::now();
                stream.lead();
                self.host.lead();
                self.lead(log, stream, source, &mut place).await
            }
            other => Ok(other),
        }
    }

    fn open(&self) -> Result<Stream, Error> {
        // An event must fit into a message.
        let most = self.cluster.client().max_payload().saturating_sub(OVERHEAD);
        let mut options = self.options.clone().standby().max_event_at_most(most);
        if self.is_quorum() {
            options = options.commit_after(REPLICATE);
        }
        Ok(options.open(&self.directory)?)
    }

    /// Removes a copy of a stream that was deleted, and had the same name.
    fn forget_other_log(&self) -> Result<(), Error> {
        if Place::read(&self.directory, self.id)?.id == self.id {
            return Ok(());
        }
        std::fs::remove_dir_all(&self.directory).map_err(|error| self.failed(&error))
    }

    fn failed(&self, error: &std::io::Error) -> Error {
        Error::Place { path: self.directory.clone(), reason: error.to_string() }
    }

    /// Removes this copy, which has a gap before `first`, and creates an empty one.
    fn begin_anew(&self, first: Sequence) -> Result<(), Error> {
        for part in ["journal", "consumers", "timers"] {
            let path = self.directory.join(part);
            if path.is_dir() {
                std::fs::remove_dir_all(&path).map_err(|error| self.failed(&error))?;
            } else if path.exists() {
                std::fs::remove_file(&path).map_err(|error| self.failed(&error))?;
            }
        }
        drop(self.options.clone().first_sequence(first).open(&self.directory)?);
        Ok(())
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        if self.is_given {
            self.host.release();
        }
    }
}
