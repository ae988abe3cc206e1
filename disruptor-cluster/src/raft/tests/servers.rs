//! Nodes that replicate one stream on simulated machines, their clients, and what must hold at all times.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use disruptor_engine::{Error, Options, Publisher, Retention, Sequence, Start, Stream, files, lock};
use rustix::io::Errno;
use serde_json::{Value, json};
use tokio::runtime::Handle;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::machines::{Disk, Machine, Network, Weather};
use super::simulation::{LIST_CHECKPOINT, PEERS};
use crate::raft::RaftSettings;
use crate::raft::formats::message::Rpc;
use crate::raft::formats::types::{HistoryId, Key};
use crate::raft::running::node::Node;
use crate::replication::{Host, REPLICATE, Replication, Role, Status};

const TICK: Duration = Duration::from_millis(40);
pub(super) const REPLICA_FILE: &str = "orders/replica.json";
pub(super) const CONSUMER: &str = "billing";

pub(super) fn options() -> Options {
    Options::new().ring(64).segment_size(1 << 20).max_event(4 << 10).keep(Retention::All).leave_free(0)
}

pub(super) fn settings(name: &str, peers: &[&str], directory: &Path) -> RaftSettings {
    RaftSettings::new(name, peers.iter().chain([&name]).map(|name| (*name, *name)), directory.join("node"))
}

/// What the clients and the replicas have seen.
#[derive(Default)]
pub(super) struct Model {
    /// The events that any replica has committed, or any client was told of.
    events: BTreeMap<Sequence, Vec<u8>>,
    /// The sequence after the last acknowledged event.
    pub(super) acknowledged: Sequence,
    pub(super) leaders: BTreeMap<u64, String>,
    pub(super) reads: usize,
}

impl Model {
    fn note(&mut self, sequence: Sequence, payload: &[u8]) {
        let known = self.events.entry(sequence).or_insert_with(|| payload.to_vec());
        assert_eq!(known, payload, "the committed event {sequence} has changed");
    }
}

/// The application on one server.
#[derive(Default)]
struct Application {
    stream: Option<Stream>,
    leads: bool,
    /// The events below this sequence have been compared with the model.
    checked: Sequence,
}

impl Host for Arc<Mutex<Application>> {
    fn follow(&mut self, stream: Stream) {
        *lock(self) = Application { stream: Some(stream), ..Application::default() };
    }

    fn lead(&mut self) {
        lock(self).leads = true;
    }

    fn release(&mut self) {
        *lock(self) = Application::default();
    }
}

pub(super) struct Server {
    pub(super) machine: Arc<Machine>,
    pub(super) node: Arc<Node>,
    pub(super) replication: Replication,
    pub(super) image: Image,
    application: Arc<Mutex<Application>>,
    _list: Replication,
}

/// A data directory, and its birth time.
#[derive(Clone)]
pub(super) struct Image {
    directory: PathBuf,
    pub(super) birth: u64,
}

impl Image {
    /// Changes a bit of the file with this path in the data directory.
    pub(super) fn damage(&self, file: &str) {
        let path = self.directory.join(file);
        let mut bytes = fs::read(&path).expect("read");
        bytes[0] ^= 1;
        fs::write(path, bytes).expect("written");
    }

    /// Appends an event to the stream, as a replica on NATS does in this epoch, whether or not it is
    /// committed.
    pub(super) fn append_on_nats(&self, epoch: u64, payload: &str) {
        let directory = self.directory.join("orders");
        let stream = options().open(&directory).expect("opened");
        drop(stream.named(REPLICATE, Start::First).expect("added"));
        stream.publisher().publish(payload).expect("published").wait().expect("synced");
        stream.close();
        let ballot = json!({ "generation": 0, "epoch": epoch });
        let leader = json!({ "epoch": epoch, "instance": 1 });
        let term = json!({ "ballot": ballot, "id": epoch, "voters": ["a", "b", "c"] });
        self.write_replica_file(
            &json!({ "log_id": key().id, "leader": leader, "term": term, "rank": ballot }),
        );
    }

