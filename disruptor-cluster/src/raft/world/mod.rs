//! What a node needs from its machine. The simulation replaces it.
//!
//! | module | purpose |
//! |---|---|
//! | `os` | the real machine |
//! | `tls` | encryption between nodes that share a secret |

pub(super) mod os;
pub(super) mod tls;

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::path::Path;
use std::time::UNIX_EPOCH;

use futures_util::future::BoxFuture;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::oneshot;

pub(crate) trait Io: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Io for T {}

pub(crate) type Socket = Box<dyn Io>;

/// A connection whose peer has yet to be authenticated.
pub(crate) type Opening = BoxFuture<'static, io::Result<Socket>>;

pub(crate) trait World: Send + Sync {
    /// Looks the address up, and returns an `Opening`, which connects when it is awaited. The caller's
    /// timeout covers only the `Opening`, so the lookup may take as long as the name server does.
    fn dial<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Opening>>;

    /// Returns the address of each node that has this `HOST:PORT`. There is at least one.
    fn addresses_of<'a>(&'a self, name: &'a str) -> BoxFuture<'a, io::Result<Vec<String>>> {
        Box::pin(async { Ok(vec![name.to_owned()]) })
    }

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

    /// Whether fewer than four cores are available. An event passes through four threads: one each for the
    /// socket, Raft, the disk and a stage.
    fn has_few_cores(&self) -> bool {
        std::thread::available_parallelism().map_or(1, usize::from) < 4
    }

    /// Returns the directory's creation time in nanoseconds, if the file system records it. A copy of the
    /// directory has another creation time, so this tells the two apart.
    fn birth(&self, directory: &Path) -> Option<u64> {
        let created = directory.metadata().ok()?.created().ok()?;
        let since_1970 = created.duration_since(UNIX_EPOCH).ok()?;
        Some(since_1970.as_nanos() as u64)
    }
}

impl dyn World {
    /// Starts a blocking job at once, and returns a future of its result. The job finishes even if the future
    /// is dropped. If the job panics, the panic continues in the task that awaits the future.
    pub(crate) fn unblock<T: Send + 'static, F: FnOnce() -> T + Send + 'static>(
        &self,
        job: F,
    ) -> impl Future<Output = T> + Send + use<T, F> {
        let (sender, receiver) = oneshot::channel();
        self.run(Box::new(move || {
            let value_or_panic = catch_unwind(AssertUnwindSafe(job));
            // The send fails only if the future was dropped.
            drop(sender.send(value_or_panic));
        }));
        async move {
            match receiver.await {
                Ok(Ok(value)) => value,
                Ok(Err(panic)) => resume_unwind(panic),
                // The job was dropped without running. So the runtime is shutting down, and will drop this
                // task, too.
                Err(_) => std::future::pending().await,
            }
        }
    }
}
