//! A child process that reads lines, and writes one response line for each.
//!
//! A stray line can look like a response, so responses count only once no real one can follow: if they name
//! their events, if the program is idle, or if it has been silent for the whole timeout.

use std::io::{self, ErrorKind, Read, Write};
use std::os::fd::AsFd;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Child, ChildStderr, ChildStdout, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};
use std::{mem, thread};

use disruptor_decode::is_value;
use disruptor_engine::Sequence;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{OFlags, fcntl_setfl};
use rustix::io::ioctl_fionread;
use rustix::process::{Pid, Signal, kill_process_group};
use serde::Deserialize;
use serde_json::value::RawValue;

use super::idle::is_idle;

/// The maximum total size of the responses to a batch.
const MAX_RESPONSE_BYTES: usize = 64 << 20;

/// How long a program may take to exit after its input is closed.
const GRACE_TIME: Duration = Duration::from_secs(1);

/// Nothing signals that a program reads. That usually takes microseconds, so a wait first yields this often,
/// and then sleeps for a `TICK` at a time.
const YIELDS: u32 = 100;
const TICK: Duration = Duration::from_millis(1);

/// The environment variables that programs inherit. Other variables could contain the server's secrets.
const VARIABLES: [&str; 8] = ["HOME", "LANG", "LC_ALL", "LOGNAME", "PATH", "TMPDIR", "TZ", "USER"];

const NOT_IDLE: &str = "it doesn't just wait for input, so a stray line could pass for a response. If it has an \
    event loop or timers, as in Node.js, Java or Go, respond with {\"sequence\": N, \"response\": …}, \
    which needs `envelope: true`. If it is slow to start, raise `timeout`";

/// A response that names its event.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Named<'a> {
    sequence: Sequence,
    #[serde(borrow)]
    response: &'a RawValue,
}

/// Why a program didn't respond.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Trouble {
    /// It failed before it got the events.
    Before(String),
    /// It got the events, so they may be the cause.
    After(String),
}

fn stray_line(what: &str, output: &[u8]) -> String {
    let output = String::from_utf8_lossy(&output[..output.len().min(200)]);
    format!(
        "it has written {what}: {:?}; respond in order, one line each, and log to stderr",
        output.trim_end()
    )
}

/// A running program. Dropping this value stops the program.
#[derive(Debug)]
pub(super) struct Program {
    child: Child,
    output: ChildStdout,
    /// `None` once it is closed.
    errors: Option<ChildStderr>,
    received: Vec<u8>,
    has_closed_output: bool,
    last_error_line: String,
    /// Whether the program is told the sequences of its events.
    may_name: bool,
    has_named: bool,
    is_new: bool,
    /// Whether its last responses were named, or left it idle.
    has_caught_up: bool,
}

impl Program {
    /// Starts a program. `command` is the program and its arguments.
    pub(super) fn start(command: &[String], may_name: bool) -> io::Result<Self> {
        let (program, arguments) = command.split_first().ok_or(ErrorKind::NotFound)?;
        let mut child = Command::new(program)
            .args(arguments)
            .env_clear()
            .envs(VARIABLES.iter().filter_map(|key| Some((key, std::env::var_os(key)?))))
            // Otherwise a flushed log line could arrive alone, while Python holds the response back.
            .env("PYTHONUNBUFFERED", "1")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            // Ctrl-C in the terminal must reach only the server, which then stops the program.
            .process_group(0)
            .spawn()?;
        let (Some(input), Some(output), Some(errors)) =
            (&child.stdin, child.stdout.take(), child.stderr.take())
        else {
            unreachable!("they are piped")
        };
        for pipe in [input.as_fd(), output.as_fd(), errors.as_fd()] {
            fcntl_setfl(pipe, OFlags::NONBLOCK)?;
        }
        Ok(Self {
            child,
            output,
            errors: Some(errors),
            received: Vec::new(),
            has_closed_output: false,
            last_error_line: String::new(),
            may_name,
            has_named: false,
            is_new: true,
            has_caught_up: false,
        })
    }

    /// Sends the `lines` of `events`, and returns a line for each. `timeout` applies to each response.
    pub(super) fn ask(
        &mut self,
        mut lines: &[u8],
        events: &[Sequence],
        timeout: Duration,
    ) -> Result<Vec<u8>, Trouble> {
        let (mut responses, mut rest) = (Vec::new(), events);
        while !rest.is_empty() {
            let trouble = if responses.is_empty() { Trouble::Before } else { Trouble::After };
            self.begin(&mut lines, timeout).map_err(|reason| trouble(self.describe(reason)))?;
            // Among unnamed responses, a stray line could make up for a missing one. So they come singly.
            let (count, bytes) = match memchr::memchr(b'\n', lines) {
                Some(end) if !self.has_named => (1, end + 1),
                _ => (rest.len(), lines.len()),
            };
            self.exchange(&lines[..bytes], count, timeout)
                .and_then(|()| self.confirm(&rest[..count], &mut responses, timeout))
                .map_err(|reason| Trouble::After(self.describe(reason)))?;
            (lines, rest) = (&lines[bytes..], &rest[count..]);
        }
        Ok(responses)
    }

