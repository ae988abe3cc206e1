//! Queries the OS about threads: which cores they may use, where they run, and with which priority.

use std::io;

use core_affinity::CoreId;

use super::machine::Machine;
use crate::sync::process::thread;

/// The size of the OS's CPU sets. `core_affinity` panics for a higher core number.
const MAX_CORES: usize = 1024;

/// Whether the OS can pin threads. Apple's systems can't: they only accept a hint about which threads share a
/// cache.
pub(crate) const PINS: bool = cfg!(not(target_vendor = "apple"));

/// Pins the calling thread to a core. Returns false if the OS refuses.
pub(crate) fn pin(core: usize) -> bool {
    core < MAX_CORES && core_affinity::set_for_current(CoreId { id: core })
}

/// The cores that this process may use, as far as the OS reports them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Allowed {
    /// The cores that the calling thread may use.
    pub(crate) mask: Option<Vec<usize>>,
    /// The cores that the container or cgroup lets threads of this process be pinned to.
    pub(crate) reachable: Option<Vec<usize>>,
    /// The number of cores that the container's CPU quota allows, if that is less than the number of
    /// reachable cores.
    pub(crate) quota: Option<usize>,
}

impl Allowed {
    /// Queries the OS about the calling thread.
    pub(crate) fn now() -> Self {
        let (reachable, quota) = reachable();
        Self { mask: mask(), reachable, quota }
    }

    /// Returns the cores that can be assigned to threads: those in the calling thread's affinity mask, plus
    /// the isolated cores, which a default mask omits. If the mask has a single core, the calling thread is
    /// probably pinned. The mask is then ignored, and all reachable cores are usable.
    pub(crate) fn usable(&self, machine: &Machine) -> Vec<usize> {
        let reachable = |core: &usize| self.reachable.as_ref().is_none_or(|cores| cores.contains(core));
        let mask = self.mask.as_ref().filter(|mask| mask.len() > 1);
        let usable = machine.cores.iter().filter(|core| {
            reachable(&core.id) && (core.isolated || mask.is_none_or(|mask| mask.contains(&core.id)))
        });
        usable.map(|core| core.id).collect()
    }

    /// Returns the core that the calling thread is pinned to, if the process has other cores, too.
    pub(crate) fn pinned(&self) -> Option<usize> {
        match (self.mask.as_deref(), self.reachable.as_deref()) {
            (Some([core]), Some(reachable)) if reachable.len() > 1 => Some(*core),
            _ => None,
        }
    }
}

/// Returns the reachable cores, and the CPU quota if there is one. To find the cores, this starts a thread
/// that requests every core and then reads back its affinity mask. That method works for all kinds of cgroups
/// and containers.
fn reachable() -> (Option<Vec<usize>>, Option<usize>) {
    let all: Vec<_> = (0..MAX_CORES).collect();
    let ask = thread::Builder::new().name("cores".into()).spawn(move || {
        if !set_mask(&all) {
            return (None, None);
        }
        let reachable = mask();
        // `available_parallelism` returns the number of cores in the thread's mask, or the cgroup's CPU quota
        // (v1 or v2) if that is lower.
        let enough_for = thread::available_parallelism().map(usize::from).ok();
        let quota = enough_for.filter(|quota| reachable.as_ref().is_some_and(|cores| *quota < cores.len()));
        (reachable, quota)
    });
    ask.ok().and_then(|ask| ask.join().ok()).unwrap_or_default()
}

#[cfg(target_os = "linux")]
mod linux {
    use super::{MAX_CORES, io};

    fn zeroed() -> libc::cpu_set_t {
        // SAFETY: a set of cores is an array of integers, and all zeros is the empty set.
        unsafe { std::mem::zeroed() }
    }

    pub(crate) fn mask(thread: u32) -> Option<Vec<usize>> {
        let mut set = zeroed();
        // SAFETY: the size is that of the set.
        if unsafe { libc::sched_getaffinity(thread as libc::pid_t, size_of_val(&set), &raw mut set) } != 0 {
            return None;
        }
        // SAFETY: the core is below the size of the set.
        Some((0..MAX_CORES).filter(|core| unsafe { libc::CPU_ISSET(*core, &set) }).collect())
    }

    /// Restricts the calling thread to these cores. Returns false if the OS refuses.
    pub(crate) fn set_mask(cores: &[usize]) -> bool {
        let mut set = zeroed();
        for core in cores.iter().filter(|core| **core < MAX_CORES) {
            // SAFETY: the core is below the size of the set.
            unsafe { libc::CPU_SET(*core, &mut set) };
        }
        // SAFETY: the size is that of the set, and 0 means the calling thread.
        unsafe { libc::sched_setaffinity(0, size_of_val(&set), &raw const set) == 0 }
    }

    /// Returns the core that the calling thread runs on at the moment.
    pub(crate) fn current_core() -> Option<usize> {
        // SAFETY: this call only returns a number.
        usize::try_from(unsafe { libc::sched_getcpu() }).ok()
    }

    /// Gives the calling thread a real-time priority (`SCHED_FIFO`).
    pub(crate) fn make_real_time(priority: u8) -> io::Result<()> {
        schedule(libc::SCHED_FIFO, priority)
    }

