//! Moves one traced thread from system call to system call, and accesses its registers and memory.

use std::ffi::OsStr;
use std::io::{self, IoSlice, IoSliceMut};
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use std::rc::Rc;
use std::time::Duration;

use nix::errno::Errno;
use nix::libc::{self, user_regs_struct};
use nix::sys::ptrace;
use nix::sys::signal::Signal;
use nix::sys::uio::{RemoteIoVec, process_vm_readv, process_vm_writev};
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::Pid;

use super::calls::{self, Answer};
use super::clock::{Clock, vdso_patches};
use super::host::Host;
use super::process::{Exit, Process};
use super::tasks::{advance_to, now, sleep, until, up_to, yield_now};
use super::{trace, watchdog};

const CALL_TIME: Duration = Duration::from_micros(1);

/// A thread that only reads the clock and yields is spinning. Its calls take ever longer, up to this time.
const MAX_SPIN_TIME: Duration = Duration::from_micros(500);

/// Another thread gets a turn at one call in so many.
const CALLS_PER_TURN: u32 = 6;
const CALLS_PER_STALL: u32 = 1_000;
const MAX_STALL_TIME: Duration = Duration::from_millis(30);

/// How often the pause after a stop by the watchdog doubles.
const MAX_SPIN_DOUBLINGS: u32 = 12;

const PAGE_BYTES: u64 = 4_096;
const SYSCALL_BYTES: u64 = 2;

pub(super) struct Thread {
    pub(super) id: Pid,
    pub(super) process: Rc<Process>,
    /// The registers at the start of the current call.
    registers: Option<user_regs_struct>,
    /// The number of calls in a row that have only read the clock or yielded.
    spins: u32,
    pub(super) processor_time: Duration,
}

enum Stop {
    AtCall,
    /// The thread has made this child with `vfork`, and would wait for it in the kernel.
    Lending(Rc<Process>),
    /// The watchdog has stopped it.
    Spinning,
    ThreadEnded,
    ProcessEnded(Exit),
}

impl Thread {
    pub(super) fn new(id: Pid, process: &Rc<Process>) -> Self {
        Self { id, process: Rc::clone(process), registers: None, spins: 0, processor_time: Duration::ZERO }
    }

