//! Starts a run: loads a snapshot, creates the stages, and starts the threads.

use std::io;
use std::sync::mpsc::channel;
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use disruptor_engine::{HOLD_PREFIX, Start};

use super::effects;
use super::feeder::{Feeder, Replicate};
use super::live::{Preconditions, Run};
use super::replayed_states::{Baseline, Replayer};
use super::shared::{RunHandle, Shared, Streams};
use super::snapshots::SnapshotWriter;
use super::threads::Threads;
use crate::base::declaration::Declaration;
use crate::base::failure::{Failure, FailureKind};
use crate::base::status::SnapshotStatus;
use crate::base::sync::{catch, lock, time};
use crate::calls::clients::Clients;
use crate::recovery::watch::Watch;
use crate::recovery::{judge, survey};
use crate::ring::placement::pin;
use crate::ring::plan::{Basis, Plan};
use crate::ring::ports::{EffectPort, Ports};
use crate::ring::sequencer::Sequencer;
use crate::snapshot::{CloneCost, Snapshot, Store};
use crate::stages::collector::Setup;
use crate::stages::wiring::{Launched, Wiring};
use crate::stored::cursor::Cursor;
use crate::stored::decisions::Decisions;
use crate::stored::effect_names::origin_of;
use crate::stored::hashes::Digest;
use crate::stored::limits::Limits;
use crate::stored::manifest;
use crate::stored::outputs::{self, OutputWriter, Produced, Written};
use crate::stored::replies::Replies;