    /// Fails unless the program is ready for `lines`, and has written nothing since its last responses.
    fn begin(&mut self, lines: &mut &[u8], timeout: Duration) -> Result<(), String> {
        let mut sent_bytes = 0;
        if mem::take(&mut self.is_new) && self.may_name {
            // It need never be idle, so it shows that it has started by taking the first byte.
            sent_bytes = self.send(&lines[..1]);
            *lines = &lines[sent_bytes..];
            if !self.wait_until(timeout, Self::has_read_all) {
                return Err("it doesn't read its input; raise `timeout` if it is slow to start".to_owned());
            }
        } else if self.has_caught_up {
            self.receive(Duration::ZERO, false);
        } else if !self.wait_until(timeout, Self::is_idle) {
            return Err(NOT_IDLE.to_owned());
        }
        // A program such as `cat` may have echoed that byte.
        self.check_surplus(0, sent_bytes)?;
        if self.has_closed_output { Err(self.exit_reason()) } else { Ok(()) }
    }

    /// Writes and reads in turns, so that neither side blocks the other.
    fn exchange(&mut self, mut unsent: &[u8], count: usize, timeout: Duration) -> Result<(), String> {
        let (mut responses, mut searched_bytes, mut last_response) = (0, 0, Instant::now());
        while responses < count {
            unsent = &unsent[self.send(unsent)..];
            let Some(time_left) = timeout.checked_sub(last_response.elapsed()) else {
                return Err(
                    "it hasn't responded within `timeout`; flush a line for each event, if only `null`"
                        .to_owned(),
                );
            };
            self.receive(time_left, !unsent.is_empty());
            if let new @ 1.. = memchr::memchr_iter(b'\n', &self.received[searched_bytes..]).count() {
                (responses, last_response) = (responses + new, Instant::now());
            } else if self.has_closed_output {
                return Err(self.exit_reason());
            }
            searched_bytes = self.received.len();
            if searched_bytes > MAX_RESPONSE_BYTES {
                return Err(format!("its responses exceed {} MiB", MAX_RESPONSE_BYTES >> 20));
            }
        }
        if unsent.is_empty() { self.check_surplus(count, 0) } else { Err(self.surplus()) }
    }

    /// Moves the received lines to `into`, without their names, and fails unless they respond to `events`.
    fn confirm(&mut self, events: &[Sequence], into: &mut Vec<u8>, timeout: Duration) -> Result<(), String> {
        for (line, event) in self.received.split(|byte| *byte == b'\n').zip(events) {
            let line = line.trim_ascii();
            // serde would also take an array of two.
            let may_name = self.may_name && line.starts_with(b"{");
            let named = serde_json::from_slice::<Named<'_>>(line).ok().filter(|_| may_name);
            self.has_named |= named.is_some();
            into.extend_from_slice(match named {
                Some(it) if it.sequence == *event => it.response.get().as_bytes(),
                _ if self.has_named => {
                    return Err(stray_line("a line that doesn't name the next event", line));
                }
                _ if line.is_empty() || str::from_utf8(line).is_ok() && is_value(line) => line,
                _ => return Err(stray_line("a line that isn't JSON", line)),
            });
            into.push(b'\n');
        }
        let length = self.received.len();
        self.has_caught_up =
            self.has_named || self.wait_until(timeout, |it| it.received.len() > length || it.is_idle());
        self.check_surplus(events.len(), 0)?;
        self.received.clear();
        Ok(())
    }

    /// Fails if the program has written anything since its last responses.
    pub(super) fn check_quiet(&mut self) -> Result<(), Trouble> {
        self.receive(Duration::ZERO, false);
        self.check_surplus(0, 0).map_err(Trouble::Before)
    }

    /// Fails if more than `bytes`, or a further line, follow the first `count` lines.
    fn check_surplus(&self, count: usize, bytes: usize) -> Result<(), String> {
        let surplus = self.received.splitn(count + 1, |byte| *byte == b'\n').last().unwrap_or_default();
        if surplus.len() > bytes || surplus.contains(&b'\n') { Err(self.surplus()) } else { Ok(()) }
    }

