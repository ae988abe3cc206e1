//! Disk faults: disks fill up, hang, lose writes, and are restored or cloned.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::process::Command;

use nix::sys::signal::Signal;

use crate::network::{Host, Hosts};
use crate::servers::Servers;

/// The size of a node's disk while it isn't full. Only written data uses memory.
const DISK_BYTES: u64 = 4 << 30;

/// Headroom added to a disk's used bytes before it is filled, because the node keeps writing meanwhile.
const MARGIN_BYTES: u64 = 32 << 20;

fn run(command: &mut Command) -> io::Result<String> {
    let output = command.output()?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    Err(io::Error::other(format!("{command:?}: {}", String::from_utf8_lossy(&output.stderr))))
}

/// Mounts a separate file system for a node. The mount disappears with the mount namespace of `ci/cluster`.
pub(crate) fn mount(directory: &Path) -> io::Result<()> {
    fs::create_dir_all(directory)?;
    let size = format!("size={DISK_BYTES}");
    run(Command::new("mount").args(["-t", "tmpfs", "-o", &size, "disk"]).arg(directory)).map(drop)
}

fn resize(directory: &Path, bytes: u64) -> io::Result<()> {
    let options = format!("remount,size={bytes}");
    run(Command::new("mount").args(["--options-mode=ignore", "-o", &options]).arg(directory)).map(drop)
}

fn copy(from: &Path, to: &Path) -> io::Result<()> {
    run(Command::new("cp").args(["-aT", "--sparse=always"]).arg(from).arg(to)).map(drop)
}

impl Servers {
    fn backup(&self, host: Host) -> PathBuf {
        self.data(host).with_extension("backup")
    }

    /// Takes a point-in-time copy of these hosts' disks.
    pub(crate) fn back_up(&self, hosts: Hosts) -> io::Result<()> {
        self.signal(hosts, Signal::SIGSTOP)?;
        let copied = hosts.iter().try_for_each(|host| copy(&self.data(host), &self.backup(host)));
        self.signal(hosts, Signal::SIGCONT)?;
        copied
    }

    /// Empties the disk of a stopped host.
    pub(crate) fn wipe(&self, host: Host) -> io::Result<()> {
        fs::read_dir(self.data(host))?.try_for_each(|entry| {
            let path = entry?.path();
            if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) }
        })
    }

    /// Replaces a stopped host's disk with the [backup](Self::back_up) of `source`.
    pub(crate) fn restore(&self, host: Host, source: Host) -> io::Result<()> {
        self.wipe(host)?;
        copy(&self.backup(source), &self.data(host))?;
        fs::remove_dir_all(self.backup(source))
    }

    /// Holds back every sync of a node, by tracing its process.
    pub(crate) fn hang_disk(&mut self, node: Host) -> io::Result<()> {
        let (_, process) = self.processes().find(|(host, _)| *host == node).ok_or(ErrorKind::NotFound)?;
        let mut strace = Command::new("strace");
        strace.args([
            "-qqf",
            "-o/dev/null",
            "-etrace=fsync,fdatasync",
            "-einject=fsync,fdatasync:delay_enter=600s",
        ]);
        self.tracer = Some(strace.arg(format!("-p{process}")).spawn()?.into());
        Ok(())
    }

    /// Lets the syncs continue. The kernel resumes a process whose tracer has died.
    pub(crate) fn release_disk(&mut self) {
        self.tracer = None;
    }

    pub(crate) fn fill_disk(&self, node: Host) -> io::Result<()> {
        let used = run(Command::new("df").args(["-B1", "--output=used"]).arg(self.data(node)))?;
        let used: u64 = used.lines().last().unwrap_or_default().trim().parse().map_err(io::Error::other)?;
        resize(&self.data(node), used + MARGIN_BYTES)?;
        let mut ballast = File::create(self.data(node).join("ballast"))?;
        loop {
            match ballast.write_all(&[0; 1 << 16]) {
                Err(error) if error.kind() == ErrorKind::StorageFull => return Ok(()),
                written => written?,
            }
        }
    }

    pub(crate) fn free_disk(&self, node: Host) -> io::Result<()> {
        resize(&self.data(node), DISK_BYTES)?;
        fs::remove_file(self.data(node).join("ballast"))
    }
}
