//! The calls in which a thread waits. It waits in the tracer, so the kernel gets only calls that won't block.

use std::fs::{File, TryLockError};
use std::io::Write;
use std::mem::offset_of;
use std::os::fd::AsFd;
use std::time::Duration;

use nix::errno::Errno;
use nix::fcntl::{FcntlArg, OFlag, fcntl};
use nix::libc;
use nix::poll::PollFlags;
use nix::sys::socket::{getsockopt, sockopt};

use super::calls::{Answer, DONE, Outcome};
use super::tasks::{self, TaskId, Watch, now};
use super::thread::Thread;

/// The deadline of a wait without a timeout.
pub(super) const NEVER: Duration = Duration::from_secs(1 << 40);

const LOCK_RETRY_TIME: Duration = Duration::from_millis(1);

pub(super) struct FutexWaiter {
    address: u64,
    expected: [u8; 4],
    task: TaskId,
}

impl Thread {
    /// Returns whether the condition holds or a descriptor is ready, or false at the deadline.
    ///
    /// The caller can rely on that until its next `await`, because nothing else runs meanwhile.
    pub(super) async fn block(
        &self,
        deadline: Duration,
        descriptors: &[(&File, PollFlags)],
        condition: impl Fn() -> bool,
    ) -> Result<bool, Errno> {
        loop {
            tasks::until(|| !self.process.is_paused()).await;
            if condition() || descriptors.iter().any(|(file, events)| tasks::is_ready(file.as_fd(), *events))
            {
                return Ok(true);
            }
            if now() >= deadline {
                return Ok(false);
            }
            let is_main = self.id == self.process.id;
            if is_main && self.process.has_signal.replace(false) && self.process.is_interrupted() {
                return Err(Errno::EINTR);
            }
            let _watches: Vec<_> =
                descriptors.iter().map(|(it, events)| Watch::new(it.as_fd(), *events)).collect();
            if deadline < NEVER {
                tasks::wake_at(deadline);
            }
            tasks::suspend().await;
        }
    }

    /// Reads a `timespec`. A null pointer stands for no limit.
    pub(super) fn read_time(&self, address: u64) -> Result<Duration, Errno> {
        if address == 0 {
            return Ok(NEVER);
        }
        let [seconds, nanos] = self.read_words(address)?;
        Ok(Duration::new(seconds.min(NEVER.as_secs()), nanos as u32))
    }

    /// Reads a time on this clock, or else one that counts from now.
    pub(super) fn read_deadline(&self, address: u64, clock: Option<i32>) -> Result<Duration, Errno> {
        let origin = clock.filter(|_| address != 0).map_or(Duration::ZERO, |clock| self.read_clock(clock));
        Ok(now() + self.read_time(address)?.saturating_sub(origin))
    }

    pub(super) async fn sleep_until(&self, deadline: Duration) -> Outcome {
        self.block(deadline, &[], || false).await?;
        DONE
    }

    /// An interrupted sleep writes the rest of its time to `rest`.
    pub(super) async fn sleep_for(&self, time: Duration, rest: u64) -> Outcome {
        let deadline = now() + time;
        let outcome = self.sleep_until(deadline).await;
        if outcome.is_err() {
            let left = deadline.saturating_sub(now());
            self.write_words(rest, &[left.as_secs(), left.subsec_nanos().into()])?;
        }
        outcome
    }

    pub(super) async fn futex(&self) -> Outcome {
        let [address, operation, value, timeout, ..] = self.arguments();
        let is_wall_time = operation as i32 & libc::FUTEX_CLOCK_REALTIME != 0;
        let clock = match operation as i32 & libc::FUTEX_CMD_MASK {
            libc::FUTEX_WAKE | libc::FUTEX_WAKE_BITSET => return self.wake_futex(address, value as u32),
            libc::FUTEX_WAIT => None,
            libc::FUTEX_WAIT_BITSET if is_wall_time => Some(libc::CLOCK_REALTIME),
            libc::FUTEX_WAIT_BITSET => Some(libc::CLOCK_MONOTONIC),
            other => panic!("the program uses the futex operation {other}: add it to tracer/waits.rs"),
        };
        let expected = (value as u32).to_ne_bytes();
        if self.read(address, 4)? != expected {
            return Err(Errno::EAGAIN);
        }
        let deadline = self.read_deadline(timeout, clock)?;
        let (waiters, task) = (&self.process.futex_waiters, tasks::current());
        waiters.borrow_mut().push(FutexWaiter { address, expected, task });
        let is_woken = self.block(deadline, &[], || waiters.borrow().iter().all(|it| it.task != task)).await;
        waiters.borrow_mut().retain(|it| it.task != task);
        if is_woken? { DONE } else { Err(Errno::ETIMEDOUT) }
    }

    fn wake_futex(&self, address: u64, most: u32) -> Outcome {
        let mut waiters = self.process.futex_waiters.borrow_mut();
        let woken = waiters.extract_if(.., |it| it.address == address).take(most as usize);
        Ok(Answer::Value(woken.map(|it| tasks::wake(it.task)).count() as i64))
    }

    /// When a thread ends, the kernel clears a futex and wakes its waiters, of which it knows none.
    pub(super) fn wake_joiners(&self) {
        let main = Self::new(self.process.id, &self.process);
        let mut waiters = self.process.futex_waiters.borrow_mut();
        let has_changed = |it: &mut FutexWaiter| main.read(it.address, 4).is_ok_and(|now| now != it.expected);
        waiters.extract_if(.., has_changed).for_each(|it| tasks::wake(it.task));
    }

