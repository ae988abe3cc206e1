//! Decides what happens at each system call. A call that isn't listed here ends the run with an error.

use std::collections::BTreeMap;
use std::time::Duration;

use nix::errno::Errno;
use nix::libc;
use nix::poll::PollFlags;
use seccompiler::{
    BpfProgram, SeccompAction, SeccompCmpArgLen, SeccompCmpOp, SeccompCondition, SeccompFilter, SeccompRule,
    TargetArch,
};

use super::clock::UPTIME;
use super::tasks::now;
use super::thread::Thread;

pub(super) enum Answer {
    /// The kernel makes the call, which won't block, and the thread goes on without another stop.
    ByKernel,
    Value(i64),
    /// The process ends.
    Exit(i32),
}

pub(super) type Outcome = Result<Answer, Errno>;

pub(super) const DONE: Outcome = Ok(Answer::Value(0));

/// These calls never block, change no file, and give the same results in every run.
#[rustfmt::skip]
const UNTRACED: &[i64] = &[
    // Memory.
    libc::SYS_brk, libc::SYS_madvise, libc::SYS_membarrier, libc::SYS_mlock, libc::SYS_mmap,
    libc::SYS_mprotect, libc::SYS_mremap, libc::SYS_munlock, libc::SYS_munmap,
    // Signals.
    libc::SYS_rt_sigaction, libc::SYS_rt_sigprocmask, libc::SYS_rt_sigreturn, libc::SYS_sigaltstack,
    libc::SYS_tgkill,
    // The process itself.
    libc::SYS_arch_prctl, libc::SYS_clock_getres, libc::SYS_execve, libc::SYS_getegid, libc::SYS_geteuid,
    libc::SYS_getgid, libc::SYS_getpid, libc::SYS_getppid, libc::SYS_gettid, libc::SYS_getuid,
    libc::SYS_prctl, libc::SYS_prlimit64, libc::SYS_set_robust_list, libc::SYS_set_tid_address,
    libc::SYS_umask,
    // Descriptors.
    libc::SYS_close, libc::SYS_dup, libc::SYS_dup2, libc::SYS_dup3, libc::SYS_epoll_create1,
    libc::SYS_epoll_ctl, libc::SYS_eventfd2, libc::SYS_fcntl, libc::SYS_getsockopt, libc::SYS_ioctl,
    libc::SYS_inotify_add_watch, libc::SYS_inotify_init1, libc::SYS_inotify_rm_watch, libc::SYS_listen,
    libc::SYS_pipe2, libc::SYS_shutdown, libc::SYS_socketpair,
    // Files.
    libc::SYS_access, libc::SYS_chdir, libc::SYS_chmod, libc::SYS_faccessat2, libc::SYS_fadvise64,
    libc::SYS_fchmod, libc::SYS_getcwd, libc::SYS_getdents64, libc::SYS_lseek, libc::SYS_readlink,
    libc::SYS_readlinkat,
];

pub(super) fn seccomp_filter() -> BpfProgram {
    let mut untraced: BTreeMap<_, _> = UNTRACED.iter().map(|call| (*call, Vec::new())).collect();
    let level = SeccompCondition::new(1, SeccompCmpArgLen::Dword, SeccompCmpOp::Eq, libc::SOL_SOCKET as u64);
    let rule = SeccompRule::new(vec![level.expect("a valid condition")]).expect("a valid rule");
    untraced.insert(libc::SYS_setsockopt, vec![rule]);
    let filter =
        SeccompFilter::new(untraced, SeccompAction::Trace(0), SeccompAction::Allow, TargetArch::x86_64);
    filter.and_then(BpfProgram::try_from).expect("a valid filter")
}

