//! Starts a run: loads a snapshot, creates the stages, and starts the threads.
//!
//! A recovery trusts only the stored data, and the feeder replays the log as it would read new calls. Each
//! kind of result has its own record of what has already left the service, so the replay repeats none:
//!
//! | result | record |
//! |---|---|
//! | outputs | the last output in the stream. The snapshot is chosen so that none before it is missing |
//! | effects | their stored positions, and the follow-up calls in the log |
//! | replies, private messages, channels | the snapshot's tables, which the replay continues |
//!
//! An error before the stages have started leaves no thread behind. From then on, errors go to the ports, so
//! that the supervisor ends the run in the usual way.

use std::mem::needs_drop;
use std::sync::mpsc::{Sender, channel};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use disruptor_engine::{Consumer, Start, Stream};
use disruptor_journal::Sequence;
use disruptor_pipeline::__private::HostWork;
use disruptor_pipeline::Monitor;

use super::checks::{check_answers_are_known, is_hashed};
use super::effects;
use super::feeder::{BatchMemory, Feeder, Replicate};
use super::live::{Holds, Preconditions, Run};
use super::replayed_states::{Baseline, Replayer};
use super::shared::{RunHandle, Shared, Streams};
use super::snapshots::SnapshotWriter;
use super::threads::Threads;
use crate::base::declaration::Declaration;
use crate::base::failure::{Failure, FailureKind};
use crate::base::identity::Identity;
use crate::base::status::SnapshotStatus;
use crate::base::sync::{catch_panic, lock, time};
use crate::calls::clients::Clients;
use crate::channels::SavedChannels;
use crate::recovery::watch::Watch;
use crate::recovery::{Survey, judge, survey};
use crate::ring::effect_port::EffectPort;
use crate::ring::large_slots::LargeSlots;
use crate::ring::parts::Part;
use crate::ring::placement::{Placement, pin};
use crate::ring::plan::{Basis, Plan};
use crate::ring::ports::Ports;
use crate::ring::sequencer::Sequencer;
use crate::sessions::Sessions;
use crate::snapshot::{CloneCost, Sample, Saved, Snapshot, Store};
use crate::stages::collector::Setup;
use crate::stages::memory::Memory;
use crate::stages::wiring::{Feed, Launched, Wiring};
use crate::stored::answered::{Answered, AnsweredFile};
use crate::stored::builds::Builds;
use crate::stored::contract::INPUT;
use crate::stored::cursor::Cursor;
use crate::stored::decisions::Decisions;
use crate::stored::effect_names::origin_of;
use crate::stored::hashes::Digest;
use crate::stored::limits::Limits;
use crate::stored::manifest::{self, Manifest};
use crate::stored::outputs::{self, OutputWriter, Produced, Tail, Written};
use crate::stored::replies::Replies;