    pub(super) async fn epoll_wait(&self) -> Outcome {
        let [fd, _, _, millis, ..] = self.arguments();
        if millis as i32 == 0 {
            return Ok(Answer::ByKernel);
        }
        let epoll = self.process.borrow(fd)?;
        let is_ready = self.block(after_millis(millis), &[(&epoll, PollFlags::POLLIN)], || false).await?;
        if is_ready { Ok(Answer::ByKernel) } else { DONE }
    }

    pub(super) async fn poll(&self) -> Outcome {
        let [address, count, timeout, ..] = self.arguments();
        let is_millis = self.call() == libc::SYS_poll;
        let deadline = if is_millis { after_millis(timeout) } else { self.read_deadline(timeout, None)? };
        let mut entries = self.read(address, count as usize * size_of::<libc::pollfd>())?;
        let mut copies = Vec::new();
        for entry in entries.as_chunks_mut::<8>().0 {
            let fd = i32::from_ne_bytes([entry[0], entry[1], entry[2], entry[3]]);
            let events = PollFlags::from_bits_truncate(i16::from_ne_bytes([entry[4], entry[5]]));
            entry[6..].fill(0);
            if fd >= 0 {
                // The kernel reports a closed descriptor at once.
                let Ok(copy) = self.process.borrow(fd as u64) else { return Ok(Answer::ByKernel) };
                copies.push((copy, events));
            }
        }
        let descriptors: Vec<_> = copies.iter().map(|(file, events)| (file, *events)).collect();
        if self.block(deadline, &descriptors, || false).await? {
            return Ok(Answer::ByKernel);
        }
        self.write(address, &entries)?;
        DONE
    }

    pub(super) async fn lock(&self) -> Outcome {
        let [fd, operation, ..] = self.arguments();
        let operation = operation as i32;
        if operation != libc::LOCK_EX && operation != libc::LOCK_SH {
            return Ok(Answer::ByKernel);
        }
        // A lock belongs to the open file, so the copy takes it for the process.
        let file = self.process.borrow(fd)?;
        loop {
            match if operation == libc::LOCK_EX { file.try_lock() } else { file.try_lock_shared() } {
                Err(TryLockError::WouldBlock) => self.sleep_until(now() + LOCK_RETRY_TIME).await?,
                _ => return Ok(Answer::ByKernel),
            };
        }
    }

    /// Waits until a call with these `MSG_` flags wouldn't block. Returns whether the call is a blocking one.
    pub(super) async fn wait_if_blocking(
        &self,
        file: &File,
        flags: u64,
        event: PollFlags,
    ) -> Result<bool, Errno> {
        if flags as i32 & libc::MSG_DONTWAIT != 0 || status_flags(file)?.contains(OFlag::O_NONBLOCK) {
            return Ok(false);
        }
        let timeout = match event {
            PollFlags::POLLIN => getsockopt(file, sockopt::ReceiveTimeout),
            _ => getsockopt(file, sockopt::SendTimeout),
        };
        let micros = timeout.map_or(0, |it| it.tv_sec() * 1_000_000 + it.tv_usec());
        let deadline = if micros > 0 { now() + Duration::from_micros(micros as u64) } else { NEVER };
        if self.block(deadline, &[(file, event)], || false).await? { Ok(true) } else { Err(Errno::EAGAIN) }
    }

    /// The thread makes a blocking write to a socket or a pipe as a short one, and the tracer adds the rest.
    pub(super) async fn write_without_blocking(&self, mut file: &File, flags: u64) -> Outcome {
        if !self.wait_if_blocking(file, flags, PollFlags::POLLOUT).await? {
            return Ok(Answer::ByKernel);
        }
        let mut written = without_blocking(file, || self.perform())?? as usize;
        let bytes = self.unwritten_bytes(written)?;
        let mut rest = &bytes[..];
        while !rest.is_empty() && self.wait_if_blocking(file, flags, PollFlags::POLLOUT).await.is_ok() {
            let Ok(count) = without_blocking(file, move || file.write(rest))? else { break };
            rest = &rest[count..];
            written += count;
        }
        Ok(Answer::Value(written as i64))
    }

    /// Returns what the current write has after its first bytes.
    fn unwritten_bytes(&self, written: usize) -> Result<Vec<u8>, Errno> {
        let [_, address, count, ..] = self.arguments();
        let [vector, count] = match self.call() {
            libc::SYS_writev => [address, count],
            libc::SYS_sendmsg => self.read_words(address + offset_of!(libc::msghdr, msg_iov) as u64)?,
            _ => return self.read(address + written as u64, count as usize - written),
        };
        let mut bytes = Vec::new();
        for index in 0..count {
            let [start, length] = self.read_words(vector + index * size_of::<libc::iovec>() as u64)?;
            bytes.extend(self.read(start, length as usize)?);
        }
        Ok(bytes.split_off(written))
    }
}

fn without_blocking<T>(file: &File, call: impl FnOnce() -> T) -> Result<T, Errno> {
    let status = status_flags(file)?;
    fcntl(file, FcntlArg::F_SETFL(status | OFlag::O_NONBLOCK))?;
    let result = call();
    fcntl(file, FcntlArg::F_SETFL(status))?;
    Ok(result)
}

pub(super) fn status_flags(file: &File) -> Result<OFlag, Errno> {
    fcntl(file, FcntlArg::F_GETFL).map(OFlag::from_bits_truncate)
}

fn after_millis(millis: u64) -> Duration {
    u64::try_from(millis as i32).map_or(NEVER, |millis| now() + Duration::from_millis(millis))
}