    fn surplus(&self) -> String {
        stray_line("more lines than it has read", &self.received)
    }

    fn describe(&self, reason: String) -> String {
        if self.last_error_line.is_empty() { reason } else { format!("{reason}: {}", self.last_error_line) }
    }

    fn has_read_all(&self) -> bool {
        self.child.stdin.as_ref().is_none_or(|input| ioctl_fionread(input).unwrap_or(0) == 0)
    }

    fn is_idle(&self) -> bool {
        self.has_read_all() && is_idle(self.child.id())
    }

    /// Collects the output until `is_done` holds, or the output is closed. Returns false after `limit`.
    fn wait_until(&mut self, limit: Duration, is_done: impl Fn(&Self) -> bool) -> bool {
        let (began, mut rounds) = (Instant::now(), 0);
        while began.elapsed() < limit {
            rounds += 1;
            // The output is read afterwards, so that it has all that was written before.
            let is_done = is_done(self);
            self.receive(if is_done || rounds < YIELDS { Duration::ZERO } else { TICK }, false);
            if is_done || self.has_closed_output || self.received.len() > MAX_RESPONSE_BYTES {
                return true;
            }
            thread::yield_now();
        }
        false
    }

    /// Returns how many bytes the pipe has taken. If the program has closed it, its output shows the rest.
    fn send(&mut self, bytes: &[u8]) -> usize {
        self.child.stdin.as_mut().and_then(|input| input.write(bytes).ok()).unwrap_or(0)
    }

    /// Waits up to `limit` for output, or for room in the input, and reads what there is.
    fn receive(&mut self, limit: Duration, wants_room: bool) {
        let mut pipes = vec![PollFd::new(&self.output, PollFlags::IN)];
        pipes.extend(self.errors.iter().map(|it| PollFd::new(it, PollFlags::IN)));
        pipes
            .extend(self.child.stdin.iter().filter(|_| wants_room).map(|it| PollFd::new(it, PollFlags::OUT)));
        if poll(&mut pipes, Timespec::try_from(limit).ok().as_ref()) == Ok(0) {
            return;
        }
        let mut buffer = [0; 64 << 10];
        if let Some(Ok(length)) = self.errors.as_mut().map(|it| it.read(&mut buffer)) {
            self.errors.take_if(|_| length == 0);
            // It goes to the server's log. If that fails, there is nowhere to report the error.
            let _ = io::stderr().write_all(&buffer[..length]);
            if let Some(line) = String::from_utf8_lossy(&buffer[..length]).trim().lines().last() {
                self.last_error_line = line.chars().take(1_000).collect();
            }
        }
        if let Ok(length) = self.output.read(&mut buffer) {
            self.has_closed_output = length == 0;
            self.received.extend_from_slice(&buffer[..length]);
        }
    }

    fn exit_reason(&mut self) -> String {
        self.wait_for_exit()
            .map_or("it has closed its output".to_owned(), |status| format!("it has ended with {status}"))
    }

    /// Whether SIGTERM has ended the program.
    pub(super) fn was_terminated(&mut self) -> bool {
        matches!(self.child.try_wait(), Ok(Some(status)) if status.signal() == Some(Signal::TERM.as_raw()))
    }

    /// Waits up to [`GRACE_TIME`], and discards the output, on which the program could block.
    fn wait_for_exit(&mut self) -> Option<ExitStatus> {
        let began = Instant::now();
        loop {
            let status = self.child.try_wait().ok()?;
            self.receive(Duration::ZERO, false);
            self.received.clear();
            if status.is_some() || began.elapsed() >= GRACE_TIME {
                return status;
            }
            thread::sleep(TICK);
        }
    }
}

