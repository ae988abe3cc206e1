//! Starts, signals and ends traced processes.

use std::cell::{Cell, RefCell};
use std::ffi::CString;
use std::fs::{self, File};
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::rc::{Rc, Weak};
use std::{fmt, io};

use nix::errno::Errno;
use nix::libc;
use nix::sys::personality::{self, Persona};
use nix::sys::ptrace::{self, Options};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::sys::signal::{SigHandler, SigSet, Signal, kill, raise, signal};
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::{Pid, chdir, chroot, execve};

use super::calls::seccomp_filter;
use super::host::Host;
use super::namespaces::SCRATCH;
use super::tasks::{self, TaskId};
use super::thread::Thread;
use super::waits::FutexWaiter;

/// A program that computes for ever would hang the run. This ends it with SIGXCPU.
const MAX_PROCESSOR_SECONDS: u64 = 600;

/// Limits are fixed, because programs read them, and because the stack's limit moves other mappings.
const LIMITS: [(Resource, u64); 4] = [
    (Resource::RLIMIT_NOFILE, 4_096),
    (Resource::RLIMIT_STACK, 8 << 20),
    (Resource::RLIMIT_CORE, 0),
    (Resource::RLIMIT_CPU, MAX_PROCESSOR_SECONDS),
];

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Exit {
    Code(i32),
    Signal(Signal),
}

impl fmt::Display for Exit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Code(code) => write!(f, "exit code {code}"),
            Self::Signal(signal) => write!(f, "{signal}"),
        }
    }
}

pub(crate) struct Process {
    pub(super) host: &'static Host,
    pub(super) id: Pid,
    pidfd: OwnedFd,
    output: PathBuf,
    /// Absent if the tracer has started it.
    parent: Weak<Process>,
    /// The thread that has started it, and what it wants to get when that ends.
    pub(super) creator: Pid,
    pub(super) parent_death_signal: Cell<Option<Signal>>,
    /// Those that it has started, and not yet waited for.
    pub(super) children: RefCell<Vec<Rc<Process>>>,
    /// Whether it has replaced the program of its parent.
    pub(super) has_executed: Cell<bool>,
    /// A task for each thread, the main thread first.
    tasks: RefCell<Vec<TaskId>>,
    pub(super) futex_waiters: RefCell<Vec<FutexWaiter>>,
    /// Whether the main thread may have a signal that it hasn't handled.
    pub(super) has_signal: Cell<bool>,
    /// How often the watchdog has stopped one of its threads.
    pub(super) spins: Cell<u32>,
    is_paused: Cell<bool>,
    exit: Cell<Option<Exit>>,
}

impl Process {
    fn new(host: &'static Host, id: Pid, output: PathBuf, creator: Option<&Thread>) -> io::Result<Rc<Self>> {
        let process = Rc::new(Self {
            host,
            id,
            pidfd: new_descriptor(libc::SYS_pidfd_open, id.as_raw(), 0)?,
            output,
            parent: creator.map_or_else(Weak::new, |thread| Rc::downgrade(&thread.process)),
            creator: creator.map_or_else(Pid::this, |thread| thread.id),
            parent_death_signal: Cell::new(None),
            children: RefCell::default(),
            has_executed: Cell::new(false),
            tasks: RefCell::default(),
            futex_waiters: RefCell::default(),
            has_signal: Cell::new(false),
            spins: Cell::new(0),
            is_paused: Cell::new(false),
            exit: Cell::new(None),
        });
        host.processes.borrow_mut().push(Rc::clone(&process));
        Ok(process)
    }

