//! Clients that publish and readers that follow while a cluster is under test.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use crate::check::{Event, Events, History, Request};
use crate::client::Client;
use crate::network::Host;
use crate::servers::Access;

/// Clients that publish single events.
const SINGLE: u16 = 6;
/// Clients that publish batches of up to [`BATCH`] events.
const BATCHES: u16 = 2;
const BATCH: u32 = 200;

/// The clients' timeout. The delays below keep the load under 100,000 events per minute, which is the number
/// of events whose idempotency keys the server remembers.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// After this long without an ack, the state of all nodes is logged.
const STANDSTILL: Duration = Duration::from_secs(5);

#[derive(Default)]
struct Shared {
    stops: AtomicBool,
    /// Set when the cluster doesn't recover: clients give up.
    abandoned: AtomicBool,
    acknowledged: AtomicU64,
    /// Answers that no client should get.
    wrong: Mutex<Vec<String>>,
}

pub(crate) struct Load {
    shared: Arc<Shared>,
    publishers: Vec<JoinHandle<Vec<Request>>>,
    readers: Vec<JoinHandle<Events>>,
}

impl Load {
    pub(crate) fn start(access: &Access, seed: u64, start: Instant) -> Self {
        let shared = Arc::new(Shared::default());
        let publishers = (0..SINGLE + BATCHES).map(|client| {
            let (access, shared) = (access.clone(), Arc::clone(&shared));
            thread::spawn(move || publish(&access, &shared, client, seed))
        });
        let publishers = publishers.collect();
        let readers = (0..3).map(|node| {
            let (access, shared) = (access.clone(), Arc::clone(&shared));
            thread::spawn(move || follow(&access, &shared, node))
        });
        let readers = readers.collect();
        let (access, watched) = (access.clone(), Arc::clone(&shared));
        thread::spawn(move || report_leaders(&access, &watched, start));
        Self { publishers, readers, shared }
    }

    /// Returns the number of requests that were acknowledged.
    pub(crate) fn acknowledged(&self) -> u64 {
        self.shared.acknowledged.load(Ordering::Relaxed)
    }

    /// Lets clients give up.
    pub(crate) fn abandon(&self) {
        self.shared.abandoned.store(true, Ordering::Relaxed);
    }

    /// Waits for each client to finish its request. Returns the history that clients and readers observed,
    /// and any invalid responses.
    pub(crate) fn stop(self) -> (History, Vec<String>) {
        self.shared.stops.store(true, Ordering::Relaxed);
        let requests = self.publishers.into_iter().map(|client| client.join().expect("no panic"));
        let mut history = History { requests: requests.collect(), ..History::default() };
        for (node, reader) in Host::NODES.into_iter().zip(self.readers) {
            history.seen.push((node.to_string(), reader.join().expect("no panic")));
        }
        let wrong = std::mem::take(&mut *self.shared.wrong.lock().unwrap_or_else(PoisonError::into_inner));
        (history, wrong)
    }
}

fn publish(access: &Access, shared: &Shared, client: u16, seed: u64) -> Vec<Request> {
    let mut random = fastrand::Rng::with_seed(seed ^ u64::from(client) << 32);
    let mut connection = Client::new(access, REQUEST_TIMEOUT);
    let (largest, pause) = if client < SINGLE { (1, 20) } else { (BATCH, 250) };
    let mut requests = Vec::new();
    let mut number = 0;
    while !shared.stops.load(Ordering::Relaxed) {
        let mut request =
            Request { first: Event { client, number }, count: random.u32(1..=largest), told: None };
        // Some clients give up without knowing whether their events were stored.
        let gives_up =
            |answered: bool| shared.abandoned.load(Ordering::Relaxed) || !answered && random.u32(..20) == 0;
        let wrong = |text| {
            let mut wrong = shared.wrong.lock().unwrap_or_else(PoisonError::into_inner);
            if wrong.len() < 1_000 {
                wrong.push(text);
            }
        };
        request.told = connection.publish(&request, gives_up, wrong);
        shared.acknowledged.fetch_add(u64::from(request.told.is_some()), Ordering::Relaxed);
        number += request.count;
        requests.push(request);
        thread::sleep(Duration::from_millis(random.u64(..pause)));
    }
    requests
}

fn follow(access: &Access, shared: &Shared, node: usize) -> Events {
    let connection = Client::new(access, REQUEST_TIMEOUT);
    let mut events = Events::new();
    while !shared.stops.load(Ordering::Relaxed) {
        let from = events.last().map_or(0, |(sequence, _)| sequence + 1);
        // A reader resumes at its last position, regardless of why its connection closed.
        let _ = connection.read(node, from, true, &mut events);
        thread::sleep(Duration::from_millis(50));
    }
    events
}

/// Logs each change of leader, and the nodes' status when the cluster stalls and when it recovers.
fn report_leaders(access: &Access, shared: &Shared, start: Instant) {
    let connection = Client::new(access, Duration::from_millis(300));
    let log = |text: &str| println!("{:7.1} s  {text}", start.elapsed().as_secs_f64());
    let (mut last, mut acknowledged) = (0, 0);
    let (mut changed, mut reported) = (Instant::now(), Instant::now());
    while !shared.stops.load(Ordering::Relaxed) {
        for node in 0..3 {
            if let Some((leader, epoch)) = connection.leader(node)
                && epoch > last
            {
                last = epoch;
                log(&format!("{} leads, with epoch {epoch}", Host::NODES[leader]));
            }
        }
        let now = shared.acknowledged.load(Ordering::Relaxed);
        if now != acknowledged {
            if changed.elapsed() > STANDSTILL {
                log(&format!("it works again, after {:.1} s", changed.elapsed().as_secs_f64()));
            }
            (acknowledged, changed, reported) = (now, Instant::now(), Instant::now());
        } else if reported.elapsed() > STANDSTILL {
            reported = Instant::now();
            for (node, host) in Host::NODES.into_iter().enumerate() {
                let state =
                    connection.cluster(node).map_or("nothing".to_owned(), |it| it["pipelines"].to_string());
                log(&format!("nothing works, and {host} says {state}"));
            }
        }
        thread::sleep(Duration::from_millis(100));
    }
}
