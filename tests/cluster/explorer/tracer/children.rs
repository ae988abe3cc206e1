//! The calls by which a process signals others, and waits for its children.

use std::rc::Rc;

use nix::errno::Errno;
use nix::libc;
use nix::sys::signal::Signal;
use nix::unistd::{Pid, getpgid};

use super::calls::{Answer, DONE, Outcome};
use super::process::Process;
use super::thread::Thread;
use super::waits::NEVER;

impl Process {
    fn deliver(&self, signal: Signal) {
        match signal {
            Signal::SIGKILL => self.kill(),
            Signal::SIGSTOP => self.set_paused(true),
            Signal::SIGCONT => self.set_paused(false),
            _ => self.signal(signal),
        }
    }

    /// Signals the children that have asked for it, of the threads that have ended.
    pub(super) fn bereave_children(&self, has_ended: impl Fn(Pid) -> bool) {
        let children = self.children.borrow().clone();
        for child in children.iter().filter(|child| has_ended(child.creator)) {
            if let Some(signal) = child.parent_death_signal.get() {
                child.deliver(signal);
            }
        }
    }
}

impl Thread {
    /// Whether a number means this process, by the rules that `kill` and `wait4` share.
    fn means(&self, number: i32, process: &Process) -> bool {
        match number {
            1.. => process.id.as_raw() == number,
            0 => getpgid(Some(process.id)) == getpgid(Some(self.process.id)),
            -1 => true,
            _ => getpgid(Some(process.id)).is_ok_and(|group| group.as_raw() == -number),
        }
    }

    pub(super) async fn wait_for_child(&self) -> Outcome {
        let [number, _, options, ..] = self.arguments();
        let children = &self.process.children;
        // Without such a child, the kernel fails the call at once.
        let would_block = || {
            let children = children.borrow();
            let mut meant = children.iter().filter(|child| self.means(number as i32, child)).peekable();
            meant.peek().is_some() && meant.all(|child| child.exit().is_none())
        };
        if options as i32 & libc::WNOHANG == 0 {
            self.block(NEVER, &[], || !would_block()).await?;
        }
        let id = self.perform()?;
        children.borrow_mut().retain(|child| i64::from(child.id.as_raw()) != id);
        Ok(Answer::Value(id))
    }

    /// Shells wait for their children this way.
    pub(super) async fn wait_for_signal(&self) -> Outcome {
        let [blocked] = self.read_words(self.arguments()[0])?;
        while self.block(NEVER, &[], || self.process.pending_signals() & !blocked != 0).await.is_err() {}
        // The kernel lets the handler run.
        Ok(Answer::ByKernel)
    }

    /// Only the processes of the same host can get a signal.
    pub(super) fn send_signal(&self, number: i32, signal: i32) -> Outcome {
        if signal == 0 {
            return Ok(Answer::ByKernel);
        }
        let signal = Signal::try_from(signal)?;
        let mut targets = self.host().processes.borrow().clone();
        targets.retain(|process| self.means(number, process));
        let is_zombie = self.process.children.borrow().iter().any(|child| self.means(number, child));
        if targets.is_empty() && !is_zombie {
            return Err(Errno::ESRCH);
        }
        let mut outcome = DONE;
        for target in targets {
            if signal == Signal::SIGKILL && Rc::ptr_eq(&target, &self.process) {
                outcome = Ok(Answer::Killed);
            } else {
                target.deliver(signal);
            }
        }
        outcome
    }

    /// The tracer sends this signal, because the kernel's could end a process while another one runs.
    pub(super) fn set_parent_death_signal(&self) -> Outcome {
        self.process.parent_death_signal.set(Signal::try_from(self.arguments()[1] as i32).ok());
        DONE
    }
}
