//! Simulated machines. Everything runs on one thread, with a paused clock. The files are real.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use disruptor_engine::lock;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, ReadHalf, WriteHalf, duplex, split};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, sleep_until};

use super::super::world::{Opening, Socket, World};

const SOCKET_BYTES: usize = 64 << 10;

#[derive(Default)]
pub(super) struct Weather {
    /// The pairs of addresses between which nothing arrives, in that direction.
    pub(super) cut: BTreeSet<(String, String)>,
    pub(super) max_delay_millis: u64,
    /// The chance that a segment breaks its connection, which loses everything that is under way.
    pub(super) loss: f64,
}

#[derive(Default)]
pub(super) struct Network {
    pub(super) weather: watch::Sender<Weather>,
    has_few_cores: bool,
    listeners: Mutex<BTreeMap<String, Arc<Machine>>>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Disk {
    #[default]
    Healthy,
    Slow,
    /// Every job takes most of a second.
    Crawling,
    Hung,
    Failing,
}

pub(super) struct Machine {
    address: String,
    network: Arc<Network>,
    birth: u64,
    pub(super) disk: watch::Sender<Disk>,
    pub(super) is_on: watch::Sender<bool>,
    /// The number of syncs. Relaxed: there is only one thread.
    pub(super) writes: AtomicUsize,
    incoming:
        (mpsc::UnboundedSender<DuplexStream>, tokio::sync::Mutex<mpsc::UnboundedReceiver<DuplexStream>>),
}

impl Network {
    pub(super) fn new(has_few_cores: bool) -> Self {
        Self { has_few_cores, ..Self::default() }
    }

    /// `birth` is the birth time of the machine's directories.
    pub(super) fn boot(self: &Arc<Self>, address: &str, birth: u64) -> Arc<Machine> {
        let (sender, receiver) = mpsc::unbounded_channel();
        let machine = Arc::new(Machine {
            address: address.to_owned(),
            network: Arc::clone(self),
            birth,
            disk: watch::Sender::default(),
            is_on: watch::Sender::new(true),
            writes: AtomicUsize::new(0),
            incoming: (sender, receiver.into()),
        });
        lock(&self.listeners).insert(address.to_owned(), Arc::clone(&machine));
        machine
    }

    pub(super) fn unplug_all(&self) {
        lock(&self.listeners).clear();
    }

    /// Carries one direction of a connection. It keeps its order, as TCP does, but overtakes other
    /// connections.
    async fn carry(
        &self,
        path: (String, String),
        mut from: ReadHalf<DuplexStream>,
        mut to: WriteHalf<DuplexStream>,
    ) {
        let (sender, mut segments) = mpsc::unbounded_channel();
        let read = async {
            let mut buffer = vec![0; SOCKET_BYTES];
            while let Ok(count @ 1..) = from.read(&mut buffer).await {
                let delay = Duration::from_millis(fastrand::u64(..=self.weather.borrow().max_delay_millis));
                sender.send((Instant::now() + delay, buffer[..count].to_vec())).expect("it is read");
            }
            drop(sender);
            std::future::pending().await
        };
        let write = async {
            while let Some((due, bytes)) = segments.recv().await {
                sleep_until(due).await;
                drop(self.weather.subscribe().wait_for(|it| !it.cut.contains(&path)).await);
                let is_lost = fastrand::f64() < self.weather.borrow().loss;
                if is_lost || to.write_all(&bytes).await.is_err() {
                    return;
                }
            }
        };
        tokio::select! {
            biased;
            () = read => {}
            () = write => {}
        }
    }
}

impl World for Machine {
    fn dial<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Opening>> {
        let network = Arc::clone(&self.network);
        let mut is_on = self.is_on.subscribe();
        let there = (self.address.clone(), address.to_owned());
        let back = (address.to_owned(), self.address.clone());
        let open: Opening = Box::pin(async move {
            let peer = lock(&network.listeners).get(&there.1).cloned();
            let peer = peer
                .filter(|it| *it.is_on.borrow() && *is_on.borrow())
                .ok_or(io::ErrorKind::ConnectionRefused)?;
            let (socket, near) = duplex(SOCKET_BYTES);
            let (far, accepted) = duplex(SOCKET_BYTES);
            peer.incoming.0.send(accepted).map_err(io::Error::other)?;
            let near = split(near);
            let far = split(far);
            let mut is_peer_on = peer.is_on.subscribe();
            tokio::spawn(async move {
                tokio::select! {
                    biased;
                    _ = is_on.wait_for(|is_on| !is_on) => {}
                    _ = is_peer_on.wait_for(|is_on| !is_on) => {}
                    () = network.carry(there, near.0, far.1) => {}
                    () = network.carry(back, far.0, near.1) => {}
                }
            });
            Ok(Box::new(socket) as Socket)
        });
        std::future::ready(Ok(open)).boxed()
    }

    fn accept(&self) -> BoxFuture<'_, io::Result<Opening>> {
        Box::pin(async {
            let socket = self.incoming.1.lock().await.recv().await.expect("the machine has the sender");
            Ok(std::future::ready(Ok(Box::new(socket) as Socket)).boxed())
        })
    }

    /// Jobs overtake each other, as on a pool of threads.
    fn run(&self, job: Box<dyn FnOnce() + Send>) {
        let mut disk = self.disk.subscribe();
        let delay = Duration::from_millis(fastrand::u64(match *disk.borrow() {
            Disk::Slow => 0..150,
            Disk::Crawling => 700..900,
            _ => 0..3,
        }));
        tokio::spawn(async move {
            sleep(delay).await;
            drop(disk.wait_for(|disk| *disk != Disk::Hung).await);
            job();
        });
    }

    fn has_few_cores(&self) -> bool {
        self.network.has_few_cores
    }

    fn check_disk(&self) -> io::Result<()> {
        self.writes.fetch_add(1, Ordering::Relaxed);
        if *self.disk.borrow() == Disk::Failing { Err(io::ErrorKind::StorageFull.into()) } else { Ok(()) }
    }

    fn birth(&self, _: &Path) -> Option<u64> {
        Some(self.birth)
    }
}