/// Starts a run from the stored data.
///
/// If a [side run](crate::ring::side_run) runs the effects, `side_run_effects` has their ports. With `None`,
/// the new run runs the effects itself.
pub(super) fn start<D: Declaration>(
    shared: &Arc<Shared<D>>,
    streams: &Streams,
    decisions: Decisions,
    side_run_effects: Option<Arc<[EffectPort]>>,
) -> Result<Run<D>, Failure> {
    let Streams { log, outputs } = streams;
    // A server records that a recovery begins, so that it can tell later if the recovery has crashed the
    // process. After too many such crashes, it refuses another recovery.
    if let Some(Err(reason)) = shared.signals.with_isolation(|it| it.begin_recovery()) {
        return Err(Failure::new(FailureKind::Crash, reason));
    }

    let store = Store::open(log)?;
    let outputs_hold = outputs::Hold::open(outputs)?;
    // On a full disk, the recovery fails until the outputs have room.
    outputs_hold.yield_to_retention();
    let holds = Holds { log: store.hold(), outputs: outputs_hold.clone() };
    let (recovery, loaded) = Recovery::plan(shared, streams, decisions)?;
    // Below `accepted_below`, an operator has accepted a divergence, so the outputs there may differ.
    let tail = outputs::read_tail(outputs, recovery.cursor.next.max(recovery.decisions.accepted_below))?;
    recovery.report(loaded.status);

    let (part_sender, part_receiver) = channel();

    let ports = recovery.open_ports(side_run_effects, loaded.sessions, &loaded.states, part_sender)?;
    ports.channels.restore(loaded.channels, recovery.shared.config.targets::<D>());
    let large_slots = Arc::new(LargeSlots::new(log.memory(), D::TOPOLOGY.ring, needs_drop::<D::Event>()));
    let collector = recovery.collector(loaded.replies, loaded.clients, tail, Arc::clone(&large_slots));
    let mut wiring = recovery.wire(&ports, loaded.states, collector)?;
    let Launched { feed, monitor, join: stop_stages, feeder_sender, replicate } =
        launch(shared, &mut wiring)?;

    let consumer = log.consumer(Start::At(recovery.cursor.next));
    let handle = recovery.run_handle(ports, monitor, &consumer);
    let writer = recovery.snapshot_writer(&handle, store, outputs_hold, loaded.hash);
    let sequencer = recovery.sequencer(&handle.ports, loaded.inherited);
    let replicate = Replicate::new(replicate);
    let feeder = recovery.feeder(&writer, consumer, sequencer, replicate, large_slots, &wiring.placement);
    let threads = Threads {
        stop_stages,
        snapshots: spawn::<D>("snapshots", &handle.ports, move || writer.run(&part_receiver)),
        feeder: spawn_feeder(feeder, feed, feeder_sender, &wiring.placement),
    };
    if !handle.ports.workers.is_empty() {
        let ports = Arc::clone(&handle.ports);
        // Nobody joins this thread, because a query may never return.
        spawn::<D>("queries", &handle.ports, move || ports.serve_queries());
    }

    shared.update(|current| current.run = Some(Arc::clone(&handle)));
    Ok(Run::new(Arc::clone(shared), log.clone(), handle, threads, holds, recovery.preconditions))
}

/// Returns the sequence below which the log's entries were certainly handled, as the newest snapshot or the
/// last stored output shows.
fn handled_end(found: &Survey, written: Written) -> Sequence {
    // The snapshots are sorted with the newest first.
    let snapshot_end = found.snapshots.first().map_or(0, |newest| newest.snapshot.cursor.next);
    match written {
        Written::UpTo(last_output) => snapshot_end.max(last_output.sequence + 1),
        Written::Count(_) => snapshot_end,
    }
}

/// The parts of the chosen snapshot that a run takes over, or those of an empty log.
struct Loaded<R> {
    status: Option<SnapshotStatus>,
    hash: Option<u64>,
    states: Vec<Saved>,
    replies: Replies,
    clients: Clients<R>,
    inherited: Identity,
    sessions: Sessions,
    channels: SavedChannels,
}

impl<R> Loaded<R> {
    /// Takes a snapshot apart. `stored_bytes` is `None` for the empty one, which was never stored.
    fn of<D: Declaration<Reply = R>>(
        snapshot: Snapshot,
        stored_bytes: Option<usize>,
    ) -> Result<Self, Failure> {
        let next = snapshot.cursor.next;
        Ok(Self {
            status: stored_bytes.map(|bytes| SnapshotStatus {
                next,
                time: time(snapshot.cursor.time),
                bytes,
                pause: Duration::ZERO,
            }),
            hash: stored_bytes.map(|_| snapshot.hash()),
            sessions: snapshot.sessions()?,
            // An older build's snapshot has no table of clients. Then use an empty table, which knows that it
            // may have forgotten calls up to `next - 1`. A retry of such a call gets an unknown outcome, and
            // isn't applied twice.
            clients: Clients::decode(&snapshot.clients, D::decode_reply)
                .unwrap_or_else(|| Clients::new(next - 1)),
            states: snapshot.states,
            replies: snapshot.replies,
            inherited: snapshot.inherited,
            channels: snapshot.channels,
        })
    }
}