    pub(super) fn host(&self) -> &'static Host {
        self.process.host
    }

    /// Prepares a program that is stopped before its first instruction.
    pub(super) fn prepare_program(&mut self) -> io::Result<()> {
        let vector = std::fs::read(format!("/proc/{}/auxv", self.id))?;
        for entry in vector.as_chunks().0.chunks(2) {
            let address = u64::from_ne_bytes(entry[1]);
            match u64::from_ne_bytes(entry[0]) {
                libc::AT_RANDOM => self.write(address, &fastrand::u128(..).to_ne_bytes())?,
                libc::AT_SYSINFO_EHDR => {
                    for patch in vdso_patches() {
                        let target = (address + patch.offset) as ptrace::AddressType;
                        ptrace::write(self.id, target, i64::from_ne_bytes(patch.code))?;
                    }
                }
                _ => {}
            }
        }
        // The kernel maps 128 KiB below a new stack, and no program needs half of them before its first call.
        let path = ptrace::getregs(self.id)?.rsp - 16 * PAGE_BYTES;
        self.write(path, self.host().machines.clock.path().as_bytes())?;
        let fd = self.insert_call(libc::SYS_open, [path, libc::O_RDWR as u64, 0, 0, 0, 0])?;
        self.insert_call(libc::SYS_mmap, Clock::mapping(fd))?;
        self.insert_call(libc::SYS_close, [fd, 0, 0, 0, 0, 0])?;
        Ok(())
    }

    /// Makes a call in place of the thread's next one, which it then makes again.
    fn insert_call(&mut self, call: i64, arguments: [u64; 6]) -> io::Result<u64> {
        assert!(matches!(self.resume(), Stop::AtCall), "the program ends before its first system call");
        let mut again = self.registers();
        let result = self.perform_instead(call, arguments)?;
        again.rip -= SYSCALL_BYTES;
        again.rax = again.orig_rax;
        ptrace::setregs(self.id, again)?;
        Ok(result.cast_unsigned())
    }

    pub(super) async fn run(mut self) {
        loop {
            until(|| !self.process.is_paused()).await;
            match self.resume() {
                Stop::AtCall => {}
                Stop::Lending(child) => {
                    until(|| child.has_executed.get() || child.exit().is_some()).await;
                    continue;
                }
                Stop::Spinning => {
                    // Each stop costs seconds of real time, and the loop may have no end.
                    self.process.spins.update(|spins| (spins + 1).min(MAX_SPIN_DOUBLINGS));
                    sleep(MAX_STALL_TIME * (1 << self.process.spins.get())).await;
                    continue;
                }
                Stop::ThreadEnded => {
                    self.wake_joiners();
                    return self.process.bereave_children(|creator| creator == self.id);
                }
                Stop::ProcessEnded(exit) => return self.process.end(exit),
            }
            self.spend_time().await;
            until(|| !self.process.is_paused()).await;
            let result = match calls::handle(&mut self).await {
                Ok(Answer::ByKernel) => None,
                Ok(Answer::Value(value)) => Some(value),
                Ok(Answer::Exit(code)) => {
                    ptrace::cont(self.id, None).expect("it is stopped");
                    self.process.reap();
                    return self.process.end(Exit::Code(code));
                }
                Ok(Answer::Killed) => return self.process.kill(),
                Err(errno) => Some(-(errno as i64)),
            };
            trace::note_call(&self.host().name, self.id.as_raw(), self.call(), result);
            if let Some(result) = result {
                // The number -1 makes the kernel skip the call, unless it has made it already.
                let (orig_rax, rax) = (u64::MAX, result.cast_unsigned());
                ptrace::setregs(self.id, user_regs_struct { orig_rax, rax, ..self.registers() })
                    .expect("it is stopped");
            }
        }
    }

    async fn spend_time(&mut self) {
        let is_spin = [libc::SYS_clock_gettime, libc::SYS_sched_yield].contains(&self.call());
        self.spins = if is_spin { self.spins + 1 } else { 0 };
        let time = (CALL_TIME * (1 + self.spins)).min(MAX_SPIN_TIME);
        self.processor_time += time;
        if is_spin {
            return sleep(time).await;
        }
        advance_to(now() + time);
        if self.host().machines.settings.has_stalls && fastrand::u32(..CALLS_PER_STALL) == 0 {
            sleep(up_to(MAX_STALL_TIME)).await;
        } else if fastrand::u32(..CALLS_PER_TURN) == 0 {
            yield_now().await;
        }
    }

    /// Lets the thread run until its next traced call.
    fn resume(&mut self) -> Stop {
        let mut signal = None;
        loop {
            let run = || watchdog::watch(self.process.id, self.id, || self.next_status(signal));
            let status = self.host().machines.clock.lend(self.host().wall_time(), run);
            signal = None;
            match status {
                WaitStatus::PtraceEvent(_, _, libc::PTRACE_EVENT_SECCOMP) => {
                    self.registers = Some(ptrace::getregs(self.id).expect("it is stopped"));
                    return Stop::AtCall;
                }
                WaitStatus::PtraceEvent(_, _, libc::PTRACE_EVENT_CLONE) => {
                    self.process.add_thread(Self::new(self.await_clone(), &self.process));
                }
                WaitStatus::PtraceEvent(_, _, libc::PTRACE_EVENT_FORK) => {
                    self.process.add_child(self.await_clone(), self);
                }
                WaitStatus::PtraceEvent(_, _, libc::PTRACE_EVENT_VFORK) => {
                    return Stop::Lending(self.process.add_child(self.await_clone(), self));
                }
                WaitStatus::PtraceEvent(_, _, libc::PTRACE_EVENT_EXEC) => {
                    self.process.note_execution();
                    self.prepare_program().expect("the new program gets the clock");
                }
                WaitStatus::Stopped(_, Signal::SIGSEGV) if self.emulate_rdtsc() => {}
                WaitStatus::Stopped(_, Signal::SIGSTOP) => return Stop::Spinning,
                WaitStatus::Stopped(_, arrived) => {
                    self.process.has_signal.update(|has| has && self.id != self.process.id);
                    signal = Some(arrived);
                }
                WaitStatus::Exited(..) => return Stop::ThreadEnded,
                WaitStatus::Signaled(id, signal, _) => {
                    if id != self.process.id {
                        self.process.reap();
                    }
                    return Stop::ProcessEnded(Exit::Signal(signal));
                }
                other => panic!("a thread has stopped unexpectedly: {other:?}"),
            }
        }
    }

    /// Returns the id of the thread or process that this thread has just made.
    fn await_clone(&self) -> Pid {
        let id = Pid::from_raw(ptrace::getevent(self.id).expect("it is stopped") as i32);
        waitpid(id, Some(WaitPidFlag::__WALL)).expect("a new thread stops at once");
        id
    }

    fn next_status(&self, signal: Option<Signal>) -> WaitStatus {
        ptrace::cont(self.id, signal).expect("it is stopped");
        // A signal can end all threads, and the kernel reports the main one only after the others. Waiting
        // for any thread is slower, so the main thread does that only if it may be needed.
        let awaited = if signal.is_some() { None } else { Some(self.id) };
        loop {
            let status = waitpid(awaited, Some(WaitPidFlag::__WALL));
            let status =
                status.expect("the program uses no real-time signal, and no exec in a second thread");
            if status.pid() == Some(self.id) || status.pid() == Some(self.process.id) {
                return status;
            }
        }
    }

    /// Returns false if another instruction has caused the fault.
    fn emulate_rdtsc(&self) -> bool {
        let mut registers = ptrace::getregs(self.id).expect("it is stopped");
        match self.read(registers.rip, 3).as_deref() {
            Ok([0x0f, 0x31, _]) => registers.rip += 2,
            Ok([0x0f, 0x01, 0xf9]) => {
                registers.rip += 3;
                registers.rcx = 0;
            }
            _ => return false,
        }
        advance_to(now() + CALL_TIME);
        let cycles = now().as_nanos() as u64;
        registers.rax = cycles & u64::from(u32::MAX);
        registers.rdx = cycles >> 32;
        ptrace::setregs(self.id, registers).expect("it is stopped");
        true
    }

    fn registers(&self) -> user_regs_struct {
        self.registers.expect("the thread is at a call")
    }

    pub(super) fn call(&self) -> i64 {
        self.registers().orig_rax.cast_signed()
    }

    pub(super) fn arguments(&self) -> [u64; 6] {
        let user_regs_struct { rdi, rsi, rdx, r10, r8, r9, .. } = self.registers();
        [rdi, rsi, rdx, r10, r8, r9]
    }

    /// Lets the kernel make the current call, which must not block. The thread stops again after it.
    pub(super) fn perform(&self) -> Result<i64, Errno> {
        ptrace::syscall(self.id, None).expect("it is stopped");
        let status =
            watchdog::watch(self.process.id, self.id, || waitpid(self.id, Some(WaitPidFlag::__WALL)));
        assert_eq!(status, Ok(WaitStatus::PtraceSyscall(self.id)));
        let result = ptrace::getregs(self.id).expect("it is stopped").rax.cast_signed();
        if result < 0 { Err(Errno::from_raw(-result as i32)) } else { Ok(result) }
    }

    /// The thread gets its own arguments back together with the result.
    pub(super) fn perform_instead(&self, call: i64, arguments: [u64; 6]) -> Result<i64, Errno> {
        let [rdi, rsi, rdx, r10, r8, r9] = arguments;
        let orig_rax = call.cast_unsigned();
        ptrace::setregs(
            self.id,
            user_regs_struct { orig_rax, rdi, rsi, rdx, r10, r8, r9, ..self.registers() },
        )?;
        self.perform()
    }

    pub(super) fn read(&self, address: u64, length: usize) -> Result<Vec<u8>, Errno> {
        let mut bytes = vec![0; length];
        let remote = RemoteIoVec { base: address as usize, len: length };
        let read = process_vm_readv(self.id, &mut [IoSliceMut::new(&mut bytes)], &[remote])?;
        if read == length { Ok(bytes) } else { Err(Errno::EFAULT) }
    }

    pub(super) fn read_words<const N: usize>(&self, address: u64) -> Result<[u64; N], Errno> {
        let bytes = self.read(address, 8 * N)?;
        Ok(std::array::from_fn(|index| u64::from_ne_bytes(bytes.as_chunks().0[index])))
    }

    pub(super) fn read_path(&self, mut address: u64) -> Result<PathBuf, Errno> {
        let mut path = Vec::new();
        loop {
            // The next page may not be mapped.
            let length = (PAGE_BYTES - address % PAGE_BYTES).min(256);
            path.extend(self.read(address, length as usize)?);
            if let Some(end) = path.iter().position(|byte| *byte == 0) {
                return Ok(OsStr::from_bytes(&path[..end]).into());
            }
            address += length;
        }
    }

    /// Does nothing for a null pointer, with which a caller declines a result.
    pub(super) fn write(&self, address: u64, bytes: &[u8]) -> Result<(), Errno> {
        if address != 0 {
            let remote = RemoteIoVec { base: address as usize, len: bytes.len() };
            process_vm_writev(self.id, &[IoSlice::new(bytes)], &[remote])?;
        }
        Ok(())
    }

    pub(super) fn write_words(&self, address: u64, words: &[u64]) -> Result<(), Errno> {
        self.write(address, &words.iter().flat_map(|word| word.to_ne_bytes()).collect::<Vec<_>>())
    }
}