    /// Starts a program. The paths are those on the host, and it gets only this environment.
    pub(crate) fn start(
        host: &'static Host,
        program: &str,
        arguments: &[String],
        environment: &[(&str, &str)],
    ) -> io::Result<Rc<Self>> {
        let starting = PathBuf::from(SCRATCH).join("starting.log");
        let output = File::options().create_new(true).append(true).open(&starting)?;
        let mut command = Command::new(program);
        command.stdin(Stdio::null()).stdout(output.try_clone()?).stderr(output);
        let words = [program].into_iter().chain(arguments.iter().map(String::as_str));
        let words = words.map(CString::new).collect::<Result<Vec<_>, _>>()?;
        let variables = environment.iter().map(|(name, value)| CString::new(format!("{name}={value}")));
        let variables = variables.collect::<Result<Vec<_>, _>>()?;
        let root = host.disk.root.clone();
        let directory = host.working_directory.borrow().clone();
        let filter = seccomp_filter();
        let execute = move || {
            chroot(&root)?;
            chdir(&directory)?;
            make_repeatable()?;
            ptrace::traceme()?;
            seccompiler::apply_filter(&filter).map_err(io::Error::other)?;
            // The filter would refuse the calls by which `Command` reports an error, and `spawn` would hang.
            let _ = execve(&words[0], &words, &variables);
            Ok(raise(Signal::SIGKILL)?)
        };
        // SAFETY: the tracer has one thread, so its child may do anything before `exec`.
        let child = unsafe { command.pre_exec(execute) }.spawn();
        let failed = |reason: &dyn fmt::Display| io::Error::other(format!("can't start {program}: {reason}"));
        let id = Pid::from_raw(child.map_err(|error| failed(&error))?.id().cast_signed());
        if waitpid(id, None)? != WaitStatus::Stopped(id, Signal::SIGTRAP) {
            return Err(failed(&"it must be an executable file, and no link to a place that the host lacks"));
        }
        let stops = Options::PTRACE_O_TRACESECCOMP | Options::PTRACE_O_TRACESYSGOOD;
        let forks = Options::PTRACE_O_TRACECLONE | Options::PTRACE_O_TRACEFORK | Options::PTRACE_O_TRACEVFORK;
        ptrace::setoptions(id, stops | forks | Options::PTRACE_O_TRACEEXEC | Options::PTRACE_O_EXITKILL)?;

        let output = starting.with_file_name(format!("{id}.log"));
        fs::rename(starting, &output)?;
        let process = Self::new(host, id, output, None)?;
        let mut main = Thread::new(id, &process);
        main.prepare_program()?;
        process.add_thread(main);
        Ok(process)
    }

    pub(super) fn add_thread(&self, thread: Thread) {
        self.tasks.borrow_mut().push(tasks::spawn(thread.run()));
    }

    pub(super) fn add_child(&self, id: Pid, creator: &Thread) -> Rc<Self> {
        let child = Self::new(self.host, id, self.output.clone(), Some(creator)).expect("it exists");
        child.add_thread(Thread::new(id, &child));
        self.children.borrow_mut().push(Rc::clone(&child));
        child
    }

    pub(super) fn note_execution(&self) {
        assert!(self.tasks.borrow().len() == 1, "a process with threads calls exec, which isn't supported");
        self.has_executed.set(true);
        tasks::announce();
    }

    /// Returns a copy of one of the process's descriptors.
    pub(super) fn borrow(&self, fd: u64) -> Result<File, Errno> {
        new_descriptor(libc::SYS_pidfd_getfd, self.pidfd.as_raw_fd(), fd as i32).map(File::from)
    }

    /// Returns what the process has written to its standard output and error.
    pub(crate) fn output(&self) -> String {
        String::from_utf8_lossy(&fs::read(&self.output).expect("the log is readable")).into_owned()
    }

    pub(crate) fn open_output(&self) -> io::Result<File> {
        File::open(&self.output)
    }

    pub(crate) fn exit(&self) -> Option<Exit> {
        self.exit.get()
    }

    pub(crate) async fn wait(&self) -> Exit {
        tasks::until(|| self.exit().is_some()).await;
        self.exit().expect("it has ended")
    }

    pub(crate) fn is_paused(&self) -> bool {
        self.is_paused.get()
    }

    /// Has the effect of SIGSTOP or SIGCONT.
    pub(crate) fn set_paused(&self, is_paused: bool) {
        self.is_paused.set(is_paused);
        tasks::announce();
    }

    /// Sends a signal that the program may handle. It goes to the main thread, whose wait it interrupts.
    pub(crate) fn signal(&self, signal: Signal) {
        if self.exit().is_none() {
            let id = self.id.as_raw();
            // SAFETY: `tgkill` takes only numbers.
            Errno::result(unsafe { libc::syscall(libc::SYS_tgkill, id, id, signal as i32) }).expect("sent");
            self.has_signal.set(true);
            tasks::wake(self.tasks.borrow()[0]);
        }
    }

    /// Whether the main thread has a pending signal that would end a wait.
    pub(super) fn is_interrupted(&self) -> bool {
        let ignored_by_default = bit(Signal::SIGCHLD) | bit(Signal::SIGURG) | bit(Signal::SIGWINCH);
        let ignored = self.signal_mask("SigIgn") | (ignored_by_default & !self.signal_mask("SigCgt"));
        self.pending_signals() & !self.signal_mask("SigBlk") & !ignored != 0
    }

