//! Clients that publish and readers that follow while a cluster is under test.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use crate::chaos::{Workload, wait};
use crate::check::{Event, Events, History, Request};
use crate::client::Client;
use crate::network::Host;
use crate::servers::Access;

/// Clients that publish single events.
const SINGLE: u16 = 6;
/// Clients that publish batches of up to [`BATCH`] events.
const BATCHES: u16 = 2;
const BATCH: u32 = 200;

/// The clients' timeout. The delays below keep the load under 100,000 events per minute, because the server
/// remembers idempotency keys for only that many events.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// After this long without an ack, the state of all nodes is logged.
const STANDSTILL: Duration = Duration::from_secs(5);

/// What the clients of a run share. Relaxed: none of these values guards other data.
#[derive(Default)]
pub(crate) struct Shared {
    stops: AtomicBool,
    /// Set if the cluster doesn't recover. Clients then stop retrying.
    abandoned: AtomicBool,
    acknowledged: AtomicU64,
    /// Responses that no client should get.
    wrong: Mutex<Vec<String>>,
}

impl Shared {
    /// Returns the number of requests that were acknowledged.
    pub(crate) fn acknowledged(&self) -> u64 {
        self.acknowledged.load(Ordering::Relaxed)
    }

    pub(crate) fn count_acknowledged(&self) {
        self.acknowledged.fetch_add(1, Ordering::Relaxed);
    }

    /// Tells the clients to stop after their current request.
    pub(crate) fn stop(&self) {
        self.stops.store(true, Ordering::Relaxed);
    }

    pub(crate) fn stops(&self) -> bool {
        self.stops.load(Ordering::Relaxed)
    }

    /// Lets clients give up.
    pub(crate) fn abandon(&self) {
        self.abandoned.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_abandoned(&self) -> bool {
        self.abandoned.load(Ordering::Relaxed)
    }

    pub(crate) fn add_wrong(&self, text: String) {
        let mut wrong = self.wrong.lock().unwrap_or_else(PoisonError::into_inner);
        if wrong.len() < 1_000 {
            wrong.push(text);
        }
    }

    /// Returns each kind of wrong response once, with its count.
    pub(crate) fn take_wrong(&self) -> Vec<String> {
        let mut kinds = BTreeMap::new();
        for text in self.wrong.lock().unwrap_or_else(PoisonError::into_inner).drain(..) {
            *kinds.entry(text).or_insert(0) += 1;
        }
        kinds.into_iter().map(|(text, count)| format!("{count} times: {text}")).collect()
    }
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
}

impl Workload for Load {
    fn shared(&self) -> &Shared {
        &self.shared
    }

    fn check(self: Box<Self>, client: &Client) -> io::Result<(String, Vec<String>)> {
        self.shared.stop();
        let requests = self.publishers.into_iter().map(|client| client.join().expect("no panic"));
        let mut history = History { requests: requests.collect(), ..History::default() };
        for (node, reader) in Host::NODES.into_iter().zip(self.readers) {
            history.seen.push((node.to_string(), reader.join().expect("no panic")));
        }
        history.nodes = final_events(client, &history)?;
        let (report, mut problems) = (history.check(), self.shared.take_wrong());
        print!("{report}");
        problems.extend((!report.is_clean()).then(|| "the events violate the guarantees".to_owned()));
        Ok((format!("{} events", history.nodes.first().map_or(0, |(_, events)| events.len())), problems))
    }
}

/// Waits until all nodes have the same number of events or stop receiving events, then reads every node's
/// events.
fn final_events(client: &Client, history: &History) -> io::Result<Vec<(String, Events)>> {
    let told = history.requests.iter().flatten().filter_map(|request| request.told);
    let last = told.max().unwrap_or(0);
    let mut nodes: Vec<(String, Events)> =
        Host::NODES.iter().map(|host| (host.to_string(), Events::new())).collect();
    let complete = wait("all nodes to have all events", || {
        for (index, (name, events)) in nodes.iter_mut().enumerate() {
            let from = events.last().map_or(0, |(sequence, _)| sequence + 1);
            let result = client.read(index, from, false, events);
            let end = events.last().map(|(sequence, _)| *sequence);
            if end < Some(last) {
                return Err(format!("{name} has events up to {end:?}, not {last} ({result:?})"));
            }
        }
        let ends = nodes.iter().map(|(_, events)| events.len());
        let (least, most) = (ends.clone().min(), ends.max());
        if least == most { Ok(()) } else { Err(format!("one has {least:?} events, another {most:?}")) }
    });
    // Continue despite the error, because the comparison will report which events are missing.
    if let Err(error) = complete {
        println!("{error}");
    }
    Ok(nodes)
}

fn publish(access: &Access, shared: &Shared, client: u16, seed: u64) -> Vec<Request> {
    let mut random = fastrand::Rng::with_seed(seed ^ u64::from(client) << 32);
    let mut connection = Client::new(access, REQUEST_TIMEOUT);
    let (largest, pause) = if client < SINGLE { (1, 20) } else { (BATCH, 250) };
    let mut requests = Vec::new();
    let mut number = 0;
    while !shared.stops() {
        let mut request =
            Request { first: Event { client, number }, count: random.u32(1..=largest), told: None };
        // Some clients give up without knowing whether their events were stored.
        let gives_up = |answered: bool| shared.is_abandoned() || !answered && random.u32(..20) == 0;
        request.told = connection.publish(&request, gives_up, |text| shared.add_wrong(text));
        if request.told.is_some() {
            shared.count_acknowledged();
        }
        number += request.count;
        requests.push(request);
        thread::sleep(Duration::from_millis(random.u64(..pause)));
    }
    requests
}

fn follow(access: &Access, shared: &Shared, node: usize) -> Events {
    let connection = Client::new(access, REQUEST_TIMEOUT);
    let mut events = Events::new();
    while !shared.stops() {
        let from = events.last().map_or(0, |(sequence, _)| sequence + 1);
        // A reader resumes at its last position, regardless of why its connection closed.
        let _ = connection.read(node, from, true, &mut events);
        thread::sleep(Duration::from_millis(50));
    }
    events
}

/// Logs each change of leader, and the nodes' status when the cluster stalls and when it recovers.
pub(crate) fn report_leaders(access: &Access, shared: &Shared, start: Instant) {
    let connection = Client::new(access, Duration::from_millis(300));
    let log = |text: &str| println!("{:7.1} s  {text}", start.elapsed().as_secs_f64());
    let (mut last, mut acknowledged) = (0, 0);
    let (mut changed, mut reported) = (Instant::now(), Instant::now());
    while !shared.stops() {
        for node in 0..3 {
            if let Some((leader, epoch)) = connection.leader(node)
                && epoch > last
            {
                last = epoch;
                log(&format!("{} leads, with epoch {epoch}", Host::NODES[leader]));
            }
        }
        let now = shared.acknowledged();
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
