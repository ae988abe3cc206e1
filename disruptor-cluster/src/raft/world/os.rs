//! The real machine: TCP, the name server, and tokio's threads for blocking jobs.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use disruptor_engine::lock;
use futures_util::FutureExt;
use futures_util::future::{BoxFuture, select_ok};
use tokio::net::{TcpListener, TcpStream, lookup_host};
use tokio::runtime::Handle;

use super::tls::Tls;
use super::{Opening, Socket, World};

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

    /// Resolves a `HOST:PORT`, and stores the result in [`Self::resolved`]. A failure keeps the earlier
    /// result.
    async fn look_up(&self, address: &str) -> io::Result<()> {
        let failed =
            |error| io::Error::new(io::ErrorKind::NotFound, format!("its name doesn't resolve: {error}"));
        let found = lookup_host(address).await.map_err(failed)?;
        lock(&self.resolved).insert(address.to_owned(), found.collect());
        Ok(())
    }
}

impl World for Os {
    /// Looks up `address`, and returns an `Opening`: a second future, which makes the connection. The caller
    /// puts its timeout only on the `Opening`, so a slow lookup doesn't count against it.
    fn dial<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Opening>> {
        Box::pin(async move {
            // `look_up` stores its result in `resolved`. If it fails, an earlier result there is used.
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
            let connect = async move {
                // Try all addresses at once. One by one, an address that drops packets would use up the time
                // of the others.
                let attempts = found.into_iter().map(|address| TcpStream::connect(address).boxed());
                // After a failed lookup, the addresses are old ones, so that failure is the one to report.
                let (socket, _) = select_ok(attempts).await.map_err(|error| lookup_error.unwrap_or(error))?;
                socket.set_nodelay(true)?;
                match tls {
                    Some(tls) => tls.connect(socket).await,
                    None => Ok(Box::new(socket) as Socket),
                }
            };
            Ok(connect.boxed())
        })
    }

    fn addresses_of<'a>(&'a self, name: &'a str) -> BoxFuture<'a, io::Result<Vec<String>>> {
        Box::pin(async move {
            self.look_up(name).await?;
            // A node with addresses of both families listens on only one, and all nodes on the same.
            let is_ipv4 = self.listener.local_addr()?.is_ipv4();
            let mut found = lock(&self.resolved)[name].clone();
            found.retain(|address| address.is_ipv4() == is_ipv4);
            if found.is_empty() {
                return Err(io::Error::other("it has no address of this server's IP version"));
            }
            Ok(found.iter().map(SocketAddr::to_string).collect())
        })
    }

    /// Returns why the peers can't dial this node, if it listens on loopback while a peer is on another
    /// machine.
    fn obstacle(&self) -> Option<String> {
        let own = self.listener.local_addr().ok()?.ip();
        let has_remote_peer = lock(&self.resolved).values().flatten().any(|peer| !peer.ip().is_loopback());
        let is_hidden_from_peer = own.is_loopback() && has_remote_peer;
        // Once a connection has been accepted, loopback is no obstacle: a proxy on this machine may pass the
        // connections on.
        if !is_hidden_from_peer || self.has_accepted.load(Ordering::Relaxed) {
            return None;
        }
        Some(format!(
            "this server listens on the loopback address {own}, which other machines can't reach; make its \
             name in `peers` resolve to its network address, for example in /etc/hosts, or set `--cluster-bind`"
        ))
    }

    fn accept(&self) -> BoxFuture<'_, io::Result<Opening>> {
        Box::pin(async {
            let socket = self.listener.accept().await?.0;
            let tls = self.tls.clone();
            self.has_accepted.store(true, Ordering::Relaxed);
            // Return the handshake as a second future, so that the next `accept` needn't wait for it.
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