    pub(super) fn pending_signals(&self) -> u64 {
        self.signal_mask("SigPnd") | self.signal_mask("ShdPnd")
    }

    /// Returns one of the sets of signals that proc_pid_status(5) lists.
    fn signal_mask(&self, field: &str) -> u64 {
        let status = fs::read_to_string(format!("/proc/{}/status", self.id)).expect("the process exists");
        let mask = status.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix(":\t"));
        u64::from_str_radix(mask.expect("Linux shows it"), 16).expect("it is hexadecimal")
    }

    /// Sends SIGTERM. Without a handler, Linux ends all threads at once, as for SIGKILL. A traced process would
    /// instead end only when its main thread runs again, which may wait for a hung disk.
    pub(crate) fn terminate(&self) {
        let has_sigterm = |field| self.signal_mask(field) & bit(Signal::SIGTERM) != 0;
        if self.exit().is_none() && ["SigCgt", "SigIgn", "SigBlk"].into_iter().any(has_sigterm) {
            self.signal(Signal::SIGTERM);
        } else {
            self.end_by(Signal::SIGTERM);
        }
    }

    pub(crate) fn kill(&self) {
        self.end_by(Signal::SIGKILL);
    }

    fn end_by(&self, signal: Signal) {
        if self.exit().is_none() {
            kill(self.id, Signal::SIGKILL).expect("it exists");
            self.reap();
            self.end(Exit::Signal(signal));
        }
    }

    /// Lets nothing else run until the last thread of a dying process is gone, with its descriptors and locks.
    pub(super) fn reap(&self) {
        // The kernel reports the main thread last. The threads of other processes are all stopped.
        while waitpid(None, Some(WaitPidFlag::__WALL)).expect("it has threads").pid() != Some(self.id) {}
    }

    /// Call this when the last thread is gone. The kernel has then sent SIGCHLD to the parent.
    pub(super) fn end(&self, exit: Exit) {
        self.exit.set(Some(exit));
        self.tasks.take().into_iter().for_each(tasks::cancel);
        self.host.processes.borrow_mut().retain(|process| process.id != self.id);
        if let Some(parent) = self.parent.upgrade().filter(|parent| parent.exit().is_none()) {
            parent.has_signal.set(true);
            parent.tasks.borrow().iter().copied().for_each(tasks::wake);
        }
        self.bereave_children(|_| true);
        self.children.take();
        tasks::announce();
    }
}

/// Fails if a program couldn't get its limits.
pub(super) fn check_limits() -> io::Result<()> {
    for (resource, limit) in LIMITS {
        let (_, most) = getrlimit(resource)?;
        if most < limit {
            return Err(io::Error::other(format!(
                "{resource:?} is at most {most}: raise it to {limit} with ulimit"
            )));
        }
    }
    Ok(())
}

/// Turns off what the kernel would choose at random, or take from the tracer's environment.
fn make_repeatable() -> io::Result<()> {
    // SAFETY: this takes only numbers, and closes nothing before `exec`.
    Errno::result(unsafe { libc::syscall(libc::SYS_close_range, 3, u32::MAX, libc::CLOSE_RANGE_CLOEXEC) })?;
    SigSet::empty().thread_set_mask()?;
    personality::set(Persona::ADDR_NO_RANDOMIZE)?;
    for (resource, limit) in LIMITS {
        setrlimit(resource, limit, limit)?;
    }
    for ignorable in [Signal::SIGHUP, Signal::SIGINT, Signal::SIGQUIT, Signal::SIGTERM] {
        // SAFETY: the default action runs none of our code.
        unsafe { signal(ignorable, SigHandler::SigDfl) }?;
    }
    // SAFETY: this takes only numbers. `rdtsc` then raises SIGSEGV, and the tracer supplies its result.
    Errno::result(unsafe { libc::prctl(libc::PR_SET_TSC, libc::PR_TSC_SIGSEGV) })?;
    Ok(())
}

fn new_descriptor(call: i64, first: i32, second: i32) -> Result<OwnedFd, Errno> {
    assert!(call == libc::SYS_pidfd_open || call == libc::SYS_pidfd_getfd);
    // SAFETY: both calls take only numbers, and return a descriptor that nothing else owns.
    unsafe { Errno::result(libc::syscall(call, first, second, 0)).map(|fd| OwnedFd::from_raw_fd(fd as i32)) }
}

/// Returns a signal's bit in a set of signals.
fn bit(signal: Signal) -> u64 {
    1 << (signal as i32 - 1)
}
