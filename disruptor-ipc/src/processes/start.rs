//! Creates, resumes and joins rings.

use std::sync::Arc;
use std::thread;
use std::time::Instant;

use disruptor_runtime::__private::{StageSet, Topology, Wait};
use disruptor_runtime::processes::{News, PlaceError, Placed, Publication, Segment as _, Wanted};
use disruptor_runtime::{Pipeline, Running, StateSnapshot};

use super::{MemoryOf, WithPollers};
use crate::claims::Claims;
use crate::declaration::declaration;
use crate::error::{Error, Status};
use crate::event::Shareable;
use crate::front::{Kind, Parts, SeatState};
use crate::options::{OnDeath, Options};
use crate::ring::Ring;
use crate::segment::{HANDOVER_TIMEOUT, POLL_INTERVAL, PRODUCER, Segment};
use crate::{point, watch};

type Created<S, I, E, P, W, const N: usize, const COUNT: usize> =
    Result<WithPollers<Pipeline<S, I, E, P, W, N, COUNT>>, Error>;

pub(super) fn create<S, I, E, P, W, const N: usize, const COUNT: usize>(
    pipeline: Pipeline<S, I, E, P, W, N, COUNT>,
    options: &Options,
    with_pollers: bool,
) -> Created<S, I, E, P, W, N, COUNT>
where
    S: StageSet<MemoryOf<E, P, N, COUNT>, W> + 'static,
    I: FnMut() -> E,
    E: Shareable,
    P: Publication + 'static,
    W: Wait,
{
    let (topology, layout) = (pipeline.topology(), Pipeline::<S, I, E, P, W, N, COUNT>::LAYOUT);
    check_names(topology, options)?;
    check_skipped(topology, options)?;
    let text = declaration::<E>(topology, &layout);
    let found = Segment::open_to_use(options, Kind::Ring)?.map(Ring::of).transpose()?;
    let resumable = found.as_ref().filter(|_| !options.replace);
    let goes_on = resumable.map_or(Ok(false), |ring| resumes::<P>(ring, &text, options))?;
    let (segment, old) = match found {
        Some(ring) if goes_on => (ring.into_segment(), None),
        old => {
            let parts = Parts { kind: Kind::Ring, text: &text, seats: COUNT + 1, slots: N, layout };
            let segment = Segment::create(options, &parts)?;
            declare_deaths(&segment, topology, options);
            segment.take(PRODUCER)?;
            (segment, old.map(Ring::into_segment))
        }
    };
    let segment = Arc::new(segment);
    let wanted = Wanted { stages: options.stages.clone(), pollers: with_pollers, producer: true };
    let placed = place(pipeline, &segment, wanted, options)?;
    let begin = watch::start(&segment, placed.member(), Claims::of::<P>())?;
    if segment.is_new {
        segment.link(old.as_ref())?;
    }
    let elsewhere = placed.elsewhere();
    segment.keep_seats();
    // SAFETY: this process holds the seats of the producer and of these stages.
    match unsafe { placed.create() } {
        Ok(started) => {
            // The watch thread is waiting for this message, so the send can't fail.
            let _ = begin.send(elsewhere);
            Ok(started)
        }
        Err(error) => {
            if segment.is_new {
                segment.unlink();
            }
            Err(refused(&segment, error))
        }
    }
}

/// Returns the error for a pipeline that can't run in a ring.
fn refused(segment: &Segment, error: PlaceError) -> Error {
    match error {
        PlaceError::Segment(source) => segment.refused("map it", source),
        PlaceError::Spawn(error) => error.into(),
    }
}

pub(super) fn attach<S, I, E, P, W, const N: usize, const COUNT: usize>(
    pipeline: Pipeline<S, I, E, P, W, N, COUNT>,
    options: &Options,
    with_pollers: bool,
) -> Result<(Running<S::Handlers>, S::Pollers), Error>
where
    S: StageSet<MemoryOf<E, P, N, COUNT>, W> + 'static,
    I: FnMut() -> E,
    E: Shareable,
    P: Publication + 'static,
    W: Wait,
{
    let (topology, layout) = (pipeline.topology(), Pipeline::<S, I, E, P, W, N, COUNT>::LAYOUT);
    check_names(topology, options)?;
    let ring = find(options)?;
    ring.segment().compare(&declaration::<E>(topology, &layout))?;
    let segment = Arc::new(ring.into_segment());
    let wanted = Wanted { stages: options.stages.clone(), pollers: with_pollers, producer: false };
    let placed = place(pipeline, &segment, wanted, options)?;
    if !segment.has_name() {
        // The ring was removed before this process took its seats.
        return Err(Error::Ended { ring: options.name.clone() });
    }
    let begin = watch::start(&segment, placed.member(), Claims::of::<P>())?;
    let elsewhere = placed.elsewhere();
    segment.keep_seats();
    // SAFETY: this process holds the seats of these stages.
    let started = unsafe { placed.attach() }?;
    // The watch thread is waiting for this message, so the send can't fail.
    let _ = begin.send(elsewhere);
    Ok(started)
}