    /// Records that the replica on NATS has acknowledged other events than another replica.
    pub(super) fn diverge_on_nats(&self) {
        let text = fs::read(self.directory.join(REPLICA_FILE)).expect("read");
        let mut file: Value = serde_json::from_slice(&text).expect("valid");
        file["divergence"] = json!({ "nodes": ["a", "b"], "from": 0 });
        self.write_replica_file(&file);
    }

    fn write_replica_file(&self, file: &Value) {
        fs::write(self.directory.join(REPLICA_FILE), files::seal(file.to_string().as_bytes()))
            .expect("written");
    }

    /// Whether a stream was moved aside in the data directory.
    pub(super) fn has_moved_aside(&self) -> bool {
        let mut entries = fs::read_dir(&self.directory).expect("listed");
        entries.any(|entry| entry.expect("listed").file_name().to_string_lossy().contains(".aside-"))
    }

    pub(super) fn damage_checkpoints(&self) {
        self.damage(LIST_CHECKPOINT);
        self.damage("orders/raft/checkpoint");
    }

    pub(super) fn remove(&self, file: &str) {
        fs::remove_file(self.directory.join(file)).expect("removed");
    }
}

pub(super) struct Servers {
    pub(super) network: Arc<Network>,
    pub(super) running: BTreeMap<String, Server>,
    pub(super) model: Arc<Mutex<Model>>,
    /// Set while operators have made two histories, whose epochs have nothing to do with each other.
    pub(super) is_split: bool,
    /// Set while replicas may have different events, because a majority has forgotten some.
    pub(super) may_differ: bool,
    clients: JoinSet<()>,
    stopping: JoinSet<()>,
    published: u64,
    directories: usize,
    root: tempfile::TempDir,
}

pub(super) fn key() -> Key {
    Key::new("orders", 1)
}

/// A journal's thread may rename or remove a file meanwhile, as it might just before a crash.
fn copy(from: &Path, to: &Path) {
    fs::create_dir_all(to).expect("created");
    for entry in fs::read_dir(from).into_iter().flatten().flatten() {
        if entry.path().is_dir() {
            copy(&entry.path(), &to.join(entry.file_name()));
        } else if let Err(error) = fs::copy(entry.path(), to.join(entry.file_name())) {
            assert_eq!(error.kind(), std::io::ErrorKind::NotFound);
        }
    }
}

