//! Receives signals on a thread that never uses the disk. If the disk hangs, all other threads of a server
//! can hang too, and this thread can still end the process.

use std::sync::mpsc::{self, Receiver};
use std::time::Duration;
use std::{io, process, thread};

use disruptor_cluster::outside_runtime;
use tokio::runtime;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::oneshot;

use crate::init;
use crate::util::log;

/// How long a server may take to close its files, after it has stopped waiting for requests and stages.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// What a signal asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Request {
    Reload,
    Stop,
}

/// Keeps a SIGHUP from ending the process, and remembers it for [`Signals`]. A server can take seconds to
/// start, and a SIGHUP that asks for a reload, as after a certificate's renewal, can arrive meanwhile.
pub(crate) struct HangUps(Signal);

impl HangUps {
    /// Starts to catch SIGHUP, which would otherwise end the process while the server is starting.
    pub(crate) fn catch() -> io::Result<Self> {
        // A temporary runtime is enough to install the handler. Tokio's handler is global, so any later
        // runtime delivers the signal. `outside_runtime` is needed because Tokio panics if a runtime is
        // dropped inside another one.
        outside_runtime(|| {
            let runtime = runtime::Builder::new_current_thread().enable_io().build()?;
            let _context = runtime.enter();
            signal(SignalKind::hangup()).map(Self)
        })
    }
}

/// The handle of the thread that receives signals. After a request to stop, the server has a limited time to
/// stop and to drop this value. Otherwise the thread ends the process.
pub(crate) struct Signals {
    requests: Receiver<Request>,
    _alive: oneshot::Sender<()>,
}

impl Signals {
    /// Starts a thread that turns signals into requests to reload or to stop. After a request to stop, the
    /// thread ends the process at the next SIGINT or SIGTERM, or once `limit` plus `CLOSE_TIMEOUT` has
    /// passed. `limit` is how long a stopping server waits for its clients' requests and its stages.
    pub(crate) fn listen(limit: Duration, hang_ups: HangUps) -> io::Result<Self> {
        let runtime = runtime::Builder::new_current_thread().enable_all().build()?;
        let listener = Listener::new(&runtime, hang_ups)?;
        init::leave_signals_to_caller();
        let (sender, requests) = mpsc::channel();
        // Nothing is ever sent: dropping `Signals` drops `_alive`, which ends the thread.
        let (_alive, dropped) = oneshot::channel();
        thread::Builder::new().name("signals".to_owned()).spawn(move || {
            runtime.block_on(async {
                tokio::select! {
                    biased;
                    _ = dropped => {}
                    () = listener.run(sender, limit) => {}
                }
            });
        })?;
        Ok(Self { requests, _alive })
    }

    /// Blocks until a signal arrives, and returns what it asks for. Returns `Stop` if the thread has ended.
    pub(crate) fn wait(&self) -> Request {
        self.requests.recv().unwrap_or(Request::Stop)
    }
}

/// The signals that the thread listens for.
struct Listener {
    interrupt: Signal,
    terminate: Signal,
    hang_up: Signal,
}

impl Listener {
    /// Starts to catch SIGINT and SIGTERM, in addition to SIGHUP.
    fn new(runtime: &runtime::Runtime, HangUps(hang_up): HangUps) -> io::Result<Self> {
        let _context = runtime.enter();
        let interrupt = signal(SignalKind::interrupt())?;
        let terminate = signal(SignalKind::terminate())?;
        Ok(Self { interrupt, terminate, hang_up })
    }

    /// Turns signals into requests, up to the request to stop. After that, it ends the process at the next
    /// SIGINT or SIGTERM, or if the server hasn't stopped within `limit` plus `CLOSE_TIMEOUT`.
    async fn run(mut self, requests: mpsc::Sender<Request>, limit: Duration) {
        while self.next_request().await == Request::Reload {
            let _ = requests.send(Request::Reload);
        }
        let _ = requests.send(Request::Stop);
        let timeout = limit.saturating_add(CLOSE_TIMEOUT);
        // 130 is the usual exit code of an interrupted process.
        tokio::select! {
            _ = self.interrupt.recv() => process::exit(130),
            _ = self.terminate.recv() => process::exit(130),
            () = tokio::time::sleep(timeout) => give_up(timeout),
        }
    }

    /// Waits for a signal, and returns what it asks for.
    async fn next_request(&mut self) -> Request {
        tokio::select! {
            _ = self.interrupt.recv() => Request::Stop,
            _ = self.terminate.recv() => Request::Stop,
            _ = self.hang_up.recv() => Request::Reload,
        }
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
