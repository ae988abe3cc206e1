//! A running node.

use std::io;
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
#[derive(derive_more::Debug)]
#[debug("Membership {{ address: {address:?}, .. }}")]
pub struct Membership {
    shared: Arc<Shared>,
    address: SocketAddr,
    /// The node's address, if other machines can reach it. A secret is then required.
    exposed_address: Option<SocketAddr>,
    thread: Option<JoinHandle<()>>,
}

impl Membership {
    /// Starts a node. It contacts its seeds in the background, and retries until one responds.
    pub fn start(settings: Settings) -> Result<Self, Error> {
        settings.check()?;
        let bind = settings.bind;
        let cannot_listen = |error| Error::Listen { address: bind, error: Arc::new(error) };
        let socket = UdpSocket::bind(bind).map_err(cannot_listen)?;
        let address = match settings.advertise {
            Some(address) => address,
            None => socket.local_addr().map_err(cannot_listen)?,
        };
        // Other nodes may still know this node's identity from before a restart. They prefer the higher
        // `generation`, so take it from the clock.
        let elapsed = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        let generation = u64::try_from(elapsed.as_millis()).unwrap_or(0);
        let rng =
            SmallRng::try_from_rng(&mut SysRng).map_err(|error| cannot_listen(io::Error::other(error)))?;
        let seal = Seal::new(&settings.secrets);
        let seeds = settings.seeds.clone();
        // How often the seeds' names are resolved again while the node is searching for other nodes.
        let lookup_interval = settings.probe_interval * 5;
        let node = Node::new(settings, address, generation, rng);
        let shared = Arc::new(Shared::new(socket, node, seal));

        if !seeds.is_empty() {
            // Nobody joins this thread, and it gets only a weak reference, so that a slow DNS lookup doesn't
            // delay the node's shutdown.
            let shared = Arc::downgrade(&shared);
            let resolve = move || driver::keep_resolving(&shared, &seeds, lookup_interval);
            thread::Builder::new().name("seeds".to_owned()).spawn(resolve).map_err(cannot_listen)?;
        }
        let gossip = Arc::clone(&shared);
        let thread = thread::Builder::new()
            .name("gossip".to_owned())
            .spawn(move || gossip.run())
            .map_err(cannot_listen)?;
        let exposed_address = [bind, address].into_iter().find(|address| !address.ip().is_loopback());
        Ok(Self { shared, address, exposed_address, thread: Some(thread) })
    }

    /// Returns the address at which other nodes reach this one.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns all known nodes, including this one.
    pub fn members(&self) -> Members {
        self.shared.lock().members()
    }

    /// Waits until the members differ from `seen` in any way, and returns them. Returns `None` on timeout.
    pub fn watch(&self, seen: &Members, timeout: Duration) -> Option<Members> {
        let begin = Instant::now();
        let mut inner = self.shared.lock();
        loop {
            if inner.revision != seen.revision {
                return Some(inner.members());
            }
            let waited = begin.elapsed();
            if waited >= timeout {
                return None;
            }
            inner = self.shared.wait_for_change(inner, timeout - waited);
        }
    }

    /// Returns the reason why this node hasn't been able to join its seeds' cluster so far.
    pub fn problem(&self) -> Option<Error> {
        let inner = self.shared.lock();
        if inner.node.is_searching() { inner.node.join_problem.clone() } else { None }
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

        let mut attempts: Vec<u64> = self.shared.update_and_send(|inner, _| {
            addresses.iter().map(|address| inner.node.start_attempt_without_deadline(*address)).collect()
        });
        let mut inner = self.shared.lock();
        let result = loop {
            if let Some(result) = take_join_result(&mut inner.node, &mut attempts) {
                break result;
            }
            let waited = begin.elapsed();
            if waited >= timeout {
                break Err(Error::NoAnswer { address: addresses[0], waited });
            }
            inner = self.shared.wait_for_change(inner, timeout - waited);
        };
        for attempt in attempts {
            inner.node.abandon_attempt(attempt);
        }
        result
    }

    /// Begins to [join](Self::join) the nodes at these addresses, and returns at once. A node that has left
    /// stays out.
    pub fn introduce(&self, addresses: Vec<SocketAddr>) {
        self.shared.update_and_send(|inner, _| inner.node.introduce(addresses));
    }

    /// Announces that this node runs a pipeline, or updates that announcement. Changes are batched into the
    /// next round of gossip.
    pub fn register(&self, pipeline: Pipeline) -> Result<(), Error> {
        self.shared.update_and_send(|inner, _| inner.node.own_list.set(pipeline).map(drop))
    }

    /// Tells the other nodes that this one no longer runs a pipeline.
    pub fn unregister(&self, name: &str) {
        self.shared.update_and_send(|inner, _| inner.node.own_list.remove(name));
    }

    /// Replaces the secrets. The first secret is used for encryption from now on. All secrets are accepted
    /// for decryption.
    ///
    /// To rotate the secret of a running cluster, first append the new secret on all nodes. Then move it to
    /// the front on all nodes. Finally, remove the old secret.
    pub fn set_secrets(&self, secrets: &[Secret]) -> Result<(), Error> {
        // A node that other machines can reach must keep at least one secret.
        if let Some(address) = self.exposed_address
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
        self.shared.update_and_send(|inner, _| inner.node.dismiss(name));
    }

    /// Tells the other nodes that this one is leaving. Its member list is then frozen until it
    /// [joins](Self::join) again.
    pub fn leave(&self) {
        self.shared.update_and_send(|inner, _| inner.node.leave());
    }
}

/// Returns the result of a join, or `None` while it is undecided. A join succeeds as soon as one attempt
/// does, and fails once all attempts have failed. This removes the tokens of failed attempts from `attempts`.
fn take_join_result(node: &mut Node, attempts: &mut Vec<u64>) -> Option<Result<(), Error>> {
    let mut index = 0;
    while index < attempts.len() {
        match node.take_attempt_result(attempts[index]) {
            None => index += 1,
            Some(Ok(())) => return Some(Ok(())),
            Some(Err(error)) => {
                attempts.remove(index);
                if attempts.is_empty() {
                    return Some(Err(error));
                }
            }
        }
    }
    None
}

impl Drop for Membership {
    fn drop(&mut self) {
        self.shared.update_and_send(|inner, _| inner.stopped = true);
        if let Some(thread) = self.thread.take() {
            // The thread runs no user code, so a panic is a bug in this crate, and has already been printed.
            let _ = thread.join();
        }
    }
}