impl Servers {
    pub(super) fn new(has_few_cores: bool) -> Self {
        let root = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).expect("created");
        let (running, model, clients, stopping) = Default::default();
        Self {
            network: Arc::new(Network::new(has_few_cores)),
            running,
            model,
            is_split: false,
            may_differ: false,
            clients,
            stopping,
            published: 0,
            directories: 0,
            root,
        }
    }

    pub(super) fn empty_disk(&mut self) -> Image {
        self.directories += 1;
        Image {
            directory: self.root.path().join(self.directories.to_string()),
            birth: self.directories as u64,
        }
    }

    /// Returns a running server's files as they are now.
    pub(super) fn image_of(&mut self, name: &str) -> Image {
        let original = self.running[name].image.clone();
        self.copy_of(&original)
    }

    pub(super) fn copy_of(&mut self, original: &Image) -> Image {
        let directory = self.empty_disk().directory;
        copy(&original.directory, &directory);
        Image { directory, birth: original.birth }
    }

    pub(super) fn start(&mut self, name: &str, image: Image) {
        self.start_among(name, &PEERS, image);
    }

    pub(super) fn start_empty(&mut self, name: &str) {
        self.join_empty(name, &PEERS);
    }

    pub(super) fn join_empty(&mut self, name: &str, peers: &[&str]) {
        let disk = self.empty_disk();
        self.start_among(name, peers, disk);
    }

    pub(super) fn start_among(&mut self, name: &str, peers: &[&str], image: Image) {
        self.start_with(name, settings(name, peers, &image.directory), image);
    }

    pub(super) fn start_with_seeds(&mut self, name: &str, seeds: &[&str], image: Image) {
        let seeds = Some(seeds.iter().map(|&seed| seed.to_owned()).collect());
        self.start_with(name, RaftSettings { seeds, ..settings(name, &[], &image.directory) }, image);
    }

    /// Ends the cluster, so that a scenario can begin another one.
    pub(super) async fn forget_cluster(&mut self) {
        self.crash_all();
        // Let its clients give up.
        self.rest(Duration::from_secs(4)).await;
        *lock(&self.model) = Model::default();
    }

    fn start_with(&mut self, name: &str, settings: RaftSettings, image: Image) {
        let machine = self.network.boot(name, image.birth);
        let application = Arc::<Mutex<Application>>::default();
        let (node, _list) = Node::start(settings, machine.clone(), Handle::current()).expect("started");
        let host = Box::new(Arc::clone(&application));
        let replication = node.replicate(key(), &image.directory.join("orders"), options(), host);
        self.running
            .insert(name.to_owned(), Server { machine, node, replication, image, application, _list });
    }

    /// Switches a machine off, and returns what it leaves. Whatever the node writes afterwards is lost.
    pub(super) fn crash(&mut self, name: &str) -> Image {
        let image = self.image_of(name);
        let Server { machine, node, image: used, .. } = self.running.remove(name).expect("it runs");
        machine.is_on.send_replace(false);
        machine.disk.send_replace(Disk::Healthy);
        self.stopping.spawn(async move {
            node.close(Duration::from_secs(30)).await;
            assert_eq!(*node.turns.running_groups.borrow(), 0, "a replica doesn't stop");
            fs::remove_dir_all(used.directory).expect("removed");
        });
        image
    }

    pub(super) fn crash_all(&mut self) -> Vec<(String, Image)> {
        let names: Vec<_> = self.running.keys().cloned().collect();
        names.into_iter().map(|name| (name.clone(), self.crash(&name))).collect()
    }

    /// Stops a server's replica of the stream. Its node and its list keep running.
    pub(super) fn stop_replica(&mut self, name: &str) {
        let (stopped, ..) = Replication::new(Handle::current());
        self.running.get_mut(name).expect("it runs").replication = stopped;
    }

    pub(super) fn node(&self, name: &str) -> Arc<Node> {
        Arc::clone(&self.running[name].node)
    }

    pub(super) fn status(&self, name: &str) -> Status {
        self.running[name].replication.status()
    }

    pub(super) fn history(&self, name: &str) -> Option<HistoryId> {
        self.node(name).replica(&key()).expect("it is open").history()
    }

    pub(super) fn set_disk(&self, name: &str, disk: Disk) {
        self.running[name].machine.disk.send_replace(disk);
    }

    pub(super) fn mend_network(&self) {
        self.network.weather.send_replace(Weather::default());
    }

    pub(super) fn end_faults(&self) {
        self.mend_network();
        self.running.keys().for_each(|name| self.set_disk(name, Disk::Healthy));
    }

    #[track_caller]
    pub(super) fn expect_leader(&self) -> String {
        self.leader().expect("a server leads")
    }

    pub(super) fn leader(&self) -> Option<String> {
        let leaders = self.running.iter().map(|(name, it)| (it.replication.status(), name));
        leaders
            .filter(|(it, _)| it.role == Role::Leader)
            .max_by_key(|(it, _)| it.epoch)
            .map(|it| it.1.clone())
    }

    /// Lets time pass, while clients use every server that believes it leads.
    pub(super) async fn work(&mut self, time: Duration) {
        let end = Instant::now() + time;
        while Instant::now() < end {
            self.publish();
            self.read();
            self.tick().await;
        }
    }

    /// Lets time pass without clients.
    pub(super) async fn rest(&mut self, time: Duration) {
        let end = Instant::now() + time;
        while Instant::now() < end {
            self.tick().await;
        }
    }

    pub(super) fn leader_among(&self, names: &[&str]) -> String {
        let leads = |name: &&&str| self.status(name).role == Role::Leader;
        (*names.iter().find(leads).expect("one of them leads")).to_owned()
    }

    /// Returns the payloads of the events that a server's application can read.
    pub(super) fn events(&self, name: &str) -> Vec<String> {
        let stream = self.stream(name).expect("the replica is open");
        let mut consumer = stream.consumer(Start::First);
        let mut payloads = Vec::new();
        while let Some(event) = consumer.try_next().expect("read") {
            payloads.push(String::from_utf8_lossy(event.payload()).into_owned());
        }
        payloads
    }

    fn stream(&self, name: &str) -> Option<Stream> {
        lock(&self.running[name].application).stream.clone()
    }

    pub(super) fn has_stream(&self, name: &str) -> bool {
        self.stream(name).is_some()
    }

    pub(super) fn takes_events(&self, name: &str) -> bool {
        self.stream(name).is_some_and(|it| it.publisher().try_publish(&b"probe"[..]).is_ok())
    }

    /// Reports that the disk has failed to read the consumer's position, and returns that file.
    pub(super) fn fail_to_read_position(&self, name: &str) -> PathBuf {
        let stream = self.stream(name).expect("the replica is open");
        let path = stream.directory().join("consumers").join(CONSUMER).join("position");
        let error = Error::Io { action: "read", path: path.clone(), error: Errno::IO.into() };
        stream.report_damage(error.damage().expect("a failed read counts as damage"));
        path
    }

    /// Has the leader commit events one after the other, and returns the longest that one took.
    pub(super) async fn publish_in_series(&mut self, events: usize) -> Duration {
        let leader = &self.running[&self.expect_leader()];
        let publisher = lock(&leader.application).stream.as_ref().expect("it leads").publisher();
        self.published += 1;
        publish(publisher, self.published, events, Arc::clone(&self.model)).await.expect("all are committed")
    }

    fn publish(&mut self) {
        for server in self.running.values() {
            let application = lock(&server.application);
            let Some(stream) = application.stream.as_ref().filter(|_| application.leads) else { continue };
            for _ in 0..fastrand::u8(..4) {
                self.published += 1;
                // Only batches that follow each other closely make a follower trail.
                let events = if fastrand::u8(..32) == 0 { 10 } else { 1 };
                let client = publish(stream.publisher(), self.published, events, Arc::clone(&self.model));
                self.clients.spawn(async move { _ = client.await });
            }
            if fastrand::u8(..8) == 0 {
                // It fails once the stream is closed.
                let _ = consume(stream);
            }
        }
    }

    fn read(&mut self) {
        let Some(server) = fastrand::choice(self.running.values()) else { return };
        let node = Arc::clone(&server.node);
        let model = Arc::clone(&self.model);
        let acknowledged = lock(&model).acknowledged;
        self.clients.spawn(async move {
            if let Ok(end) = node.call_leader(&key(), || Rpc::ReadIndex).await {
                assert!(end >= acknowledged, "a read sees {end} of {acknowledged} acknowledged events");
                lock(&model).reads += 1;
            }
        });
    }

    async fn tick(&mut self) {
        sleep(TICK).await;
        while let Some(ended) = self.clients.try_join_next().or_else(|| self.stopping.try_join_next()) {
            ended.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()));
        }
        let mut model = lock(&self.model);
        for (name, server) in &self.running {
            let status = server.replication.status();
            if status.role == Role::Leader && !self.is_split {
                let leader = model.leaders.entry(status.epoch).or_insert_with(|| name.clone());
                assert_eq!(leader, name, "the epoch {} has two leaders", status.epoch);
            }
            let Application { stream: Some(stream), checked, .. } = &mut *lock(&server.application) else {
                continue;
            };
            if *checked < stream.committed() && !self.may_differ {
                let mut events = stream.consumer(Start::At(*checked));
                while let Ok(Some(event)) = events.try_next() {
                    assert_eq!(event.sequence, *checked, "`{name}` has a gap");
                    model.note(event.sequence, event.payload());
                    *checked += 1;
                }
            }
        }
    }

    /// Ends all faults. Then all servers must vote, take events, and have the same events and consumer.
    pub(super) async fn heal(&mut self) {
        self.end_faults();
        let before = lock(&self.model).acknowledged;
        let deadline = Instant::now() + Duration::from_secs(60);
        loop {
            self.work(5 * TICK).await;
            for _ in 0..5 {
                self.tick().await;
            }
            let names: Vec<_> = self.running.keys().cloned().collect();
            let acknowledged = lock(&self.model).acknowledged;
            let all = || self.running.values();
            let votes = |key: &Key, it: &Server| {
                it.node
                    .replica(key)
                    .is_ok_and(|it| it.members().is_voter(it.id) && it.members().all.len() == names.len())
            };
            let is_whole = |it: &Server| {
                let details = it.replication.details();
                let checked = lock(&it.application).checked;
                details.is_available && details.voters == names && checked >= acknowledged
            };
            let consumers: Vec<_> = all().map(consumer_of).collect();
            if acknowledged > before
                && all().all(|it| is_whole(it) && votes(&key(), it) && votes(&Key::LIST, it))
                && consumers.iter().all(|it| *it == consumers[0])
            {
                return;
            }
            let describe = |it: &Server| {
                (it.replication.status(), it.replication.details(), it._list.status(), it._list.details())
            };
            assert!(
                Instant::now() < deadline,
                "{consumers:?} {:#?}",
                all().map(describe).collect::<Vec<_>>()
            );
        }
    }

    pub(super) async fn stop(&mut self) {
        self.crash_all();
        while !(self.clients.is_empty() && self.stopping.is_empty()) {
            self.tick().await;
        }
        self.network.unplug_all();
    }
}