/// What is known about a run before it has any thread.
struct Recovery<'a, D: Declaration> {
    shared: &'a Arc<Shared<D>>,
    log: &'a Stream,
    outputs: &'a Stream,
    decisions: Decisions,
    /// Where the replay begins, and the outputs up to there.
    cursor: Cursor,
    produced: Produced,
    written: Written,
    /// The manifest under which the stages run.
    manifest: Manifest,
    /// The stored manifest, and the version that its note had before it was read.
    stored_manifest: Manifest,
    manifest_version: u64,
    /// See [`Watch::planned_for_log_end`].
    planned_for_log_end: Option<Sequence>,
    resharded: Vec<String>,
    builds: Builds,
    answered: Option<Answered>,
    /// The samples of the newest snapshot, and why a snapshot was left out.
    samples: Vec<Sample>,
    snapshot_problem: Option<String>,
    preconditions: Preconditions,
}

impl<'a, D: Declaration> Recovery<'a, D> {
    /// Reads the stored data, lets `judge` decide whether this build may run on it and from which snapshot,
    /// and loads that snapshot. Returns the plan for the run, and the snapshot's contents.
    fn plan(
        shared: &'a Arc<Shared<D>>,
        Streams { log, outputs }: &'a Streams,
        decisions: Decisions,
    ) -> Result<(Self, Loaded<D::Reply>), Failure> {
        let written = Written::of_stream(outputs)?;
        let leads = shared.signals.leads.get();
        // Read the version before `survey` reads the manifest. If the manifest changes in between, the run
        // later sees a newer version, and reads it again.
        let manifest_version = log.note_version(manifest::NOTE);
        let found = survey(log, &lock(&shared.recipe), &shared.config, &decisions, Some(written))?;

        let stored_manifest = found.manifest.clone();
        let snapshot_problem = found.problem.clone();
        let log_end = found.log.end;
        let samples = found.snapshots.first().map_or_default(|newest| newest.snapshot.samples.clone());
        let handled_below = handled_end(&found, written);
        let Plan { manifest, snapshot, snapshot_bytes, resharded, needs_snapshot } =
            judge(D::STAGES, &shared.config, Survey { is_standby: !leads, ..found })?;

        let builds = Builds::load(log)?;
        let answered = Answered::load(log.directory());
        check_answers_are_known(log, shared.build.program, &builds, answered, &decisions)?;
        // The log's hashes locate a difference more exactly.
        let answered = match answered {
            Some(it) if it.to > decisions.accepted_below && !is_hashed(log, it.to - 1)? => Some(it),
            _ => None,
        };

        let is_stored = snapshot.is_some();
        let snapshot = snapshot.map_or_else(Snapshot::empty, Arc::unwrap_or_clone);
        let Snapshot { cursor, produced, .. } = snapshot;
        assert!(cursor.next <= log_end, "the judge chooses only a snapshot that the log reaches");
        let loaded = Loaded::of::<D>(snapshot, is_stored.then_some(snapshot_bytes))?;

        let preconditions =
            Preconditions { handled_below, needs_snapshot, has_resharded: !resharded.is_empty() };
        // A change such as a new stage takes effect at the end of the log, and only a leader knows that end.
        // If the end has moved by the time the run goes live, the change must be planned again.
        let planned_for_log_end = leads.then_some(log_end);
        let recovery = Self {
            shared,
            log,
            outputs,
            decisions,
            cursor,
            produced,
            written,
            manifest,
            stored_manifest,
            manifest_version,
            planned_for_log_end,
            resharded,
            builds,
            answered,
            samples,
            snapshot_problem,
            preconditions,
        };
        Ok((recovery, loaded))
    }