pub(super) async fn handle(thread: &mut Thread) -> Outcome {
    let [first, second, third, fourth, ..] = thread.arguments();
    match thread.call() {
        libc::SYS_futex => thread.futex().await,
        libc::SYS_nanosleep => thread.sleep_until(now() + thread.read_time(first)?).await,
        libc::SYS_clock_nanosleep => {
            let clock = (second as i32 & libc::TIMER_ABSTIME != 0).then_some(first as i32);
            thread.sleep_until(thread.read_deadline(third, clock)?).await
        }
        libc::SYS_epoll_wait | libc::SYS_epoll_pwait => thread.epoll_wait().await,
        libc::SYS_poll | libc::SYS_ppoll => thread.poll().await,
        libc::SYS_flock => thread.lock().await,

        libc::SYS_read | libc::SYS_readv | libc::SYS_pread64 | libc::SYS_preadv => thread.read_any().await,
        libc::SYS_write | libc::SYS_writev | libc::SYS_pwrite64 | libc::SYS_pwritev => {
            thread.write_any().await
        }
        libc::SYS_open | libc::SYS_openat => thread.open().await,
        libc::SYS_fsync | libc::SYS_fdatasync => thread.sync().await,
        libc::SYS_ftruncate => thread.resize(second..u64::MAX),
        libc::SYS_fallocate => thread.resize(third..third.saturating_add(fourth)),
        libc::SYS_mkdir | libc::SYS_rmdir | libc::SYS_unlink => thread.change_names(&[(None, first)]),
        libc::SYS_mkdirat | libc::SYS_unlinkat => thread.change_names(&[(Some(first), second)]),
        libc::SYS_symlink => thread.change_names(&[(None, second)]),
        libc::SYS_symlinkat => thread.change_names(&[(Some(second), third)]),
        libc::SYS_rename | libc::SYS_link => thread.change_names(&[(None, first), (None, second)]),
        libc::SYS_renameat | libc::SYS_renameat2 | libc::SYS_linkat => {
            thread.change_names(&[(Some(first), second), (Some(third), fourth)])
        }
        libc::SYS_stat | libc::SYS_lstat | libc::SYS_fstat => thread.stat(second),
        libc::SYS_newfstatat => thread.stat(third),
        libc::SYS_statx => thread.statx(),
        libc::SYS_statfs | libc::SYS_fstatfs => thread.statfs(),

        libc::SYS_socket => thread.socket(),
        libc::SYS_bind => thread.bind(),
        libc::SYS_connect => thread.connect().await,
        libc::SYS_accept | libc::SYS_accept4 => thread.accept().await,
        libc::SYS_getsockname | libc::SYS_getpeername => thread.socket_name(),
        libc::SYS_sendto => thread.send_to().await,
        libc::SYS_recvfrom => thread.receive_from().await,
        libc::SYS_sendmsg => thread.write_without_blocking(&thread.process.borrow(first)?, third).await,
        libc::SYS_recvmsg => {
            thread.wait_if_blocking(&thread.process.borrow(first)?, third, PollFlags::POLLIN).await?;
            Ok(Answer::ByKernel)
        }
        // Only options of TCP and IP are traced. Virtual connections have none.
        libc::SYS_setsockopt => DONE,

        libc::SYS_clone => only_threads(first),
        libc::SYS_clone3 => only_threads(thread.read_words::<1>(first)?[0]),
        libc::SYS_exit => {
            assert!(thread.id != thread.process.id, "the main thread ends early, which isn't supported");
            Ok(Answer::ByKernel)
        }
        libc::SYS_exit_group => Ok(Answer::Exit(first as i32)),
        _ => describe_machine(thread),
    }
}

fn only_threads(flags: u64) -> Outcome {
    assert!(flags & libc::CLONE_THREAD as u64 != 0, "the program starts a process, which isn't supported");
    Ok(Answer::ByKernel)
}

/// Answers the calls that would tell of the real machine.
fn describe_machine(thread: &Thread) -> Outcome {
    let [first, second, third, ..] = thread.arguments();
    let wall_time = thread.host().wall_time();
    match thread.call() {
        libc::SYS_clock_gettime => {
            let time = thread.read_clock(first as i32);
            thread.write_words(second, &[time.as_secs(), time.subsec_nanos().into()])?;
        }
        libc::SYS_gettimeofday => {
            thread.write_words(first, &[wall_time.as_secs(), wall_time.subsec_micros().into()])?;
        }
        libc::SYS_time => {
            thread.write_words(first, &[wall_time.as_secs()])?;
            return Ok(Answer::Value(wall_time.as_secs().cast_signed()));
        }
        libc::SYS_getrandom => return thread.write_random(first, second),
        libc::SYS_sched_getaffinity => {
            thread.write_words(third, &[(1 << thread.host().machines.settings.cores) - 1])?;
            return Ok(Answer::Value(8));
        }
        libc::SYS_getcpu => {
            thread.write(first, &[0; 4])?;
            thread.write(second, &[0; 4])?;
        }
        libc::SYS_uname => {
            let fields = ["Linux", &thread.host().name, "6.12.0", "1", "x86_64", ""];
            thread.write(first, fields.map(|field| format!("{field:\0<65}")).concat().as_bytes())?;
        }
        libc::SYS_getrusage => thread.write(second, &[0; size_of::<libc::rusage>()])?,
        libc::SYS_sched_yield
        | libc::SYS_sched_setaffinity
        | libc::SYS_sched_getscheduler
        | libc::SYS_sched_setscheduler
        | libc::SYS_setpriority => {}
        // Programs have other ways for kernels without these.
        libc::SYS_rseq
        | libc::SYS_copy_file_range
        | libc::SYS_sendfile
        | libc::SYS_splice
        | libc::SYS_io_uring_setup
        | libc::SYS_epoll_pwait2
        | libc::SYS_sysinfo => return Err(Errno::ENOSYS),
        call => panic!("the program makes the system call {call}: add it to tracer/calls.rs"),
    }
    DONE
}

impl Thread {
    pub(super) fn write_random(&self, address: u64, length: u64) -> Outcome {
        let mut bytes = vec![0; length as usize];
        fastrand::fill(&mut bytes);
        self.write(address, &bytes)?;
        Ok(Answer::Value(length.cast_signed()))
    }

    pub(super) fn read_clock(&self, clock: libc::clockid_t) -> Duration {
        match clock {
            libc::CLOCK_REALTIME | libc::CLOCK_REALTIME_COARSE => self.host().wall_time(),
            // Negative ids are the processor times of other threads.
            libc::CLOCK_PROCESS_CPUTIME_ID | libc::CLOCK_THREAD_CPUTIME_ID | ..0 => self.processor_time,
            _ => UPTIME + now(),
        }
    }
}