/// Publishes each event after the commit of the previous one. Returns the longest wait, unless an event
/// fails.
async fn publish(
    mut publisher: Publisher,
    client: u64,
    events: usize,
    model: Arc<Mutex<Model>>,
) -> Option<Duration> {
    let mut longest = Duration::ZERO;
    for index in 0..events {
        let payload = format!("{client}.{index}").into_bytes();
        let began = Instant::now();
        let receipt = publisher.try_publish(&payload[..]).ok()?;
        let sequence = timeout(Duration::from_secs(1), receipt.committed()).await.ok()?.ok()?;
        let mut model = lock(&model);
        model.note(sequence, &payload);
        model.acknowledged = model.acknowledged.max(sequence + 1);
        longest = longest.max(began.elapsed());
    }
    Some(longest)
}

/// Counts the new events, and checks that the saved count belongs to the saved position.
fn consume(stream: &Stream) -> Result<(), Box<dyn std::error::Error>> {
    let mut consumer = stream.named(CONSUMER, Start::First)?;
    let Some(saved) = consumer.load_snapshot()? else {
        return Ok(consumer.save_snapshot(&consumer.next_sequence().to_le_bytes())?);
    };
    let mut count = Sequence::from_le_bytes(saved[..].try_into()?);
    assert_eq!(count, consumer.next_sequence(), "a state doesn't match its sequence");
    while consumer.try_next()?.is_some() {
        count += 1;
    }
    consumer.save_snapshot(&count.to_le_bytes())?;
    Ok(consumer.done()?)
}

pub(super) fn consumer_of(server: &Server) -> Option<Vec<(String, Sequence, Vec<u8>)>> {
    let states = server.node.replica(&key()).ok()?.machine.read(|source| source.all_states()).ok()?;
    Some(states.into_iter().map(|it| (it.consumer, it.next, it.bytes)).collect())
}