    /// Tells the rest of the service what this recovery starts from: its range of the log, its snapshot, its
    /// skips and its manifest.
    fn report(&self, snapshot: Option<SnapshotStatus>) {
        let first = self.cursor.next;
        tracing::debug!(
            service = D::NAME,
            has_snapshot = snapshot.is_some(),
            replay_from = first,
            committed = self.log.committed(),
            skips = self.decisions.skips.len(),
            "recovering"
        );
        // The snapshot already covers the entries below `first`.
        self.shared.gate.set_processed(first);
        self.shared.update(|current| {
            let status = &mut current.status;
            status.recovery_from = first;
            status.recovery_to = self.log.committed().max(first);
            status.snapshot = snapshot;
            status.snapshot_problem.clone_from(&self.snapshot_problem);
            status.skips.clone_from(&self.decisions.skips);
            // A stored skip has the id of its stage, and the status shows the name.
            for stage in status.skips.iter_mut().filter_map(|skip| skip.stage.as_mut()) {
                if let Some(listed) = self.manifest.stages.iter().find(|listed| listed.id == *stage) {
                    stage.clone_from(&listed.name);
                }
            }
            current.manifest = Some(self.manifest.clone());
            // A stored output normally proves that all earlier inputs were handled. That doesn't hold for a
            // skipped input, so remember those.
            current.ever_skipped.extend(self.decisions.skipped_inputs());
        });
    }

    /// `states` are the loaded states of the stages, and `parts` leads to the thread that writes snapshots.
    fn open_ports(
        &self,
        side_run_effects: Option<Arc<[EffectPort]>>,
        sessions: Sessions,
        states: &[Saved],
        parts: Sender<Part>,
    ) -> Result<Arc<Ports>, Failure> {
        let has_side_run = side_run_effects.is_some();
        let effects = match side_run_effects {
            Some(effects) => effects,
            None => effects::open::<D>(self.log, &self.manifest)?.into(),
        };
        let ports = Arc::new(Ports::new::<D>(effects, sessions, Arc::clone(&self.shared.signals), parts));
        ports.has_side_run.set(has_side_run);
        let loaded_bytes = states.iter().map(|saved| saved.bytes.len()).sum();
        *lock(&ports.clone_cost) = CloneCost::of_loaded(loaded_bytes, ports.usage());
        // If cloning is too slow, a snapshot normally replays the log instead. This option forbids that.
        if self.shared.config.always_clones_states {
            lock(&ports.clone_cost).forbid_replays();
        }
        ports.strict_from.set(self.manifest.strict_from);
        ports.version.set(self.cursor.version.into());
        ports.output_count.set(self.produced.count as i64);
        Ok(ports)
    }

    /// Returns the collector's settings. `tail` has the stored outputs with which it compares the replayed
    /// ones.
    fn collector(
        &self,
        replies: Replies,
        clients: Clients<D::Reply>,
        tail: Tail,
        large_slots: Arc<LargeSlots>,
    ) -> Setup<D::Reply> {
        // Outputs needn't be synced at once, because a recovery rewrites any that a crash loses.
        let publisher = self.outputs.publisher().linger(outputs::LINGER);
        // A retry gets the original call's reply. Replies are in memory and in each snapshot, so they are
        // kept only for this many entries. A later retry is still recognized, and gets `ReplyUnavailable`.
        let retry_window = self.log.id_window();
        // Add a margin, because the collector may process more calls before it looks up a retry's reply.
        let lookup_margin = 2 * self.log.ring_size() as i64;
        Setup {
            gate: Arc::clone(&self.shared.gate),
            first: self.cursor.next,
            time: self.cursor.time,
            replies,
            clients,
            reply_window: retry_window + lookup_margin,
            writer: OutputWriter::new(publisher, self.written, tail, self.produced),
            skipped: self.decisions.skipped_inputs(),
            accepted_below: self.decisions.accepted_below,
            max_entry_bytes: self.log.max_event_bytes(),
            replays_from: self.manifest.replays_from,
            max_backlog: self.shared.config.max_backlog,
            answered: self.answered,
            answered_file: AnsweredFile::new(self.log),
            large_slots,
            memory: Memory::new(self.log.memory()),
        }
    }

