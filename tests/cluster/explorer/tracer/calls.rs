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
    /// The kernel makes the call, which won't block, and the thread continues without another stop.
    ByKernel,
    Value(i64),
    /// The process ends.
    Exit(i32),
    /// The process has sent SIGKILL to itself.
    Killed,
}

pub(super) type Outcome = Result<Answer, Errno>;

pub(super) const DONE: Outcome = Ok(Answer::Value(0));

/// These calls never block, change no file's contents, and give the same results in every run.
#[rustfmt::skip]
const UNTRACED: &[i64] = &[
    // Memory.
    libc::SYS_brk, libc::SYS_madvise, libc::SYS_membarrier, libc::SYS_mlock, libc::SYS_mmap,
    libc::SYS_mprotect, libc::SYS_mremap, libc::SYS_munlock, libc::SYS_munmap,
    // Signals.
    libc::SYS_rt_sigaction, libc::SYS_rt_sigprocmask, libc::SYS_rt_sigreturn, libc::SYS_sigaltstack,
    // The process itself.
    libc::SYS_arch_prctl, libc::SYS_capget, libc::SYS_capset, libc::SYS_clock_getres, libc::SYS_execve,
    libc::SYS_getegid, libc::SYS_geteuid, libc::SYS_getgid, libc::SYS_getgroups, libc::SYS_getpid,
    libc::SYS_getppid, libc::SYS_getresgid, libc::SYS_getresuid, libc::SYS_gettid, libc::SYS_getuid,
    libc::SYS_prlimit64, libc::SYS_set_robust_list, libc::SYS_set_tid_address, libc::SYS_umask,
    // Other processes.
    libc::SYS_getpgid, libc::SYS_getpgrp, libc::SYS_pidfd_open, libc::SYS_setpgid, libc::SYS_setsid,
    // Descriptors.
    libc::SYS_close, libc::SYS_close_range, libc::SYS_dup, libc::SYS_dup2, libc::SYS_dup3,
    libc::SYS_epoll_create1, libc::SYS_epoll_ctl, libc::SYS_eventfd2, libc::SYS_fcntl, libc::SYS_getsockopt,
    libc::SYS_inotify_add_watch, libc::SYS_inotify_init1, libc::SYS_inotify_rm_watch, libc::SYS_ioctl,
    libc::SYS_listen, libc::SYS_pipe2, libc::SYS_shutdown, libc::SYS_socketpair,
    // Files.
    libc::SYS_access, libc::SYS_chdir, libc::SYS_chmod, libc::SYS_chown, libc::SYS_faccessat,
    libc::SYS_faccessat2, libc::SYS_fadvise64, libc::SYS_fchdir, libc::SYS_fchmod, libc::SYS_fchmodat,
    libc::SYS_fchown, libc::SYS_fchownat, libc::SYS_fgetxattr, libc::SYS_flistxattr, libc::SYS_fsetxattr,
    libc::SYS_getcwd, libc::SYS_getdents64, libc::SYS_getxattr, libc::SYS_lchown, libc::SYS_lgetxattr,
    libc::SYS_listxattr, libc::SYS_llistxattr, libc::SYS_lseek, libc::SYS_readlink, libc::SYS_readlinkat,
    libc::SYS_removexattr, libc::SYS_setxattr, libc::SYS_utimensat,
    // A test may mount a small disk of its own, which no fault affects.
    libc::SYS_mount, libc::SYS_umount2,
];

pub(super) fn seccomp_filter() -> BpfProgram {
    let mut untraced: BTreeMap<_, _> = UNTRACED.iter().map(|call| (*call, Vec::new())).collect();
    let only_if = |argument, comparison, value: i32| {
        let condition = SeccompCondition::new(argument, SeccompCmpArgLen::Dword, comparison, value as u64);
        vec![SeccompRule::new(vec![condition.expect("a valid condition")]).expect("a valid rule")]
    };
    untraced.insert(libc::SYS_setsockopt, only_if(1, SeccompCmpOp::Eq, libc::SOL_SOCKET));
    untraced.insert(libc::SYS_tgkill, only_if(2, SeccompCmpOp::Ne, libc::SIGKILL));
    untraced.insert(libc::SYS_prctl, only_if(0, SeccompCmpOp::Ne, libc::PR_SET_PDEATHSIG));
    let filter =
        SeccompFilter::new(untraced, SeccompAction::Trace(0), SeccompAction::Allow, TargetArch::x86_64);
    filter.and_then(BpfProgram::try_from).expect("a valid filter")
}

/// The calls that a handler with `SA_RESTART` doesn't end.
#[rustfmt::skip]
const RESTARTABLE: &[i64] = &[
    libc::SYS_accept, libc::SYS_accept4, libc::SYS_read, libc::SYS_readv, libc::SYS_recvfrom, libc::SYS_recvmsg,
    libc::SYS_sendmsg, libc::SYS_sendto, libc::SYS_wait4, libc::SYS_write, libc::SYS_writev,
];

pub(super) async fn handle(thread: &mut Thread) -> Outcome {
    match dispatch(thread).await {
        // The signal is pending, so the kernel doesn't block, and knows whether to repeat the call.
        Err(Errno::EINTR) if RESTARTABLE.contains(&thread.call()) => Ok(Answer::ByKernel),
        outcome => outcome,
    }
}

async fn dispatch(thread: &mut Thread) -> Outcome {
    let [first, second, third, fourth, ..] = thread.arguments();
    match thread.call() {
        libc::SYS_futex => thread.futex().await,
        libc::SYS_nanosleep => thread.sleep_for(thread.read_time(first)?, second).await,
        libc::SYS_clock_nanosleep if second as i32 & libc::TIMER_ABSTIME != 0 => {
            thread.sleep_until(thread.read_deadline(third, Some(first as i32))?).await
        }
        libc::SYS_clock_nanosleep => thread.sleep_for(thread.read_time(third)?, fourth).await,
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

        // The new thread or process stops at once.
        libc::SYS_clone | libc::SYS_clone3 | libc::SYS_fork | libc::SYS_vfork => Ok(Answer::ByKernel),
        libc::SYS_wait4 => thread.wait_for_child().await,
        libc::SYS_rt_sigsuspend => thread.wait_for_signal().await,
        libc::SYS_prctl => thread.set_parent_death_signal(),
        libc::SYS_kill => thread.send_signal(first as i32, second as i32),
        libc::SYS_tgkill => thread.send_signal(first as i32, third as i32),
        libc::SYS_exit => {
            assert!(thread.id != thread.process.id, "the main thread ends early, which isn't supported");
            Ok(Answer::ByKernel)
        }
        libc::SYS_exit_group => Ok(Answer::Exit(first as i32)),
        _ => describe_machine(thread),
    }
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
        libc::SYS_sched_getparam => thread.write(second, &[0; size_of::<libc::c_int>()])?,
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
        | libc::SYS_fanotify_init
        | libc::SYS_fsopen
        | libc::SYS_pkey_alloc
        | libc::SYS_open_tree
        | libc::SYS_mount_setattr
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
