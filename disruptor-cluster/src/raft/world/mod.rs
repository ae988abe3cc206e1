//! What a node needs from its machine. The simulation replaces it.

pub(super) mod tls;

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::UNIX_EPOCH;

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, select_ok};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream, lookup_host};
use tokio::runtime::Handle;
use tokio::sync::oneshot;

use crate::lock::lock;
use tls::Tls;

pub(crate) trait Io: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Io for T {}

pub(crate) type Socket = Box<dyn Io>;

/// A connection whose peer has yet to be authenticated.
pub(crate) type Opening = BoxFuture<'static, io::Result<Socket>>;

pub(crate) trait World: Send + Sync {
    /// Looks the address up, which takes as long as the name server does. The caller limits only the rest.
    fn dial<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Opening>>;

    fn accept(&self) -> BoxFuture<'_, io::Result<Opening>>;

    /// Returns why other nodes can't dial this one, if the machine can tell.
    fn obstacle(&self) -> Option<String> {
        None
    }

    /// Runs a job that waits for the disk, or for the application.
    fn run(&self, job: Box<dyn FnOnce() + Send>);

    /// Called before each write to a log or a checkpoint, which fails if this does.
    fn check_disk(&self) -> io::Result<()> {
        Ok(())
    }

    /// Whether the threads on the way of an event have to share cores: those of the socket, of Raft, of the
    /// disk and of a stage.
    fn has_few_cores(&self) -> bool {
        std::thread::available_parallelism().map_or(1, usize::from) < 4
    }

    /// Returns a number that differs for a copy of this directory, if the file system has one.
    fn birth(&self, directory: &Path) -> Option<u64> {
        Some(directory.metadata().ok()?.created().ok()?.duration_since(UNIX_EPOCH).ok()?.as_nanos() as u64)
    }
}

impl dyn World {
    /// Starts a blocking job, which finishes even if the future is dropped.
    pub(crate) fn unblock<T: Send + 'static, F: FnOnce() -> T + Send + 'static>(
        &self,
        job: F,
    ) -> impl Future<Output = T> + Send + use<T, F> {
        let (sender, result) = oneshot::channel();
        self.run(Box::new(move || drop(sender.send(catch_unwind(AssertUnwindSafe(job))))));
        async move {
            match result.await {
                Ok(result) => result.unwrap_or_else(|panic| resume_unwind(panic)),
                // The runtime is shutting down, and will drop this task, too.
                Err(_) => std::future::pending().await,
            }
        }
    }
}

/// The real machine.
pub(crate) struct Os {
    listener: TcpListener,
    /// Without TLS, connections stay on loopback.
    tls: Option<Arc<Tls>>,
    runtime: Handle,
    /// The last successful lookup of each address, for the time in which no name server responds.
    resolved: Mutex<BTreeMap<String, Vec<SocketAddr>>>,
    /// Relaxed: the flag guards no other data.
    has_accepted: AtomicBool,
}

impl Os {
    pub(crate) fn new(listener: TcpListener, tls: Option<Tls>, runtime: Handle) -> Self {
        let tls = tls.map(Arc::new);
        Self { listener, tls, runtime, resolved: Mutex::default(), has_accepted: AtomicBool::new(false) }
    }

    /// Updates [`Self::resolved`].
    async fn look_up(&self, address: &str) -> io::Result<()> {
        let failed =
            |error| io::Error::new(io::ErrorKind::NotFound, format!("its name doesn't resolve: {error}"));
        let found = lookup_host(address).await.map_err(failed)?;
        lock(&self.resolved).insert(address.to_owned(), found.collect());
        Ok(())
    }
}

impl World for Os {
    fn dial<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Opening>> {
        Box::pin(async move {
            let lookup_error = self.look_up(address).await.err();
            let found = lock(&self.resolved).get(address).cloned().unwrap_or_default();
            if found.is_empty() {
                return Err(lookup_error.unwrap_or_else(|| io::Error::other("its name has no address")));
            }
            let tls = self.tls.clone();
            if tls.is_none() && found.iter().any(|address| !address.ip().is_loopback()) {
                return Err(io::Error::new(
                    io::ErrorKind::InvalidData,
                    "it isn't on loopback, so set `secrets`",
                ));
            }
            let open = async move {
                // In turn, an address that swallows packets would use up the time of the others.
                let attempts = found.into_iter().map(|address| TcpStream::connect(address).boxed());
                let (socket, _) = select_ok(attempts).await.map_err(|error| lookup_error.unwrap_or(error))?;
                socket.set_nodelay(true)?;
                match tls {
                    Some(tls) => tls.connect(socket).await,
                    None => Ok(Box::new(socket) as Socket),
                }
            };
            Ok(open.boxed())
        })
    }

    fn obstacle(&self) -> Option<String> {
        let own = self.listener.local_addr().ok()?.ip();
        let has_remote_peer = lock(&self.resolved).values().flatten().any(|it| !it.ip().is_loopback());
        // A proxy on this machine may pass the connections on.
        let is_hidden = own.is_loopback() && has_remote_peer && !self.has_accepted.load(Ordering::Relaxed);
        is_hidden.then(|| {
            format!(
                "this server listens on the loopback address {own}, which other machines can't reach; make its \
                 name in `peers` resolve to its network address, for example in /etc/hosts"
            )
        })
    }

    fn accept(&self) -> BoxFuture<'_, io::Result<Opening>> {
        Box::pin(async {
            let (socket, tls) = (self.listener.accept().await?.0, self.tls.clone());
            self.has_accepted.store(true, Ordering::Relaxed);
            let open = async move {
                socket.set_nodelay(true)?;
                match tls {
                    Some(tls) => tls.accept(socket).await,
                    None => Ok(Box::new(socket) as Socket),
                }
            };
            Ok(open.boxed())
        })
    }

    fn run(&self, job: Box<dyn FnOnce() + Send>) {
        self.runtime.spawn_blocking(job);
    }
}