    fn limits(&self) -> Limits {
        Limits::new(self.log.max_event_bytes(), self.outputs.max_event_bytes())
    }

    /// Gathers everything from which `launch` creates the stages. This starts no thread.
    fn wire(
        &self,
        ports: &Arc<Ports>,
        states: Vec<Saved>,
        collector: Setup<D::Reply>,
    ) -> Result<Wiring<D>, Failure> {
        let Shared { config, placement, recipe, .. } = &**self.shared;
        let basis = Basis {
            first: self.cursor.next,
            manifest: self.manifest.clone(),
            resharded: self.resharded.clone(),
            decisions: self.decisions.clone(),
            limits: self.limits(),
            // Until all voters have had another build, no call has set a field that this one lacks.
            checks_fields: self.builds.common.as_ref() != Some(&self.shared.build),
        };
        let mut wiring = Wiring::new(Arc::clone(ports), basis, states, config);
        wiring.collector = Some(collector);
        wiring.placement = lock(placement).clone();
        wiring.stages_elsewhere =
            lock(recipe).places.elsewhere(D::STAGES, config).map_err(Failure::storage)?;
        Ok(wiring)
    }

    /// Creates the handle through which other threads reach the run. `consumer` is the one with which the
    /// feeder reads the log, so that the handle can interrupt the feeder's wait.
    fn run_handle(&self, ports: Arc<Ports>, monitor: Monitor, consumer: &Consumer) -> Arc<RunHandle> {
        Arc::new(RunHandle {
            stalls: Mutex::new(vec![None; ports.effects.len()]),
            ports,
            monitor,
            feeder_interrupt: consumer.stopper(),
            requests: Mutex::default(),
            builds: Mutex::new(self.builds.clone()),
            watch: Mutex::new(Watch {
                planned: self.manifest.clone(),
                stored: self.stored_manifest.clone(),
                manifest_version: self.manifest_version,
                planned_for_log_end: self.planned_for_log_end,
                skips: self.decisions.skips.clone(),
                checked_decisions_version: None,
                accepted_below: self.decisions.accepted_below,
                first_entry: self.cursor.next,
            }),
        })
    }

    /// Creates the writer of the run's snapshots. `loaded_hash` is the hash of the loaded snapshot's states,
    /// or `None` if the run begins at the start of the log.
    fn snapshot_writer(
        &self,
        handle: &Arc<RunHandle>,
        store: Store,
        outputs_hold: outputs::Hold,
        loaded_hash: Option<u64>,
    ) -> SnapshotWriter<D> {
        let mut replayer =
            Replayer { baselines: Vec::new(), decisions: self.decisions.clone(), limits: self.limits() };
        // The run's start is the first baseline, except after a reshard. A reshard moves states between
        // workers, so `loaded_hash` no longer describes them.
        if self.resharded.is_empty() {
            replayer.add_baseline(Baseline {
                next: self.cursor.next,
                hash: loaded_hash,
                digest: Digest::default(),
            });
        }
        SnapshotWriter {
            shared: Arc::clone(self.shared),
            handle: Arc::clone(handle),
            log: self.log.clone(),
            outputs: self.outputs.clone(),
            skipped: self.decisions.skipped_inputs(),
            samples: self.samples.clone(),
            store,
            outputs_hold,
            replayer,
            snapshot_hashes: Arc::default(),
        }
    }

    /// If the snapshot was taken between calls that a client sent together, `inherited` has the identity for
    /// the remaining calls.
    fn sequencer(&self, ports: &Arc<Ports>, inherited: Identity) -> Sequencer<D> {
        let config = &self.shared.config;
        let skipped = self.decisions.skipped_inputs();
        let mut sequencer = Sequencer::new(self.cursor, inherited, config.version, skipped, ports);
        sequencer.handled_below = self.preconditions.handled_below;
        sequencer.field_check = self.manifest.shapes.field_check(&config.contract, INPUT, INPUT);
        sequencer
    }

