//! Divides the cores between a pipeline and its replicas, as separate machines would.

use std::{fs, io};

use nix::sched::{CpuSet, sched_getaffinity, sched_setaffinity};
use nix::unistd::Pid;

use crate::network::Host;
use crate::servers::Servers;

/// The two halves of the cores that this program may use.
pub(crate) struct Cores {
    pipeline: CpuSet,
    copies: CpuSet,
}

impl Cores {
    pub(crate) fn new() -> io::Result<Self> {
        let own = sched_getaffinity(Pid::this())?;
        let all: Vec<_> = (0..CpuSet::count()).filter(|core| own.is_set(*core) == Ok(true)).collect();
        if all.len() < 2 {
            return Err(io::Error::other("there is one core, which can't be divided: leave out --apart"));
        }
        let mut cores = Self { pipeline: CpuSet::new(), copies: CpuSet::new() };
        let (first, second) = all.split_at(all.len() / 2);
        first.iter().try_for_each(|core| cores.pipeline.set(*core))?;
        second.iter().try_for_each(|core| cores.copies.set(*core))?;
        Ok(cores)
    }

    /// Assigns half of the cores to the calling thread and the leader. The leader's replication threads and
    /// all other servers get the other half. Threads that start later inherit their parent's affinity.
    pub(crate) fn divide(&self, servers: &Servers, leader: Host) -> io::Result<()> {
        for (host, process) in servers.processes() {
            for thread in fs::read_dir(format!("/proc/{process}/task"))? {
                let thread = thread?;
                // A thread may end meanwhile.
                let Ok(name) = fs::read_to_string(thread.path().join("comm")) else { continue };
                let copies =
                    host != leader || ["raft", "replicate", "cluster"].iter().any(|it| name.starts_with(it));
                let id = thread.file_name().to_string_lossy().parse().map_err(io::Error::other)?;
                match sched_setaffinity(Pid::from_raw(id), if copies { &self.copies } else { &self.pipeline })
                {
                    Ok(()) | Err(nix::Error::ESRCH) => {}
                    Err(error) => return Err(error.into()),
                }
            }
        }
        Ok(sched_setaffinity(Pid::from_raw(0), &self.pipeline)?)
    }
}
