//! Receives signals on a thread that never uses the disk. If the disk hangs, all other threads of a server
//! can hang too, and this thread can still end the process.

use std::sync::mpsc::{self, Receiver};
use std::time::{Duration, Instant};
use std::{io, process, thread};

use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook::iterator::{self, Handle};

use crate::init;
use crate::util::log;

/// How long a server may take to close its files, after it has stopped waiting for requests and stages.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// How often the thread looks for a second signal while the server stops. It can't wait for a signal with a
/// timeout, and a second thread might fail to start.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// What a signal asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Request {
    Reload,
    Stop,
}

/// Keeps a SIGHUP from ending the process, and remembers it for [`Signals`]. A server can take seconds to
/// start, and a SIGHUP that asks for a reload, as after a certificate's renewal, can arrive meanwhile.
pub(crate) struct HangUps(iterator::Signals);

impl HangUps {
    /// Starts to catch SIGHUP, which would otherwise end the process while the server is starting.
    pub(crate) fn catch() -> io::Result<Self> {
        iterator::Signals::new([SIGHUP]).map(Self)
    }
}

/// The handle of the thread that receives signals. After a request to stop, the server has a limited time to
/// stop and to drop this value. Otherwise the thread ends the process.
pub(crate) struct Signals {
    requests: Receiver<Request>,
    handle: Handle,
}

impl Signals {
    /// Starts a thread that turns signals into requests to reload or to stop. After a request to stop, the
    /// thread ends the process at the next SIGINT or SIGTERM, or once `limit` plus `CLOSE_TIMEOUT` has
    /// passed. `limit` is how long a stopping server waits for its clients' requests and its stages.
    pub(crate) fn listen(limit: Duration, HangUps(mut signals): HangUps) -> io::Result<Self> {
        signals.add_signal(SIGINT)?;
        signals.add_signal(SIGTERM)?;
        init::leave_signals_to_caller();
        let handle = signals.handle();
        let (sender, requests) = mpsc::channel();
        thread::Builder::new().name("signals".to_owned()).spawn(move || {
            for _ in signals.forever().take_while(|signal| *signal == SIGHUP) {
                let _ = sender.send(Request::Reload);
            }
            let _ = sender.send(Request::Stop);
            watch_stop(signals, limit.saturating_add(CLOSE_TIMEOUT));
        })?;
        Ok(Self { requests, handle })
    }

    /// Blocks until a signal arrives, and returns what it asks for. Returns `Stop` if the thread has ended.
    pub(crate) fn wait(&self) -> Request {
        self.requests.recv().unwrap_or(Request::Stop)
    }
}

impl Drop for Signals {
    fn drop(&mut self) {
        self.handle.close();
    }
}

/// Ends the process at the next SIGINT or SIGTERM, or if the server hasn't stopped within `timeout`.
fn watch_stop(mut signals: iterator::Signals, timeout: Duration) {
    let started = Instant::now();
    while !signals.is_closed() {
        if signals.pending().any(|signal| signal != SIGHUP) {
            // 130 is the usual exit code of an interrupted process.
            process::exit(130);
        }
        if started.elapsed() >= timeout {
            give_up(timeout);
        }
        thread::sleep(POLL_INTERVAL);
    }
}

/// Logs that the server hasn't stopped within `timeout`, and ends the process.
fn give_up(timeout: Duration) {
    // The log may be on the disk that hangs, so write it on another thread, and wait only for a limited time.
    let (logged, has_logged) = mpsc::channel();
    let _ = thread::Builder::new().spawn(move || {
        log(format_args!(
            "error: the server didn't stop within {} s, and exits now; check whether the disk of its data \
             directory responds. No acknowledged event is lost",
            timeout.as_secs()
        ));
        logged.send(())
    });
    let _ = has_logged.recv_timeout(CLOSE_TIMEOUT);
    process::exit(1);
}