/// `side_effects` are the ports of a [side run](crate::ring::side_run), which then runs the effects.
pub(super) fn start<D: Declaration>(
    shared: &Arc<Shared<D>>,
    streams: &Streams,
    decisions: Decisions,
    side_effects: Option<Arc<[EffectPort]>>,
) -> Result<Run<D>, Failure> {
    let (Streams { log, outputs }, config) = (streams, &shared.config);
    if let Some(Err(reason)) = shared.signals.with_isolation(|it| it.begin_recovery()) {
        return Err(Failure::new(FailureKind::Crash, reason));
    }
    let store = Store::open(log)?;
    let first_output = outputs.first_sequence().map_err(outputs::unavailable)?;
    let hold =
        outputs.position(&format!("{HOLD_PREFIX}service"), first_output).map_err(outputs::unavailable)?;
    let (written, leads) = (Written::find(outputs)?, shared.signals.leads.get());
    let note_version = log.note_version(manifest::NOTE);
    let found = survey(log, (&*lock(&shared.recipe), config), &decisions, Some(written))?;
    let (stored, problem, end) = (found.manifest.clone(), found.problem.clone(), found.log.end);
    let samples = found.snapshots.first().map_or_else(Vec::new, |it| it.snapshot.samples.clone());
    let newest_snapshot = found.snapshots.first().map_or(0, |it| it.snapshot.cursor.next);
    let Plan { manifest, snapshot: loaded, resharded, needs_snapshot } =
        judge(D::STAGES, config, found, leads)?;
    let mut loaded = loaded.map(|(snapshot, bytes)| (Arc::unwrap_or_clone(snapshot), bytes));
    let snapshot = loaded.as_ref().map(|(Snapshot { cursor, .. }, bytes)| SnapshotStatus {
        next: cursor.next,
        time: time(cursor.time),
        bytes: *bytes,
        pause: Duration::ZERO,
    });
    let loaded_hash = loaded.as_ref().map(|(snapshot, _)| snapshot.hash());
    let sessions = loaded.as_ref().map(|(it, _)| it.sessions()).transpose()?.unwrap_or_default();
    let continued = loaded.as_ref().map(|(it, _)| it.continued.clone()).unwrap_or_default();
    let channels = loaded.as_mut().map(|(it, _)| std::mem::take(&mut it.channels)).unwrap_or_default();
    let (cursor, produced, replies, states, clients) = match loaded {
        Some((it, _)) => (it.cursor, it.produced, it.replies, it.states, it.clients),
        None => (Cursor::START, Produced::NONE, Replies::default(), Vec::new(), Vec::new()),
    };
    // An older build has forgotten all clients when it wrote its snapshot.
    let clients = Clients::decode(&clients, D::decode_reply).unwrap_or_else(|| Clients::new(cursor.next - 1));
    let last_output = if let Written::UpTo(sequence, _) = written { sequence } else { -1 };
    let handled_below = newest_snapshot.max(last_output + 1);
    let preconditions = Preconditions { handled_below, needs_snapshot, has_resharded: !resharded.is_empty() };
    let tail = outputs::read_tail(outputs, cursor.next.max(decisions.accepted_below))?;
    shared.gate.set_processed(cursor.next);
    shared.update(|current| {
        let status = &mut current.status;
        (status.recovery_from, status.recovery_to) = (cursor.next, log.committed().max(cursor.next));
        (status.snapshot, status.snapshot_problem) = (snapshot, problem);
        status.skips.clone_from(&decisions.skips);
        for stage in status.skips.iter_mut().filter_map(|skip| skip.stage.as_mut()) {
            manifest.stages.iter().find(|it| it.id == *stage).inspect(|it| stage.clone_from(&it.name));
        }
        current.manifest = Some(manifest.clone());
    });

    let (sender, parts) = channel();
    let has_side_run = side_effects.is_some();
    let effects = match side_effects {
        Some(effects) => effects,
        None => effects::open::<D>(log, &manifest)?.into(),
    };
    let ports = Arc::new(Ports::new::<D>(effects, sessions, Arc::clone(&shared.signals), sender));
    ports.has_side_run.set(has_side_run);
    let loaded_bytes = states.iter().map(|saved| saved.bytes.len()).sum();
    *lock(&ports.clone_cost) = CloneCost::of_loaded(loaded_bytes, ports.usage());
    if config.always_clones_states {
        lock(&ports.clone_cost).forbid_replays();
    }
    ports.channels.restore(channels, D::TARGETS);
    ports.strict_from.set(manifest.strict_from);
    ports.version.set(cursor.version.into());
    ports.outputs.set(produced.count as i64);
    let (skipped, accepted_below) = (decisions.skipped_inputs(), decisions.accepted_below);
    let collector = Setup {
        gate: Arc::clone(&shared.gate),
        first: cursor.next,
        replies,
        clients,
        // Keep replies longer than the log keeps ids. After the log has recognized a retry, the calls in
        // flight may still be processed before the collector looks up the reply.
        reply_window: log.id_window() + 2 * log.ring_size() as i64,
        writer: OutputWriter::new(outputs.publisher().linger(outputs::LINGER), written, tail, produced),
        skipped: skipped.clone(),
        accepted_below,
        max_entry_bytes: log.max_event_bytes(),
        replays_from: manifest.replays_from,
        max_backlog: config.max_backlog,
    };
    let checked_from = decisions.skips.iter().map(|skip| skip.sequence + 1).fold(cursor.next, i64::max);
    let skipped_effects = decisions.skips.iter().filter(|skip| skip.kind == FailureKind::Effect);
    let skipped_effects = skipped_effects.map(|skip| skip.sequence).collect();
    let effect_origins = manifest.effects().map(|effect| origin_of(&effect.id)).collect();
    let (planned_at, skips) = (leads.then_some(end), (decisions.skips.clone(), None));
    let watch =
        Watch { planned: manifest.clone(), stored, note_version, planned_at, skips, first: cursor.next };
    let limits = Limits::new(log.max_event_bytes(), outputs.max_event_bytes());
    let has_later_input = manifest.schemas.has_later_input(&config.contract);
    let mut replayer = Replayer { baselines: Vec::new(), decisions: decisions.clone(), limits };
    if resharded.is_empty() {
        replayer.add_baseline(Baseline { next: cursor.next, hash: loaded_hash, digest: Digest::default() });
    }
    let basis = Basis { first: cursor.next, manifest, resharded, decisions, limits };
    let mut wiring = Wiring::new(Arc::clone(&ports), basis, states, config);
    wiring.collector = Some(collector);
    wiring.placement = lock(&shared.placement).clone();
    wiring.elsewhere = lock(&shared.recipe).places.elsewhere(D::STAGES, config).map_err(Failure::storage)?;
    #[cfg(all(feature = "processes", target_os = "linux"))]
    super::gather::gather(shared, &mut wiring)?;
    let launched = catch(|| (lock(&shared.recipe).launch)(&mut wiring));
    let Launched { feed, monitor, join, host, replicate } =
        launched.map_err(|panic| Failure::storage(format!("creating the stages {panic}")))??;

    let consumer = log.consumer(Start::At(cursor.next));
    let (requests, watch, stalls) = (Mutex::default(), watch.into(), vec![None; ports.effects.len()].into());
    let handle = Arc::new(RunHandle { ports, monitor, stopper: consumer.stopper(), requests, watch, stalls });
    let snapshot_hashes = Arc::default();
    let mut sequencer = Sequencer::new((cursor, continued), config.version, skipped.clone(), &handle.ports);
    sequencer.handled_below = handled_below;
    sequencer.has_later_input = has_later_input;
    let feeder = Feeder::<D> {
        shared: Arc::clone(shared),
        holds_entry: false,
        consumer,
        wait: wiring.placement.wait.unwrap_or_default(),
        replicate: Replicate::new(replicate),
        sequencer,
        handle: Arc::clone(&handle),
        snapshot_hashes: Arc::clone(&snapshot_hashes),
        accepted_below,
        checked_from,
        skipped_effects,
        effect_origins,
    };
    let writer = SnapshotWriter {
        shared: Arc::clone(shared),
        handle: Arc::clone(&handle),
        log: log.clone(),
        outputs: outputs.clone(),
        skipped,
        samples,
        store,
        outputs_hold: hold,
        replayer,
        snapshot_hashes,
    };
    let named = |job: &str| thread::Builder::new().name(format!("{}/{job}", D::NAME));
    let started = |spawned: io::Result<JoinHandle<()>>| {
        let fail = |error| handle.ports.fail(Failure::storage(format!("cannot start a thread: {error}")));
        spawned.map_err(fail).ok()
    };
    let snapshots = started(named("snapshots").spawn(move || writer.run(&parts)));
    let feeder = match (host, wiring.placement.cores.first().copied()) {
        (Some(host), _) => {
            // If that thread has ended, the ring has failed, which the supervisor notices.
            drop(host.send(Box::new(move |guests| feeder.run(feed, Some(guests)))));
            None
        }
        (None, core) => started(named("feeder").spawn(move || {
            let _pinned = core
                .map(pin)
                .transpose()
                .inspect_err(|error| feeder.handle.ports.fail(Failure::storage(error)));
            feeder.run(feed, None);
        })),
    };
    // Nobody joins this thread, because a query may never return.
    let ports = Arc::clone(&handle.ports);
    if !ports.workers.is_empty() {
        started(named("queries").spawn(move || ports.serve_queries()));
    }
    let threads = Threads { stages: join, feeder, snapshots };
    shared.update(|current| current.run = Some(Arc::clone(&handle)));
    Ok(Run::new(Arc::clone(shared), log.clone(), handle, threads, preconditions))
}
