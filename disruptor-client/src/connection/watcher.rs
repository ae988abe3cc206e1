//! Waits until a link's socket is ready, or a caller has woken the connection's thread.

use std::io::{self, ErrorKind};
use std::time::Duration;

use disruptor_runtime::__private::BriefPolling;
use mio::{Events, Poll, Registry, Token};

pub(super) const SOCKET: Token = Token(0);
pub(super) const WAKER: Token = Token(1);

pub(super) struct Watcher {
    poll: Poll,
    events: Events,
    polling: BriefPolling,
}

/// What has ended a wait. After a timeout, all are false.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct WakeUp {
    pub(super) by_caller: bool,
    pub(super) by_socket: bool,
    pub(super) is_readable: bool,
}

impl Watcher {
    pub(super) fn new() -> io::Result<Box<Self>> {
        let (events, polling) = (Events::with_capacity(2), BriefPolling::default());
        Ok(Box::new(Self { poll: Poll::new()?, events, polling }))
    }

    pub(super) fn registry(&self) -> &Registry {
        self.poll.registry()
    }

    /// With `polls`, this may poll for a moment before it sleeps.
    pub(super) fn wait(&mut self, timeout: Duration, polls: bool) -> io::Result<WakeUp> {
        let Self { poll, events, polling } = self;
        let mut has_events = |timeout| match poll.poll(events, Some(timeout)) {
            Err(error) if error.kind() == ErrorKind::Interrupted => Ok(false),
            polled => polled.map(|()| !events.is_empty()),
        };
        let mut polled = Ok(false);
        let _timed = polls.then(|| {
            polling.poll(|| {
                polled = has_events(Duration::ZERO);
                !matches!(polled, Ok(false))
            })
        });
        if !polled? {
            has_events(timeout)?;
        }
        let of_socket = || events.iter().filter(|event| event.token() == SOCKET);
        Ok(WakeUp {
            by_caller: events.iter().any(|event| event.token() == WAKER),
            by_socket: of_socket().next().is_some(),
            is_readable: of_socket().any(|event| event.is_readable()),
        })
    }
}
