//! What a node needs from its machine. The simulation replaces it.

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::path::Path;
use std::sync::Arc;
use std::time::UNIX_EPOCH;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream, lookup_host};
use tokio::runtime::Handle;
use tokio::sync::oneshot;

use super::tls::Tls;

pub(super) trait Io: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Io for T {}

pub(super) type Socket = Box<dyn Io>;

/// A connection whose peer has yet to be authenticated.
pub(super) type Opening = BoxFuture<'static, io::Result<Socket>>;

pub(super) trait World: Send + Sync {
    fn dial(&self, address: &str) -> Opening;

    fn accept(&self) -> BoxFuture<'_, io::Result<Opening>>;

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
    pub(super) fn unblock<T: Send + 'static, F: FnOnce() -> T + Send + 'static>(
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
pub(super) struct Os {
    pub(super) listener: TcpListener,
    /// Without TLS, connections stay on loopback.
    pub(super) tls: Option<Arc<Tls>>,
    pub(super) runtime: Handle,
}

impl World for Os {
    fn dial(&self, address: &str) -> Opening {
        let (address, tls) = (address.to_owned(), self.tls.clone());
        Box::pin(async move {
            let found: Vec<_> = lookup_host(address).await?.collect();
            if tls.is_none() && found.iter().any(|address| !address.ip().is_loopback()) {
                return Err(io::Error::new(
                    io::ErrorKind::InvalidData,
                    "it isn't on loopback, so set `secrets`",
                ));
            }
            let socket = TcpStream::connect(&found[..]).await?;
            socket.set_nodelay(true)?;
            match tls {
                Some(tls) => tls.connect(socket).await,
                None => Ok(Box::new(socket) as Socket),
            }
        })
    }

    fn accept(&self) -> BoxFuture<'_, io::Result<Opening>> {
        Box::pin(async {
            let (socket, tls) = (self.listener.accept().await?.0, self.tls.clone());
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
