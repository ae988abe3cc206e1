//! A running node.

use std::fmt;
use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant, SystemTime};

use rand::SeedableRng;
use rand::rngs::{SmallRng, SysRng};

use super::driver::{self, Shared};
use super::node::Node;
use super::seal::Seal;
use super::{Error, Members, Pipeline, Secret, Settings, Traffic};

/// A node of a cluster: a thread that exchanges packets with the other nodes.
///
/// Dropping the handle stops the thread without notifying the other nodes, so they eventually declare this
/// node dead. Call [`leave`](Self::leave) first to notify them.
pub struct Membership {
    shared: Arc<Shared>,
    address: SocketAddr,
    /// The node's address, if other machines can reach it. A secret is then required.
    exposed: Option<SocketAddr>,
    thread: Option<JoinHandle<()>>,
}

impl Membership {
    /// Starts a node. It contacts its seeds in the background, and retries until one responds.
    pub fn start(settings: Settings) -> Result<Self, Error> {
        settings.check()?;
        let bind = settings.bind;
        let listen = |error| Error::Listen { address: bind, error: Arc::new(error) };
        let socket = UdpSocket::bind(bind).map_err(listen)?;
        let address = match settings.advertise {
            Some(address) => address,
            None => socket.local_addr().map_err(listen)?,
        };
        let started = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        let generation = u64::try_from(started.as_millis()).unwrap_or(0);
        let rng =
            SmallRng::try_from_rng(&mut SysRng).map_err(|error| listen(std::io::Error::other(error)))?;
        let seal = Seal::new(&settings.secrets);
        let seeds = settings.seeds.clone();
        let interval = settings.probe_interval * 5;
        let node = Node::new(settings, address, generation, rng);
        let shared = Arc::new(Shared::new(socket, node, seal));
        let spawn = |name: &str, run: Box<dyn FnOnce() + Send>| {
            thread::Builder::new().name(name.into()).spawn(run).map_err(listen)
        };
        if !seeds.is_empty() {
            let shared = Arc::downgrade(&shared);
            spawn("seeds", Box::new(move || driver::keep_resolving(&shared, &seeds, interval)))?;
        }
        let running = Arc::clone(&shared);
        let thread = spawn("gossip", Box::new(move || running.run()))?;
        let exposed = [bind, address].into_iter().find(|address| !address.ip().is_loopback());
        Ok(Self { shared, address, exposed, thread: Some(thread) })
    }

    /// Returns the address at which other nodes reach this one.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns all known nodes, including this one.
    pub fn members(&self) -> Members {
        self.shared.lock().members()
    }

    /// Waits until the list differs from `seen` in any way, and returns it. Returns `None` on timeout.
    pub fn watch(&self, seen: &Members, timeout: Duration) -> Option<Members> {
        let begin = Instant::now();
        let mut inner = self.shared.lock();
        loop {
            if inner.revision != seen.revision {
                return Some(inner.members());
            }
            let left = timeout.checked_sub(begin.elapsed()).filter(|left| !left.is_zero())?;
            inner = self.shared.wait(inner, left);
        }
    }

    /// Returns the reason why this node hasn't been able to join its seeds' cluster so far.
    pub fn problem(&self) -> Option<Error> {
        let inner = self.shared.lock();
        if inner.node.is_searching() { inner.node.problem().cloned() } else { None }
    }

    /// Joins the cluster through `seed`, given as `host:port`, and copies its list of nodes. A node that has
    /// left can join again. All addresses of `seed` are tried at once, and one success is enough.
    pub fn join(&self, seed: &str, timeout: Duration) -> Result<(), Error> {
        let begin = Instant::now();
        let addresses = driver::resolve(seed)?;
        let has_secret = self.shared.lock().seal.encrypts();
        if !has_secret && let Some(&address) = addresses.iter().find(|address| !address.ip().is_loopback()) {
            return Err(Error::Unprotected { address });
        }
        let mut attempts: Vec<u64> = self
            .shared
            .act(|inner, _| addresses.iter().map(|address| inner.node.begin(*address, None)).collect());
        let mut inner = self.shared.lock();
        let result = loop {
            let mut refusal = None;
            let mut has_joined = false;
            attempts.retain(|attempt| {
                let Some(outcome) = inner.node.take_result(*attempt) else { return true };
                match outcome {
                    Ok(()) => has_joined = true,
                    Err(error) => refusal = Some(error),
                }
                false
            });
            if has_joined {
                break Ok(());
            }
            if attempts.is_empty()
                && let Some(error) = refusal
            {
                break Err(error);
            }
            let waited = begin.elapsed();
            let Some(left) = timeout.checked_sub(waited).filter(|left| !left.is_zero()) else {
                break Err(Error::NoAnswer { address: addresses[0], waited });
            };
            inner = self.shared.wait(inner, left);
        };
        for attempt in attempts {
            inner.node.abandon(attempt);
        }
        result
    }

    /// Announces that this node runs a pipeline, or updates that announcement. Changes are batched into the
    /// next round of gossip.
    pub fn register(&self, pipeline: Pipeline) -> Result<(), Error> {
        self.shared.act(|inner, _| inner.node.services_mut().set(pipeline).map(drop))
    }

    /// Tells the other nodes that this one no longer runs a pipeline.
    pub fn unregister(&self, name: &str) {
        self.shared.act(|inner, _| inner.node.services_mut().remove(name));
    }

    /// Replaces the secrets. The first secret is used for encryption from now on. All secrets are accepted
    /// for decryption.
    ///
    /// To rotate the secret of a running cluster, first append the new secret on all nodes. Then move it to
    /// the front on all nodes. Finally, remove the old secret.
    pub fn set_secrets(&self, secrets: &[Secret]) -> Result<(), Error> {
        if let Some(address) = self.exposed
            && secrets.is_empty()
        {
            return Err(Error::Unprotected { address });
        }
        self.shared.lock().seal = Seal::new(secrets);
        Ok(())
    }

    /// Returns how many packets this node has sent, received and rejected.
    pub fn traffic(&self) -> Traffic {
        self.shared.lock().traffic
    }

    /// Tells all nodes that another node is gone for good, so that they list it as left instead of down. It
    /// can still join again.
    pub fn dismiss(&self, name: &str) {
        self.shared.act(|inner, _| inner.node.dismiss(name));
    }

    /// Tells the other nodes that this one is leaving. Its member list is then frozen until it
    /// [joins](Self::join) again.
    pub fn leave(&self) {
        self.shared.act(|inner, _| inner.node.leave());
    }
}

impl Drop for Membership {
    fn drop(&mut self) {
        self.shared.act(|inner, _| inner.stopped = true);
        if let Some(thread) = self.thread.take() {
            // The thread runs no user code, so a panic is a bug in this crate, and has already been printed.
            let _ = thread.join();
        }
    }
}

impl fmt::Debug for Membership {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Membership").field("address", &self.address).finish_non_exhaustive()
    }
}