/// Opens a ring whose stream hasn't ended. Waits up to the configured timeout for such a ring.
fn find(options: &Options) -> Result<Ring, Error> {
    let begun = Instant::now();
    loop {
        let found = match Segment::open_to_use(options, Kind::Ring) {
            // Another process is about to replace it.
            Err(Error::Ended { .. }) if options.wait.is_some() => None,
            found => found?,
        };
        let ring = found.map(Ring::of).transpose()?;
        ring.iter().for_each(wait_for_declared_end);
        let has_ended = ring.as_ref().is_some_and(|ring| ring.has_ended() || ring.is_left());
        match ring {
            Some(ring) if !has_ended => return Ok(ring),
            _ if options.wait.is_some_and(|limit| begun.elapsed() < limit) => thread::sleep(POLL_INTERVAL),
            Some(_) => return Err(Error::Ended { ring: options.name.clone() }),
            None => return Err(Error::NoRing { ring: options.name.clone() }),
        }
    }
}

/// If a process has died whose policy is `OnDeath::End`, waits until the surviving processes have noticed.
/// Otherwise a quick restart could take over the seat first, and the pipeline wouldn't end.
fn wait_for_declared_end(ring: &Ring) {
    let (segment, begun) = (ring.segment(), Instant::now());
    let is_pending = |seat: usize| {
        segment.owner(seat).status == Status::Dead
            && segment.on_death(seat) == OnDeath::End
            && match seat.checked_sub(1) {
                Some(word) => !ring.position(word).1,
                None => ring.snapshot().state == StateSnapshot::Running,
            }
    };
    while (0..segment.front.seats().len()).any(is_pending)
        && has_running_process(ring)
        && begun.elapsed() < HANDOVER_TIMEOUT
    {
        segment.front.header().news.raise();
        thread::sleep(POLL_INTERVAL);
    }
}

/// True if another process owns a part of the ring and isn't stopped.
fn has_running_process(ring: &Ring) -> bool {
    ring.others().any(|owner| owner.status == Status::Alive)
}

/// Checks whether this process can resume a ring that other processes have abandoned. If so, takes the
/// producer's seat and returns true. Returns false if the ring may be replaced.
fn resumes<P: Publication>(ring: &Ring, text: &str, options: &Options) -> Result<bool, Error> {
    let segment = ring.segment();
    wait_for_declared_end(ring);
    // Don't resume a ring that has ended, or that all processes have left. Taking its producer's seat would
    // make it look alive, and another process might attach to it.
    if ring.has_ended() || ring.is_left() {
        return Ok(false);
    }
    segment.take(PRODUCER)?;
    if !segment.has_name() {
        // The ring was removed before this process took the seat.
        return Ok(false);
    }
    let differs = segment.compare(text).err();
    let is_open = ring.snapshot().state == StateSnapshot::Running;
    if is_open && differs.is_none() && !options.discard {
        return Ok(true);
    }
    if let Some(claims) = Claims::of::<P>().filter(|_| !is_open && differs.is_none()) {
        // End the open claims first, because they would otherwise count as unhandled events.
        // SAFETY: the ring was created with the same declaration, and this process has the producer's seat.
        unsafe { claims.end(segment)? };
        // The producers may have died before they notified the other processes.
        segment.tell(News::Closing);
    }
    let begun = Instant::now();
    let unhandled = loop {
        // Check for running processes before counting the unhandled events. If none is running, the count
        // can't change afterwards.
        let runs = has_running_process(ring);
        let unhandled = ring.unhandled();
        if ring.has_ended()
            || ring.is_left()
            || segment.is_alone() && (options.discard || unhandled.is_none())
        {
            return Ok(false);
        }
        // Fail at once if waiting can't help. Otherwise wait a little: the running stages are about to
        // finish, or a tool such as `disruptor ring` may have the ring open for a moment.
        let stays = !options.discard && (unhandled.is_some() && !runs || differs.is_some());
        if stays || begun.elapsed() > HANDOVER_TIMEOUT {
            break unhandled;
        }
        thread::sleep(POLL_INTERVAL);
    };
    let living = ring.owners().into_iter().skip(1).find(|owner| owner.status.is_alive());
    Err(match (differs, living, unhandled) {
        (Some(differs), ..) => differs,
        (None, Some(owner), _) => Error::Owned { ring: options.name.clone(), owner },
        (None, None, Some((stage, events))) => {
            Error::Unfinished { ring: options.name.clone(), stage, events }
        }
        (None, None, None) => Error::Ended { ring: options.name.clone() },
    })
}

