//! Starts a run: loads a snapshot, creates the stages, and starts the threads.

use std::sync::mpsc::channel;
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use disruptor_engine::{HOLD_PREFIX, Start};

use super::feeder::Feeder;
use super::live::{Preconditions, Run};
use super::snapshots::SnapshotWriter;
use super::{checks, effects};
use crate::collector::Setup;
use crate::decisions::Decisions;
use crate::declaration::{Declaration, StageKind};
use crate::failure::{Failure, FailureKind};
use crate::outputs::{self, ENVELOPE_BYTES, OutputWriter, Produced, Written};
use crate::ports::Ports;
use crate::replies::Replies;
use crate::sequencer::{Cursor, Sequencer, check_version};
use crate::shared::{RunHandle, Shared, Streams};
use crate::snapshot::{Snapshot, Store};
use crate::status::SnapshotStatus;
use crate::sync::{catch, lock, time};
use crate::wiring::{Launched, Wiring};

pub(super) fn start<D: Declaration>(
    shared: &Arc<Shared<D>>,
    streams: &Streams,
    decisions: Decisions,
) -> Result<Run<D>, Failure> {
    let (Streams { log, outputs }, config) = (streams, &shared.config);
    if let Some(Err(reason)) = shared.signals.with_isolation(|it| it.begin_recovery()) {
        return Err(Failure::new(FailureKind::Crash, reason));
    }
    let store = Store::open(log)?;
    let first_output = outputs.first_sequence().map_err(outputs::unavailable)?;
    let hold =
        outputs.position(&format!("{HOLD_PREFIX}service"), first_output).map_err(outputs::unavailable)?;
    let (written, mut problem) = (Written::find(outputs)?, None);
    let mut has_newer_snapshot = config.ignores_snapshots;
    let loaded = store.load(written, config.ignores_snapshots, (&mut problem, &mut has_newer_snapshot))?;
    let snapshot = loaded.as_ref().map(|(Snapshot { cursor, .. }, bytes)| SnapshotStatus {
        next: cursor.next,
        time: time(cursor.time),
        bytes: *bytes,
        pause: Duration::ZERO,
    });
    let (cursor, produced, replies, states) = match loaded {
        Some((it, _)) => (it.cursor, it.produced, it.replies, Some(it.states)),
        None => (Cursor::START, Produced::NONE, Replies::default(), None),
    };
    check_version(cursor.version, config.version)?;
    checks::states_are_declared::<D>(states.as_deref().unwrap_or_default(), config)?;
    let is_unstarted = |name: &&String| {
        D::STAGES.iter().any(|info| info.name == *name && info.kind == StageKind::State)
            && !decisions.new_stages.contains_key(*name)
            && !states.iter().flatten().any(|saved| saved.stage == **name)
    };
    let preconditions = Preconditions {
        // The last output normally shows how far the log was handled. Read the snapshots for this purpose
        // only if recovery has skipped a newer snapshot.
        handled_below: match written {
            _ if has_newer_snapshot => checks::handled_below(log, written)?,
            Written::UpTo(sequence, _) => sequence + 1,
            Written::Count(_) => 0,
        },
        unstarted: config.new_stages.iter().filter(is_unstarted).cloned().collect(),
    };
    let tail = outputs::read_tail(outputs, cursor.next.max(decisions.accepted_below))?;
    shared.gate.set_processed(cursor.next);
    shared.update(|current| {
        let status = &mut current.status;
        (status.recovery_from, status.recovery_to) = (cursor.next, log.committed().max(cursor.next));
        (status.snapshot, status.snapshot_problem) = (snapshot, problem);
        status.skips.clone_from(&decisions.skips);
    });

    let (sender, parts) = channel();
    let ports =
        Arc::new(Ports::new(D::STAGES, effects::open::<D>(log)?, Arc::clone(&shared.signals), sender));
    ports.version.set(cursor.version.into());
    ports.outputs.set(produced.count as i64);
    let (skipped, accepted_below) = (decisions.skipped_inputs(), decisions.accepted_below);
    let collector = Setup {
        gate: Arc::clone(&shared.gate),
        first: cursor.next,
        replies,
        // Keep replies longer than the log keeps ids. After the log has recognized a retry, the calls in
        // flight may still be processed before the collector looks up the reply.
        reply_window: log.id_window() + 2 * log.ring_size() as i64,
        writer: OutputWriter::new(outputs.publisher(), written, tail, produced),
        skipped: skipped.clone(),
        accepted_below,
        max_entry_bytes: log.max_event_bytes(),
    };
    let max_output_bytes = outputs.max_event_bytes().saturating_sub(ENVELOPE_BYTES);
    let mut wiring =
        Wiring::new(Arc::clone(&ports), cursor.next, states, config, decisions, max_output_bytes);
    wiring.collector = Some(collector);
    wiring.elsewhere = lock(&shared.recipe).places.elsewhere(D::STAGES, config).map_err(Failure::storage)?;
    #[cfg(all(feature = "processes", target_os = "linux"))]
    super::gather::gather(shared, &mut wiring)?;
    let launched = catch(|| (lock(&shared.recipe).launch)(&mut wiring));
    let Launched { feed, monitor, join } =
        launched.map_err(|panic| Failure::storage(format!("creating the stages {panic}")))??;

    let consumer = log.consumer(Start::At(cursor.next));
    let handle =
        Arc::new(RunHandle { ports, monitor, stopper: consumer.stopper(), requests: Mutex::default() });
    let snapshot_hashes = Arc::default();
    let feeder = Feeder::<D> {
        log: log.clone(),
        consumer,
        sequencer: Sequencer::new(cursor, config.version, skipped, shared.signals.guard("")),
        handle: Arc::clone(&handle),
        snapshot_hashes: Arc::clone(&snapshot_hashes),
        accepted_below,
    };
    let writer = SnapshotWriter {
        shared: Arc::clone(shared),
        ports: Arc::clone(&handle.ports),
        store,
        outputs_hold: hold,
        snapshot_hashes,
    };
    let named = |job: &str| thread::Builder::new().name(format!("{}/{job}", D::NAME));
    let spawned = [
        named("feeder").spawn(move || feeder.run(feed)),
        named("snapshots").spawn(move || writer.run(&parts)),
    ];
    let mut threads = Vec::new();
    for thread in spawned {
        match thread {
            Ok(thread) => threads.push(thread),
            Err(error) => handle.ports.fail(Failure::storage(format!("cannot start a thread: {error}"))),
        }
    }
    shared.update(|current| current.run = Some(Arc::clone(&handle)));
    Ok(Run::new(Arc::clone(shared), log.clone(), handle, threads, join, preconditions))
}