    fn feeder(
        &self,
        writer: &SnapshotWriter<D>,
        consumer: Consumer,
        sequencer: Sequencer<D>,
        replicate: Replicate,
        large_slots: Arc<LargeSlots>,
        placement: &Placement,
    ) -> Feeder<D> {
        let of_effects = self.decisions.skips.iter().filter(|skip| skip.kind == FailureKind::Effect);
        Feeder {
            shared: Arc::clone(self.shared),
            has_peeked_entry: false,
            consumer,
            wait: placement.wait.unwrap_or_default(),
            polling: placement.wait.is_none().then(Default::default),
            pace: Default::default(),
            replicate,
            sequencer,
            handle: Arc::clone(&writer.handle),
            // Share this table with `writer`, so that the snapshots' hashes can be compared. `writer` adds
            // this replica's hashes, and the feeder adds the leader's, which it reads from the log.
            snapshot_hashes: Arc::clone(&writer.snapshot_hashes),
            accepted_below: self.decisions.accepted_below,
            checked_from: self
                .decisions
                .skips
                .iter()
                .map(|skip| skip.sequence + 1)
                .fold(self.cursor.next, Sequence::max),
            calls_skipped_by_effects: of_effects.map(|skip| skip.sequence).collect(),
            effect_origins: self.manifest.effects().map(|effect| origin_of(&effect.id)).collect(),
            effects_version: None,
            large_slots,
            batch_memory: BatchMemory::default(),
        }
    }
}

/// Starts the stages. If other processes run some of the stages, this first waits for those processes.
fn launch<D: Declaration>(shared: &Arc<Shared<D>>, wiring: &mut Wiring<D>) -> Result<Launched<D>, Failure> {
    #[cfg(all(feature = "processes", target_os = "linux"))]
    super::gather::gather(shared, wiring)?;
    // Creating the stages clones the user's handlers, which may panic.
    let launched = catch_panic(|| (lock(&shared.recipe).launch)(wiring));
    launched.map_err(|panic| Failure::storage(format!("creating the stages {panic}")))?
}

/// Starts a thread of a run. If it can't, the run fails.
fn spawn<D: Declaration>(
    job: &str,
    ports: &Ports,
    work: impl FnOnce() + Send + 'static,
) -> Option<JoinHandle<()>> {
    let spawned = thread::Builder::new().name(format!("{}/{job}", D::NAME)).spawn(work);
    spawned.map_err(|error| ports.fail(Failure::no_thread(error))).ok()
}

/// Starts the feeder on a new thread, and returns that thread. With a `feeder_sender`, it sends the feeder to
/// a thread of the ring instead, and returns `None`.
fn spawn_feeder<D: Declaration>(
    feeder: Feeder<D>,
    feed: Box<dyn Feed<D::Event>>,
    feeder_sender: Option<Sender<HostWork>>,
    placement: &Placement,
) -> Option<JoinHandle<()>> {
    if let Some(feeder_sender) = feeder_sender {
        // The ring has already started the feeder's thread, which waits for this closure. If the send fails,
        // the thread has ended and the ring has failed, which the supervisor notices.
        drop(feeder_sender.send(Box::new(move |guests| feeder.run(feed, Some(guests)))));
        return None;
    }
    let core = placement.cores.first().copied();
    let ports = Arc::clone(&feeder.handle.ports);
    spawn::<D>("feeder", &ports, move || run_feeder_on(core, feeder, feed))
}

/// Runs the feeder on this thread, pinned to `core` if there is one. If the pinning fails, so does the run.
fn run_feeder_on<D: Declaration>(core: Option<usize>, feeder: Feeder<D>, feed: Box<dyn Feed<D::Event>>) {
    // Other pipelines avoid the core for as long as this value lives.
    let pinned = core.map(pin);
    if let Some(Err(error)) = &pinned {
        feeder.handle.ports.fail(Failure::storage(error));
    }
    feeder.run(feed, None);
}