/// Maps the ring into the pipeline, and takes the seats of the stages that this process runs.
fn place<S, I, E, P, W, const N: usize, const COUNT: usize>(
    pipeline: Pipeline<S, I, E, P, W, N, COUNT>,
    segment: &Arc<Segment>,
    wanted: Wanted,
    options: &Options,
) -> Result<Placed<S, I, E, P, W, N, COUNT>, Error>
where
    S: StageSet<MemoryOf<E, P, N, COUNT>, W> + 'static,
    I: FnMut() -> E,
    E: Shareable,
    P: Publication + 'static,
    W: Wait,
{
    let (topology, has_producer, ring) = (pipeline.topology(), wanted.producer, || segment.name.clone());
    // Pollers take their seats in `place`.
    let were_taken: [bool; COUNT] =
        std::array::from_fn(|word| segment.seat(word + 1).state() != SeatState::Absent);
    // SAFETY: the ring was created with the same declaration and the same event layout, and the events are
    // `Shareable`.
    let placed = unsafe { pipeline.place(Arc::clone(segment) as _, wanted) };
    let mut placed = placed.map_err(|error| refused(segment, error))?;
    if segment.is_new {
        placed.note_roles();
    } else if let Some((there, here)) = placed.difference() {
        // Only the wait strategies or thread settings differ, which doesn't affect the stored events. Accept
        // the new settings if this process is the producer and no other process uses the ring.
        if !(has_producer && segment.is_alone()) {
            return Err(Error::Differs { ring: ring(), there, here });
        }
        placed.note_roles();
        segment.join()?;
    }
    // Pollers have taken their seats already.
    if let Some(word) = placed.polled().iter().find(|word| !segment.has(*word + 1)) {
        return Err(Error::Owned { ring: ring(), owner: segment.owner(word + 1) });
    }
    let check_state = |placed: &Placed<S, I, E, P, W, N, COUNT>, word: usize, was_taken: bool| {
        // A journal's handlers keep their state in its files.
        let has_state =
            placed.holder(word).is_some_and(|handler| !handler.starts_with("disruptor_journal::"));
        if was_taken && has_state && segment.on_death(word + 1) == OnDeath::Hold && !options.resumes {
            let stage = topology.stages[topology.stage_of(word)].name.to_owned();
            return Err(Error::StateLost { ring: ring(), stage });
        }
        Ok(())
    };
    placed.polled().iter().try_for_each(|word| check_state(&placed, *word, were_taken[*word]))?;
    for word in placed.words() {
        let seat = word + 1;
        let was_taken = segment.seat(seat).state() != SeatState::Absent;
        segment.take(seat)?;
        check_state(&placed, word, was_taken)?;
        let stage = &topology.stages[topology.stage_of(word)];
        for field in stage.access.iter().filter_map(|access| access.strip_prefix("&mut ")) {
            let field = Some(field.trim_start_matches("r#")).filter(|field| !matches!(*field, "*" | "[*]"));
            if !was_taken || E::takes_any_bits(field) {
                continue;
            }
            if stage.workers > 1 {
                let (ring, stage) = (ring(), stage.name.to_owned());
                return Err(Error::HalfWritten { ring, stage, field: field.unwrap_or("event").to_owned() });
            }
            // SAFETY: this process has the stage's seat, and only the stage writes these fields. The fresh
            // event is a valid value.
            unsafe { placed.repair(word, &mut |event, fresh| E::repair(event, field, fresh)) };
        }
    }
    point("seats.taken");
    Ok(placed)
}

/// Checks the names of stages in the options.
fn check_names(topology: &Topology, options: &Options) -> Result<(), Error> {
    let known: Vec<_> = topology.stages.iter().map(|stage| stage.name.to_owned()).collect();
    let given = options.stages.iter().flatten().chain(options.on_death.iter().map(|(stage, _)| stage));
    match given.into_iter().find(|stage| !known.contains(stage)) {
        Some(stage) => Err(Error::NoStage { stage: stage.clone(), known }),
        None => Ok(()),
    }
}

/// Rejects skipping a stage that writes to events. Other stages would see its half-written data, and stale
/// values from earlier laps of the ring.
fn check_skipped(topology: &Topology, options: &Options) -> Result<(), Error> {
    for stage in topology.stages.iter().filter(|stage| options.on_death_of(stage.name) == OnDeath::Skip) {
        if let Some(access) = stage.access.iter().find(|access| access.starts_with("&mut ")) {
            return Err(Error::SkipsWriter { stage: stage.name.to_owned(), access: (*access).to_owned() });
        }
    }
    Ok(())
}

/// Records the `OnDeath` policy of the producer and of each stage.
fn declare_deaths(segment: &Segment, topology: &Topology, options: &Options) {
    use std::sync::atomic::Ordering::Relaxed;
    // Relaxed: no other process can open the ring yet, because its file has no name.
    segment.seat(PRODUCER).on_death.store(options.on_producer_death as u32, Relaxed);
    for word in 0..topology.threads() {
        let name = topology.stages[topology.stage_of(word)].name;
        segment.seat(word + 1).on_death.store(options.on_death_of(name) as u32, Relaxed);
    }
}
