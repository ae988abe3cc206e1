//! The thread that keeps this process in sync with the other processes. It applies their notifications about
//! the pipeline, and detects when a process dies.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak, mpsc};
use std::thread;
use std::time::Duration;

use disruptor_runtime::__private::background;
use disruptor_runtime::Failure;
use disruptor_runtime::processes::{Member, Present};

use crate::claims::Claims;
use crate::error::Error;
use crate::front::{CLOSING, Front, SeatState};
use crate::options::OnDeath;
use crate::segment::{PRODUCER, Segment};
use crate::{Died, point};

/// How often this process checks whether the other processes are alive. Notifications don't wait for this
/// interval, because they wake the thread immediately.
pub(crate) const LIVENESS_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// The maximum sleep of a thread that skips events on behalf of a dead process.
const MAX_SKIP_SLEEP: Duration = Duration::from_millis(1);

/// Starts the thread. The thread first waits to receive the progress words of the stages that run in other
/// processes, and exits if they are never sent. `claims` must belong to the member's pipeline.
pub(crate) fn start(
    segment: &Arc<Segment>,
    member: Member,
    claims: Option<Claims>,
) -> Result<mpsc::SyncSender<Vec<usize>>, Error> {
    let (begin, begins) = mpsc::sync_channel::<Vec<usize>>(1);
    let (front, weak) = (Arc::clone(&segment.front), Arc::downgrade(segment));
    let watch = move || {
        if let Ok(elsewhere) = begins.recv() {
            Watch { member, segment: weak, front, elsewhere, state: 0, failed: false, claims }.run();
        }
    };
    let started =
        background::spawn(thread::Builder::new().name(format!("{}/processes", segment.name)), watch);
    started.map_err(|source| segment.refused("start a thread", source))?;
    Ok(begin)
}

struct Watch {
    member: Member,
    segment: Weak<Segment>,
    front: Arc<Front>,
    /// The progress words of stages in other processes that haven't ended.
    elsewhere: Vec<usize>,
    /// The state of the ring, as last seen by this process.
    state: u32,
    failed: bool,
    /// Ends the claims of dead producers. `None` once no stage can be waiting for such a claim.
    claims: Option<Claims>,
}

impl Watch {
    fn run(mut self) {
        loop {
            let news = &self.front.header().news;
            let seen = news.count();
            // Hold strong references only while working, not while sleeping. Otherwise this thread would keep
            // the process attached to the ring.
            let (Some(present), Some(segment)) = (self.member.present(), self.segment.upgrade()) else {
                return;
            };
            self.hear(&present);
            self.look_for_deaths(&present, &segment);
            self.end_claims(&present, &segment);
            if self.needs_a_process(&present, &segment) {
                segment.report_removal();
            }
            let words = self.front.seats().len() - 1;
            // Exit only once `elsewhere` is empty too. A stage may have ended since `hear` last checked, and
            // the next call of `hear` must still wake the threads that are joining the pipeline.
            if self.elsewhere.is_empty() && (0..words).all(|word| present.stage(word).1) {
                segment.unlink();
                return;
            }
            drop((present, segment));
            self.front.header().news.sleep(seen, Some(LIVENESS_CHECK_INTERVAL));
        }
    }

    /// Applies the notifications of other processes.
    fn hear(&mut self, present: &Present) {
        self.failed = self.failed || present.fail();
        // Acquire: pairs with `Segment::tell`.
        let state = self.front.header().state.load(Ordering::Acquire);
        if state > std::mem::replace(&mut self.state, state) {
            if state == CLOSING { present.close() } else { present.halt() }
        }
        self.elsewhere.retain(|word| {
            let (_, ended) = present.stage(*word);
            if ended {
                present.stage_has_ended(*word);
            }
            !ended
        });
        present.wake_tasks();
    }

    fn look_for_deaths(&self, present: &Present, segment: &Arc<Segment>) {
        for seat in 0..self.front.seats().len() {
            // The process that was cleaning up after a death may itself have died halfway through.
            let is_pending = segment.seat(seat).state() == SeatState::Dead
                && match seat.checked_sub(1) {
                    Some(word) => !present.stage(word).1 && segment.on_death(seat) != OnDeath::Hold,
                    None => !self.failed && segment.on_death(seat) == OnDeath::End,
                };
            // Only the process that acquires the seat handles the death.
            if (is_pending || segment.is_dead(seat))
                && segment.try_take(seat, SeatState::Dead).unwrap_or(false)
            {
                self.bury(seat, present, segment);
            }
        }
    }

