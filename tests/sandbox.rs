//! A process that enters a sandbox while its pipelines run, after which the kernel refuses `membarrier`.
//!
//! This test has a file of its own, because the sandbox applies to the whole process.
#![cfg(all(target_os = "linux", not(miri)))]

mod common;

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use common::{until, within};
use disruptor_pipeline::disruptor;
use disruptor_pipeline::wait::{Idle, Wait};

static POLLS: AtomicU64 = AtomicU64::new(0);
static HANDLED: AtomicU64 = AtomicU64::new(0);

/// `LiteBlocking` with a count of its polls.
#[derive(Clone)]
struct CountedLiteBlocking;

impl Wait for CountedLiteBlocking {
    const BLOCKS: bool = true;
    const LITE: bool = true;

    fn idle(&mut self, _: u32) -> Idle {
        POLLS.fetch_add(1, Ordering::Relaxed);
        Idle::Park(None)
    }
}

/// Makes the kernel refuse `membarrier` to every thread of this process from now on. Returns false if the OS
/// doesn't allow that.
fn refuse_membarrier() -> bool {
    let step = |code, jt, jf, k| libc::sock_filter { code, jt, jf, k };
    let load = (libc::BPF_LD | libc::BPF_W | libc::BPF_ABS) as u16;
    let equals = (libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K) as u16;
    let give = (libc::BPF_RET | libc::BPF_K) as u16;
    let mut filter = [
        step(load, 0, 0, 0), // the number of the system call
        step(equals, 0, 1, libc::SYS_membarrier as u32),
        step(give, 0, 0, libc::SECCOMP_RET_ERRNO | libc::EPERM as u32),
        step(give, 0, 0, libc::SECCOMP_RET_ALLOW),
    ];
    let program = libc::sock_fprog { len: filter.len() as u16, filter: filter.as_mut_ptr() };
    let (mode, flags) = (libc::SECCOMP_SET_MODE_FILTER, libc::SECCOMP_FILTER_FLAG_TSYNC);
    // SAFETY: the first call takes only integers. The second call reads the filter program, which outlives
    // the call.
    unsafe {
        libc::prctl(libc::PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) == 0
            && libc::syscall(libc::SYS_seccomp, mode, flags, &raw const program) == 0
    }
}

/// Calls `membarrier` with this command and returns its result.
fn membarrier(command: libc::c_int) -> libc::c_long {
    // SAFETY: the call takes three integers.
    unsafe { libc::syscall(libc::SYS_membarrier, command, 0, 0) }
}

/// Registering for `membarrier` takes milliseconds in a multi-threaded process. It must not happen when a
/// stage first parks, because the stage then holds a lock that producers need.
fn check_registration_at_start() {
    let kinds = membarrier(libc::MEMBARRIER_CMD_QUERY);
    if kinds & libc::c_long::from(libc::MEMBARRIER_CMD_PRIVATE_EXPEDITED) == 0 || kinds < 0 {
        return testkit::skip("this system has no such barrier");
    }
    assert_ne!(membarrier(libc::MEMBARRIER_CMD_PRIVATE_EXPEDITED), 0, "the process is not registered yet");
    let (begin, begins) = mpsc::channel::<()>();
    let pipeline = disruptor! {
        event: u64;
        wait: LiteBlocking;
        work(&*) { start: move |_| _ = begins.recv() } = |_| {};
        < work >
    };
    let (producer, running) = pipeline.spawn().expect("it starts");
    assert_eq!(membarrier(libc::MEMBARRIER_CMD_PRIVATE_EXPEDITED), 0, "registered at the start");
    drop((begin, producer));
    running.join().map(drop).expect("nothing fails");
}

/// Regression test: after its first wake-up, a stage never parked again, and polled forever.
#[test]
fn lite_blocking_still_parks_when_membarrier_is_refused() {
    within("sandbox", || {
        check_registration_at_start();
        let pipeline = disruptor! {
            event: u64;
            ring: 4;
            wait: CountedLiteBlocking;
            producer_wait: CountedLiteBlocking;
            work(&*) = |_| _ = HANDLED.fetch_add(1, Ordering::Relaxed);
            < work >
        };
        let (mut producer, running) = pipeline.spawn().expect("it starts");
        until("it is about to park", || POLLS.load(Ordering::Relaxed) > 0);
        thread::sleep(Duration::from_millis(50));
        if !refuse_membarrier() {
            testkit::skip("the system allows no sandbox here");
            return;
        }
        for event in 1..=10 {
            producer.publish(|_| ()).expect("nothing fails");
            until("it is woken", || HANDLED.load(Ordering::Relaxed) == event);
        }
        POLLS.store(0, Ordering::Relaxed);
        thread::sleep(Duration::from_millis(500));
        let looks = POLLS.load(Ordering::Relaxed);
        // The stage polls about once a millisecond. A stage that never parks polls hundreds of times as
        // often.
        assert!((1..2_000).contains(&looks), "{looks} looks in half a second");
        (0..100).for_each(|_| _ = producer.publish(|_| ()).expect("nothing fails"));
        drop(producer);
        running.join().expect("nothing fails");
        assert_eq!(HANDLED.load(Ordering::Relaxed), 110);
    });
}