impl Drop for Program {
    fn drop(&mut self) {
        // The end of its input tells the program to exit.
        self.child.stdin = None;
        self.wait_for_exit();
        // Its own children may still be running.
        let _ = kill_process_group(Pid::from_child(&self.child), Signal::KILL);
        let _ = self.child.wait();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LONG: Duration = Duration::from_secs(60);

    fn shell(script: &str) -> Program {
        Program::start(&["sh", "-c", script].map(str::to_owned), false).expect("started")
    }

    fn ask(program: &mut Program, lines: &str) -> Result<String, Trouble> {
        let events: Vec<_> = (0..).take(lines.lines().count()).collect();
        let responses = program.ask(lines.as_bytes(), &events, LONG)?;
        Ok(String::from_utf8(responses).expect("UTF-8"))
    }

    #[test]
    fn program_answers_each_line_even_if_the_lines_fill_every_pipe() {
        let mut program = shell("exec cat");
        for lines in ["1\n2\n".to_owned(), "\n".to_owned(), format!("{:?}\n", "x".repeat(500_000)).repeat(4)]
        {
            assert_eq!(ask(&mut program, &lines).expect("answered"), lines);
        }
    }

    #[test]
    fn program_that_ends_says_why_and_whether_it_had_got_the_line() {
        let broken = ask(&mut shell("echo no such module >&2; exit 3"), "a\n");
        assert_eq!(
            broken,
            Err(Trouble::Before("it has ended with exit status: 3: no such module".to_owned()))
        );
        let mut terminated = shell("read line; kill $$");
        assert!(matches!(ask(&mut terminated, "a\n"), Err(Trouble::After(_))) && terminated.was_terminated());
    }

    #[test]
    fn program_that_answers_nothing_is_refused() {
        let nothing = shell("exec sleep 600").ask(b"a\n", &[0], Duration::from_millis(10));
        assert!(matches!(&nothing, Err(Trouble::Before(text)) if text.contains("`timeout`")), "{nothing:?}");
        let mut mute = shell("read line; echo 1; read line; read line");
        ask(&mut mute, "a\n").expect("answered");
        let nothing = mute.ask(b"b\n", &[1], Duration::from_secs(1));
        assert!(matches!(&nothing, Err(Trouble::After(text)) if text.contains("flush")), "{nothing:?}");
    }

    #[test]
    fn a_stray_line_is_no_answer() {
        let banner = ask(&mut shell("sleep 0.1; echo loaded; exec cat"), "a\n");
        assert!(matches!(&banner, Err(Trouble::Before(text)) if text.contains("loaded")), "{banner:?}");
        let noises = ["echo 7; sleep 0.1; echo 2", "echo 2; sleep 0.1; echo 7", "printf '2\\n7'"];
        // Behind `cat`, a process waits for input while another one is still working.
        for (before, noise) in ["", "cat |"].into_iter().flat_map(|before| noises.map(|it| (before, it))) {
            let mut program =
                shell(&format!("{before} (read line; echo 1; read line; {noise}; read line); exit"));
            assert_eq!(ask(&mut program, "a\n").expect("answered"), "1\n");
            let stray = ask(&mut program, "b\n");
            assert!(matches!(&stray, Err(Trouble::After(text)) if text.contains("more lines")), "{stray:?}");
        }
    }

    #[test]
    fn a_stray_line_makes_up_for_no_missing_one() {
        let mut program = shell("read a; echo 7; echo 1; read b; read c; echo 3; read d");
        let stray = ask(&mut program, "1\n2\n3\n");
        assert!(matches!(&stray, Err(Trouble::After(text)) if text.contains("more lines")), "{stray:?}");
    }

    /// The child's timer keeps the program from being idle.
    fn restless(script: &str, may_name: bool) -> Program {
        let command = ["sh", "-c", &format!("sleep 600 >&- 2>&- & {script}")].map(str::to_owned);
        Program::start(&command, may_name).expect("started")
    }

    #[test]
    fn a_program_that_is_never_idle_must_name_its_responses() {
        let second = Duration::from_secs(1);
        let refused = Err(Trouble::Before(NOT_IDLE.to_owned()));
        assert_eq!(restless("cat", false).ask(b"1\n", &[0], second), refused);
        let mut unnamed = restless("cat", true);
        assert_eq!(unnamed.ask(b"[0,1]\n", &[0], second).expect("it was silent"), b"[0,1]\n");
        assert_eq!(unnamed.ask(b"2\n", &[1], second), refused);

        let respond = r#"echo "{\"sequence\": $n, \"response\": [$n]}""#;
        let named = |noise: &str| restless(&format!("while read n; do {noise} {respond}; done"), true);
        assert_eq!(ask(&mut named(""), "0\n1\n").expect("answered"), "[0]\n[1]\n");
        for noise in ["echo {}; sleep 0.1;", "n=5;"] {
            for lines in ["0\n", "0\n1\n"] {
                let stray = ask(&mut named(noise), lines);
                assert!(matches!(&stray, Err(Trouble::After(text)) if text.contains("stderr")), "{stray:?}");
            }
        }
    }

    #[test]
    fn program_gets_no_secrets_of_the_server() {
        let script = r#"read line; echo \"$(env | cut -d= -f1)\""#;
        let names = ask(&mut shell(script), "a\n").expect("answered").replace('"', "");
        let is_known = |name: &str| {
            VARIABLES.contains(&name) || ["PWD", "SHLVL", "_", "OLDPWD", "PYTHONUNBUFFERED"].contains(&name)
        };
        assert!(names.split_whitespace().all(is_known), "{names}");
    }
}