    /// True if the pipeline can finish only after another process attaches.
    fn needs_a_process(&self, present: &Present, segment: &Segment) -> bool {
        (0..self.front.seats().len()).any(|seat| {
            let is_needed = seat.checked_sub(1).map_or(self.state == 0, |word| !present.stage(word).1);
            is_needed
                && !self.failed
                && !matches!(segment.seat(seat).state(), SeatState::Taken | SeatState::Skipped)
        })
    }

    /// Once the stream has ended, lets the stages skip the slots that dead producers had claimed.
    fn end_claims(&mut self, present: &Present, segment: &Segment) {
        let Some(claims) = self.claims.filter(|_| self.state != 0 && !segment.has(PRODUCER)) else { return };
        // SAFETY: the pipeline runs in this ring, and no process holds the producer's seat during the call.
        if let Some(Ok(())) = segment.while_free(PRODUCER, || unsafe { claims.end(segment) }) {
            self.claims = None;
        }
        // Wake the stages even if the producer's seat was taken. The process that took the seat may have
        // ended the claims in its call to `create`.
        present.wake_all();
    }

    /// Applies the declared policy for the death of the seat's previous owner. This process now holds the
    /// seat.
    fn bury(&self, seat: usize, present: &Present, segment: &Arc<Segment>) {
        point("death.noticed");
        // The dead process may have updated a progress word and died before waking the threads that wait for
        // it.
        present.wake_all();
        let word = seat.checked_sub(1);
        let on_death = segment.on_death(seat);
        let has_ended = word.is_some_and(|word| present.stage(word).1);
        if has_ended || on_death == OnDeath::Hold {
            return segment.give_back(seat, SeatState::Dead);
        }
        // Relaxed: a process that wants the seat keeps repeating its request.
        match word {
            Some(word) if on_death == OnDeath::Skip => {
                segment.seat(seat).wanted.store(0, Ordering::Relaxed);
                segment.occupy(seat);
                segment.seat(seat).set(SeatState::Skipped);
                point("stage.skipped");
                let (member, weak) = (self.member.clone(), Arc::downgrade(segment));
                let name = format!("{}/skip {}", segment.name, segment.label(word));
                let thread = thread::Builder::new().name(name);
                if background::spawn(thread, move || skip(&member, &weak, word)).is_err() {
                    // The thread couldn't be started. Release the seat, so that another process can skip the
                    // events instead.
                    segment.give_back(seat, SeatState::Skipped);
                }
            }
            Some(word) => {
                segment.fail_by_death(seat, present.stage(word).0);
                present.end_dead_stage(word);
                segment.give_back(seat, SeatState::Dead);
            }
            None => {
                if on_death == OnDeath::End {
                    segment.fail_by_death(seat, present.published());
                }
                segment.give_back(seat, SeatState::Dead);
            }
        }
    }
}

/// Skips events on behalf of a stage whose process has died, until another process wants to run the stage.
fn skip(member: &Member, segment: &Weak<Segment>, word: usize) {
    let mut pause = Duration::ZERO;
    while let (Some(present), Some(segment)) = (member.present(), segment.upgrade()) {
        let seat = segment.seat(word + 1);
        if present.stage(word).1 {
            return segment.give_back(word + 1, SeatState::Dead);
        }
        if seat.wanted.load(Ordering::Relaxed) != 0 {
            // Hand the seat over to the restarted stage. If that process has died in the meantime, a watch
            // thread takes the seat again and resumes skipping.
            return segment.give_back(word + 1, SeatState::Skipped);
        }
        if present.skip(word) {
            pause = Duration::ZERO;
            continue;
        }
        drop((present, segment));
        pause = (pause * 2).clamp(Duration::from_micros(10), MAX_SKIP_SLEEP);
        thread::sleep(pause);
    }
}

impl Died {
    /// If a process death caused this failure, returns that death.
    #[must_use]
    pub fn of(failure: &Failure) -> Option<Self> {
        match failure.cause() {
            disruptor_runtime::Cause::Error(error) => error.downcast_ref().copied(),
            disruptor_runtime::Cause::Panic(_) => None,
        }
    }
}
