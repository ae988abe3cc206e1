//! What the servers have used of the machine, and what the machine's host has withheld.

use std::time::{Duration, Instant};

use nix::time::ClockId;
use nix::unistd::Pid;

use crate::Outcome;

/// The position of `steal` among the times in `/proc/stat`. The times after it are part of earlier ones.
const STEAL_COLUMN: usize = 7;

/// The counters at one moment.
pub(crate) struct Usage {
    pub(crate) at: Instant,
    /// The processor time of the servers, in user space and in the kernel.
    pub(crate) servers: Duration,
    stolen_ticks: u64,
    all_ticks: u64,
}

impl Usage {
    pub(crate) fn of(processes: &[u32]) -> Outcome<Self> {
        // A process's clock counts nanoseconds and includes threads that have ended. The times in
        // `/proc/PID/stat` come in steps of 10 ms.
        let time = |id: &u32| ClockId::pid_cpu_clock_id(Pid::from_raw(id.cast_signed()))?.now();
        let servers = processes.iter().map(|id| time(id).map(Duration::from)).sum::<Result<_, _>>()?;
        let at = Instant::now();
        let machine = std::fs::read_to_string("/proc/stat")?;
        let columns = machine.split_whitespace().skip(1).take(STEAL_COLUMN + 1);
        let ticks = columns.map(str::parse).collect::<Result<Vec<u64>, _>>()?;
        Ok(Self { at, servers, stolen_ticks: ticks[STEAL_COLUMN], all_ticks: ticks.iter().sum() })
    }

    /// Returns the share of the time since `earlier` in which the host didn't run this virtual machine.
    pub(crate) fn steal_percent(&self, earlier: &Self) -> f64 {
        100.0 * (self.stolen_ticks - earlier.stolen_ticks) as f64
            / (self.all_ticks - earlier.all_ticks) as f64
    }
}