    /// Returns true if the calling thread has a real-time priority.
    pub(crate) fn is_real_time() -> bool {
        // SAFETY: the call takes and returns numbers, and 0 means the calling thread. It is made directly,
        // because musl's wrapper is a stub.
        let policy = unsafe { libc::syscall(libc::SYS_sched_getscheduler, 0 as libc::c_long) };
        matches!(policy as libc::c_int & !libc::SCHED_RESET_ON_FORK, libc::SCHED_FIFO | libc::SCHED_RR)
    }

    /// Takes a real-time priority away from the calling thread.
    pub(crate) fn make_ordinary() {
        // A thread may always give up its priority. If the OS refuses all the same, the thread keeps it.
        let _ = schedule(libc::SCHED_OTHER, 0);
    }

    fn schedule(policy: libc::c_int, priority: u8) -> io::Result<()> {
        // SAFETY: the parameters are integers, for which zero is valid. Some systems have more fields than
        // the one set below.
        let mut parameters: libc::sched_param = unsafe { std::mem::zeroed() };
        parameters.sched_priority = priority.into();
        // SAFETY: the parameters live until the call returns, and the thread is the calling one.
        match unsafe { libc::pthread_setschedparam(libc::pthread_self(), policy, &raw const parameters) } {
            0 => Ok(()),
            error => Err(io::Error::from_raw_os_error(error)),
        }
    }
}

#[cfg(not(target_os = "linux"))]
mod other {
    use super::io;

    pub(crate) fn mask(_: u32) -> Option<Vec<usize>> {
        None
    }

    pub(crate) fn set_mask(_: &[usize]) -> bool {
        false
    }

    pub(crate) fn current_core() -> Option<usize> {
        None
    }

    pub(crate) fn is_real_time() -> bool {
        false
    }

    pub(crate) fn make_ordinary() {}

    pub(crate) fn make_real_time(_: u8) -> io::Result<()> {
        Err(io::Error::new(io::ErrorKind::Unsupported, "real-time priorities are supported only on Linux"))
    }
}

#[cfg(target_os = "linux")]
use linux as here;
#[cfg(not(target_os = "linux"))]
use other as here;

pub(crate) use here::{current_core, is_real_time, make_ordinary, make_real_time, set_mask};

/// Returns the cores that the calling thread may use.
pub(crate) fn mask() -> Option<Vec<usize>> {
    here::mask(0)
}

/// Returns the cores that the main thread may use. Its id is that of the process.
pub(crate) fn main_mask() -> Option<Vec<usize>> {
    here::mask(std::process::id())
}

#[cfg(test)]
mod tests {
    use super::super::Machine;
    #[cfg(target_os = "linux")]
    use super::super::cores;
    use super::super::machine::tests::core;
    use super::*;

    fn machine() -> Machine {
        Machine { cores: (0..6).map(|id| core(id, id, 0, 0, id == 5)).collect() }
    }

    #[test]
    fn usable_cores_are_those_of_the_mask_and_isolated_ones() {
        let usable = |mask: Option<&[usize]>, reachable: Option<&[usize]>| {
            let (mask, reachable) = (mask.map(<[_]>::to_vec), reachable.map(<[_]>::to_vec));
            let allowed = Allowed { mask, reachable, quota: None };
            (allowed.usable(&machine()), allowed.pinned())
        };
        assert_eq!(usable(Some(&[0, 1, 2]), Some(&[0, 1, 2, 3, 4, 5])), (vec![0, 1, 2, 5], None));
        assert_eq!(
            usable(Some(&[0, 1, 2]), Some(&[0, 1, 2, 3])),
            (vec![0, 1, 2], None),
            "5 is not reachable"
        );
        assert_eq!(usable(Some(&[3]), Some(&[0, 1, 3])), (vec![0, 1, 3], Some(3)), "a caller that is pinned");
        assert_eq!(usable(Some(&[3]), Some(&[3])), (vec![3], None), "a container of one core");
        assert_eq!(usable(None, None), (vec![0, 1, 2, 3, 4, 5], None));
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn pinned_thread_still_sees_all_cores() {
        let (all, before) = (cores(), Allowed::now());
        let core = before.reachable.as_ref().expect("Linux")[0];
        let seen = std::thread::spawn(move || (pin(core), current_core(), Allowed::now(), cores()));
        let (pinned, at, after, there) = seen.join().expect("no panic");
        assert_eq!((pinned, at, after.mask, there), (true, Some(core), Some(vec![core]), all));
        assert_eq!(after.reachable, before.reachable);
        assert_eq!(mask(), before.mask, "asking does not change the caller's mask");
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn set_mask_lets_a_thread_use_these_cores() {
        let reachable = Allowed::now().reachable.expect("Linux");
        let given = reachable.clone();
        assert_eq!(
            std::thread::spawn(move || (set_mask(&given), mask())).join().expect("no panic"),
            (true, Some(reachable))
        );
        assert!(!set_mask(&[]), "an empty set is refused");
    }

    #[test]
    fn invalid_priority_is_refused() {
        let refused = std::thread::spawn(|| make_real_time(200)).join().expect("no panic");
        assert!(refused.is_err());
    }
}
