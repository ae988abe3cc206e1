//! A child process that reads lines and writes one response line for each input line.
//!
//! One thread interleaves writing and reading at the program's pace, so that neither side blocks the other
//! and no backlog builds up.
//!
//! Responses are matched to input lines only by their order, so one stray line would shift all later
//! responses. Responses are therefore accepted only once the program is waiting for input again. It must not
//! have written more lines than it received. If nothing shows that the program is waiting, an extra line is
//! still noticed, but possibly after the responses were used.
//!
//! An [`InputThread`] is the program's thread that reads its standard input, as seen through `/proc`. While
//! that thread is blocked in a read, the program has written all its output. A program with an event loop
//! never blocks there, so it has none. A *banner* is what a program writes before it first reads its input.

use std::io::{self, ErrorKind, Read, Write};
use std::os::fd::AsFd;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Child, ChildStderr, ChildStdin, ChildStdout, Command, ExitStatus, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use disruptor_decode::is_value;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{OFlags, fcntl_setfl, fstat};
use rustix::io::ioctl_fionread;
use rustix::process::{Pid, Signal, kill_process_group};

use super::reader::InputThread;
use crate::util::log;

/// The maximum total size of the responses to a batch.
const MAX_RESPONSE_BYTES: usize = 64 << 20;

/// The number of bytes of the program's stderr that are kept.
const MAX_STDERR_BYTES: usize = 4 << 10;

/// How long a program may take to exit after its input is closed.
const EXIT_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a non-JSON line is treated as a possible log line, if no [`InputThread`] is known.
const SUSPICION_TIME: Duration = Duration::from_secs(1);

/// How long to search for an [`InputThread`] after the first responses, if the program was slow to start.
const SEARCH_TIMEOUT: Duration = Duration::from_millis(100);

/// How many times a wait for a known `InputThread` yields before it sleeps. The wait usually lasts only
/// microseconds.
const YIELDING_ROUNDS: u32 = 100;

/// The environment variables that programs inherit. Other variables could contain the server's secrets.
const VARIABLES: [&str; 8] = ["HOME", "LANG", "LC_ALL", "LOGNAME", "PATH", "TMPDIR", "TZ", "USER"];

/// Why a program didn't respond.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Trouble {
    /// The program couldn't start or hasn't read the events, so the events didn't cause the failure.
    EventsBlameless(String),
    /// The program has received the events, and then SIGTERM has ended it.
    Terminated(String),
    /// The program has received the events, so they may have caused the failure.
    EventsSuspect(String),
    /// The program has written too many lines. The extra lines may be a banner printed after a slow start.
    MaybeBanner(String),
}

/// A running program. Dropping this value stops the program.
#[derive(Debug)]
pub(super) struct Program {
    name: String,
    child: Child,
    /// `None` once the input is closed.
    input: Option<ChildStdin>,
    output: ChildStdout,
    errors: ChildStderr,
    /// The program's standard output that hasn't been consumed. `read_output` appends to it.
    received: Vec<u8>,
    /// The last bytes of the program's stderr.
    stderr_tail: Vec<u8>,
    /// The total number of bytes written to the program.
    written_bytes: u64,
    /// The part of `written_bytes` that precedes the current batch. It shows whether a program that fails has
    /// read any of the batch.
    bytes_before_batch: u64,
    /// The thread that reads the input, if one was seen.
    input_thread: Option<InputThread>,
    /// Whether the program may still have been starting when it received the current lines.
    may_be_starting: bool,
    /// Whether a line that isn't JSON has proved to be a response.
    responds_with_text: bool,
}

/// The result of polling a pipe.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Arrival {
    Nothing,
    Some,
    End,
}

/// How far the lines of a batch had got when its last response arrived.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Intake {
    /// Some of them weren't written to the pipe yet.
    Unsent,
    /// All were written, but the program hadn't begun to read the last one.
    Unread,
    /// The program had at least begun to read the last one.
    Read,
}

impl Program {
    /// Starts a program. `command` is the program and its arguments.
    pub(super) fn start(name: &str, command: &[String]) -> Result<Self, Trouble> {
        let broken = |error: io::Error| {
            Trouble::EventsBlameless(format!("cannot start the program `{name}`: {error}"))
        };
        let [program, arguments @ ..] = command else {
            return Err(Trouble::EventsBlameless(format!("the program `{name}` has no command")));
        };
        let variables = VARIABLES.iter().filter_map(|key| Some((key, std::env::var_os(key)?)));
        let mut child = Command::new(program)
            .args(arguments)
            .env_clear()
            .envs(variables)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            // Use a separate process group, so that Ctrl-C in the terminal reaches only the server. The
            // server then stops the program.
            .process_group(0)
            .spawn()
            .map_err(broken)?;
        let input = child.stdin.take().expect("it is piped");
        let output = child.stdout.take().expect("it is piped");
        let errors = child.stderr.take().expect("it is piped");
        for pipe in [input.as_fd(), output.as_fd(), errors.as_fd()] {
            fcntl_setfl(pipe, OFlags::NONBLOCK).map_err(|error| broken(error.into()))?;
        }
        Ok(Self {
            name: name.to_owned(),
            child,
            input: Some(input),
            output,
            errors,
            received: Vec::new(),
            stderr_tail: Vec::new(),
            written_bytes: 0,
            bytes_before_batch: 0,
            input_thread: None,
            may_be_starting: true,
            responds_with_text: false,
        })
    }

    /// Waits up to `limit` for the program to start reading its input. Discards its banner, which is whatever
    /// it writes before that.
    ///
    /// `is_full_timeout` means that `limit` is all the time that the program gets to start.
    pub(super) fn skip_banner(&mut self, limit: Duration, is_full_timeout: bool) -> Result<(), Trouble> {
        let deadline = Instant::now() + limit;
        loop {
            self.wait_for_idle_or_output(deadline)?;
            if self.received.is_empty() {
                break;
            }
            self.discard_banner();
            if Instant::now() >= deadline {
                break;
            }
        }
        // If the program may still be starting, extra output during the first batch may be a late banner.
        let was_seen_reading = self.input_thread.is_some();
        self.may_be_starting = !was_seen_reading && !is_full_timeout;
        Ok(())
    }

    /// Discards the output so far, and logs its beginning.
    fn discard_banner(&mut self) {
        let name = &self.name;
        let banner = quote(&std::mem::take(&mut self.received));
        log(format_args!("ignoring {banner}, which the program `{name}` wrote before its first event"));
    }

    /// Fails if the program has written anything since its last responses.
    pub(super) fn check_quiet(&mut self) -> Result<(), Trouble> {
        self.read_output()?;
        let may_be_from_earlier_batch = true;
        if self.received.is_empty() {
            Ok(())
        } else {
            Err(self.stray_line_trouble(may_be_from_earlier_batch))
        }
    }

    /// Returns the error for a program that has written more lines than it received.
    /// `may_be_from_earlier_batch` means that the extra line may stem from a batch before the current one.
    fn stray_line_trouble(&self, may_be_from_earlier_batch: bool) -> Trouble {
        let name = &self.name;
        let output = quote(&self.received);
        let reason = format!(
            "the program `{name}` was stopped: it wrote more lines than it received, including {output}; \
             only responses may go to its standard output"
        );
        if may_be_from_earlier_batch {
            let reason = format!("{reason}. Earlier responses may have been matched to the wrong events");
            // Log the error, because it would otherwise be lost: no dead letter records it, and the stage's
            // next error overwrites it in the status.
            log(format_args!("{reason}"));
            Trouble::EventsBlameless(reason)
        } else if self.may_be_starting {
            // The extra line may be a start-up message.
            Trouble::MaybeBanner(reason)
        } else {
            Trouble::EventsSuspect(reason)
        }
    }

    /// Returns the number of bytes that the program hasn't read yet.
    fn unread_input_bytes(&self) -> u64 {
        self.input.as_ref().and_then(|input| ioctl_fionread(input).ok()).unwrap_or(0)
    }

    /// Waits until the program blocks on its input, writes output or exits, but not beyond the deadline. Any
    /// output is appended to `self.received`.
    fn wait_for_idle_or_output(&mut self, deadline: Instant) -> Result<(), Trouble> {
        for round in 0_u32.. {
            // Check for idleness before reading. Otherwise the program could write and go idle between the
            // two calls, and its output would be missed.
            let was_idle = self.is_idle();
            let arrival = self.read_output()?;
            if was_idle || arrival != Arrival::Nothing {
                break;
            }
            // `input_thread` is the program's thread that reads its input. If that thread is known, the wait
            // usually lasts only microseconds, so don't sleep at first.
            if self.input_thread.is_some() && round < YIELDING_ROUNDS {
                thread::yield_now();
                continue;
            }
            // The thread is unknown, or hasn't blocked quickly. Search all of the program's threads.
            let is_blocked = self.update_input_thread();
            if is_blocked && self.unread_input_bytes() == 0 {
                // The program may have written something just before it blocked.
                self.read_output()?;
                break;
            }
            // No pipe signals that the program has blocked, so sleep briefly and look again.
            let had_time_left = self.back_off(round, deadline)?;
            if !had_time_left {
                // Forget the thread that was watched, because it may be the wrong one.
                self.input_thread = None;
                break;
            }
        }
        Ok(())
    }

    /// Whether the program has handled all of its input: the pipe is empty, and the thread that reads it is
    /// blocked waiting for more. Returns false if that thread isn't known.
    fn is_idle(&self) -> bool {
        // Check the pipe first. Otherwise the thread could take the last input between the two checks, and
        // would seem idle while it handles that input.
        self.unread_input_bytes() == 0 && self.input_thread.as_ref().is_some_and(InputThread::is_reading)
    }

    /// Remembers a thread that is blocked on the input right now. Returns false if there is none.
    fn update_input_thread(&mut self) -> bool {
        let Some(blocked_thread) = self.find_input_thread() else { return false };
        self.input_thread = Some(blocked_thread);
        true
    }

    /// Waits for output for 1 to 20 ms, longer as the caller's `round` grows. Returns false, without waiting,
    /// if the deadline has passed.
    fn back_off(&self, round: u32, deadline: Instant) -> Result<bool, Trouble> {
        // If the caller yields at first, the first `round` here is `YIELDING_ROUNDS`. The `%` maps that to 0,
        // so that the first delay is still short.
        let sleeping_round = round % YIELDING_ROUNDS;
        let delay = Duration::from_millis(u64::from(sleeping_round).clamp(1, 20));
        let wake_up = deadline.min(Instant::now() + delay);
        let has_more_to_send = false;
        let has_waited = self.poll_pipes(has_more_to_send, wake_up)?;
        // There was no wait if `wake_up` had already passed, but `deadline` may still be ahead.
        Ok(has_waited || Instant::now() < deadline)
    }

    /// Searches for a thread that is blocked on the program's input right now.
    fn find_input_thread(&self) -> Option<InputThread> {
        let pipe = fstat(self.input.as_ref()?).ok()?;
        InputThread::find(self.child.id(), pipe.st_ino)
    }

    /// Writes `lines`, a batch of `count` lines, to the program, and returns one response per line. `timeout`
    /// applies to each response separately.
    ///
    /// Fails if it notices a *stray line*, which is output that responds to no line. Responses are matched to
    /// lines by their order, so a stray line would shift all later responses.
    pub(super) fn ask(
        &mut self,
        lines: &[u8],
        count: usize,
        timeout: Duration,
    ) -> Result<Vec<Vec<u8>>, Trouble> {
        // Output before the batch is a stray line, unless the program may still be starting.
        if !self.may_be_starting {
            self.check_quiet()?;
        }
        let had_earlier_batch = self.written_bytes > 0;
        // `input_thread` is set if a thread of the program was seen waiting for more input. If it is `None`,
        // the program may not have finished the earlier batch, and may still write a stray line for it.
        let may_be_from_earlier_batch = had_earlier_batch && self.input_thread.is_none();
        self.bytes_before_batch = self.written_bytes;
        let sent_bytes = self.exchange(lines, count, timeout)?;
        // Measure at once how much of the batch the program has read, before it reads on. If it has given all
        // responses without reading all lines, one of the responses may be a stray line.
        let intake = self.measure_intake(lines, sent_bytes);
        let Some(responses) = self.split_responses(count) else {
            return Err(self.stray_line_trouble(may_be_from_earlier_batch));
        };
        let has_stray_line = self.watch_for_stray_line(&responses, intake, timeout)?;
        if has_stray_line {
            return Err(self.stray_line_trouble(may_be_from_earlier_batch));
        }
        self.received.clear();
        self.may_be_starting = false;
        Ok(responses)
    }

    /// Returns how much of the batch `lines` the program has read. The batch's first `sent_bytes` bytes were
    /// written to the pipe.
    fn measure_intake(&self, lines: &[u8], sent_bytes: usize) -> Intake {
        if sent_bytes < lines.len() {
            Intake::Unsent
        } else if self.has_begun_last_line(lines) {
            Intake::Read
        } else {
            Intake::Unread
        }
    }

    /// Returns the lines of the output, or `None` if anything follows the first `count` lines.
    fn split_responses(&self, count: usize) -> Option<Vec<Vec<u8>>> {
        let mut responses: Vec<_> = self.received.split(|byte| *byte == b'\n').map(<[u8]>::to_vec).collect();
        let after_last_newline = responses.pop().unwrap_or_default();
        let has_surplus = responses.len() > count || !after_last_newline.is_empty();
        if has_surplus { None } else { Some(responses) }
    }

    /// Waits for the program to finish a batch for which all `responses` have arrived. Returns true if the
    /// program turns out to have written a stray line, which is output that responds to no input line.
    /// `intake` is how much of the batch it had read when the last response arrived.
    fn watch_for_stray_line(
        &mut self,
        responses: &[Vec<u8>],
        intake: Intake,
        timeout: Duration,
    ) -> Result<bool, Trouble> {
        let response_bytes = self.received.len();
        self.wait_for_extra_output(responses, intake, timeout)?;
        let has_written_more = self.received.len() > response_bytes;
        // The program can't have answered a line that it hasn't read. So if a part of the batch is still
        // unread, one of the `responses` is a stray line.
        Ok(has_written_more || self.is_still_unread(intake))
    }

    /// Whether a part of the batch is still unread. `intake` is how much the program had read when the
    /// batch's last response arrived.
    fn is_still_unread(&self, intake: Intake) -> bool {
        match intake {
            // The server stops sending at the last response, so the unsent part stays unread.
            Intake::Unsent => true,
            Intake::Unread => self.unread_input_bytes() > 0,
            Intake::Read => false,
        }
    }

    /// Whether the program has started to read the last of `lines`, which have all been written. The input
    /// then counts as read, because a streaming JSON parser may respond without reading the final newline.
    fn has_begun_last_line(&self, lines: &[u8]) -> bool {
        let without_final_newline = &lines[..lines.len() - 1];
        let last_line_start = match memchr::memrchr(b'\n', without_final_newline) {
            Some(previous_newline) => previous_newline + 1,
            None => 0,
        };
        let last_line_bytes = lines.len() - last_line_start;
        self.unread_input_bytes() < last_line_bytes as u64
    }

    /// Writes and reads in turns, until at least `count` lines have arrived in `self.received`. Each new line
    /// restarts the `timeout`. Returns how many bytes of `lines` were written.
    fn exchange(&mut self, lines: &[u8], count: usize, timeout: Duration) -> Result<usize, Trouble> {
        let mut sent_bytes = 0;
        let mut received_lines = 0;
        let mut searched_bytes = 0;
        let mut deadline = Instant::now() + timeout;
        while received_lines < count {
            sent_bytes += self.write(&lines[sent_bytes..])?;
            let has_more_to_send = sent_bytes < lines.len();
            let arrival = self.read_output()?;
            let new_lines = memchr::memchr_iter(b'\n', &self.received[searched_bytes..]).count();
            searched_bytes = self.received.len();
            if new_lines > 0 {
                received_lines += new_lines;
                deadline = Instant::now() + timeout;
            } else if arrival == Arrival::End {
                return Err(self.exit_trouble());
            } else if arrival == Arrival::Nothing {
                let had_time_left = self.poll_pipes(has_more_to_send, deadline)?;
                if !had_time_left {
                    return Err(self.timeout_trouble(timeout));
                }
            }
            if self.received.len() > MAX_RESPONSE_BYTES {
                return Err(
                    self.suspect_events(&format!("its response exceeds {} MiB", MAX_RESPONSE_BYTES >> 20))
                );
            }
        }
        Ok(sent_bytes)
    }

    /// Returns the trouble for a program that hasn't responded in time. The current events are blamed only if
    /// the program has read any of them.
    fn timeout_trouble(&self, timeout: Duration) -> Trouble {
        let reason = format!("it hasn't responded for {}", humantime::format_duration(timeout));
        if self.has_read_from_batch() {
            self.suspect_events(&format!("{reason}; does it flush its output after each line?"))
        } else {
            let text = format!("the program `{}` doesn't read its input: {reason}", self.name);
            Trouble::EventsBlameless(text + "; raise `timeout` if it takes that long to start")
        }
    }

    /// Waits for extra output after a batch's `responses`, if the wait is worth its cost. Extra output would
    /// show that one of the `responses` is really something else, such as a log line.
    ///
    /// `intake` is how much of the batch the program had read when the last response arrived.
    fn wait_for_extra_output(
        &mut self,
        responses: &[Vec<u8>],
        intake: Intake,
        timeout: Duration,
    ) -> Result<(), Trouble> {
        // Responding before the whole batch is read is suspicious, and justifies a full wait.
        let had_input_left = intake != Intake::Read;
        // If the program's thread that reads the input is known, the wait ends as soon as that thread blocks.
        let is_wait_cheap = self.input_thread.is_some();
        if had_input_left || is_wait_cheap {
            return self.watch_output_for(timeout);
        }
        // Nothing shows when the program is done, so a wait may take its full time. Wait only briefly, and
        // only in the two cases below.
        let is_first_text = !self.responds_with_text && responses.iter().any(|response| is_text(response));
        if is_first_text {
            // The first line that isn't JSON might be a log line, with the real response still to come. If
            // more output follows, the program is stopped. Otherwise it does respond with text, and later
            // text needs no wait.
            self.responds_with_text = true;
            return self.watch_output_for(SUSPICION_TIME.min(timeout));
        }
        if self.may_be_starting {
            // The program was slow to start. This wait searches again for its `input_thread`.
            return self.watch_output_for(SEARCH_TIMEOUT);
        }
        Ok(())
    }

    /// Waits up to `limit` until the program is idle or writes output. Does nothing if `limit` is zero.
    fn watch_output_for(&mut self, limit: Duration) -> Result<(), Trouble> {
        if limit.is_zero() { Ok(()) } else { self.wait_for_idle_or_output(Instant::now() + limit) }
    }

    /// Writes as much as the pipe accepts without blocking, and returns the number of bytes.
    fn write(&mut self, bytes: &[u8]) -> Result<usize, Trouble> {
        let Some(input) = &mut self.input else { return Ok(0) };
        if bytes.is_empty() {
            return Ok(0);
        }
        match input.write(bytes) {
            Ok(written) => {
                self.written_bytes += written as u64;
                Ok(written)
            }
            Err(error) if [ErrorKind::WouldBlock, ErrorKind::Interrupted].contains(&error.kind()) => Ok(0),
            // The program has closed its input, but its responses may still be in the output pipe. Don't fail
            // here: `exchange` fails if the output ends too early.
            Err(error) if error.kind() == ErrorKind::BrokenPipe => Ok(0),
            Err(error) => Err(self.suspect_events(&error.to_string())),
        }
    }

    /// Reads once from each of the program's pipes, without blocking. Appends its stdout to `self.received`,
    /// and keeps the end of its stderr for error messages. The result describes only stdout.
    fn read_output(&mut self) -> Result<Arrival, Trouble> {
        let mut buffer = [0; 64 << 10];
        if let Ok(read_bytes) = self.errors.read(&mut buffer)
            && read_bytes > 0
        {
            // Also copy stderr to the server's log. If that fails, there is nowhere to report the error.
            let _ = io::stderr().write_all(&buffer[..read_bytes]);
            self.stderr_tail.extend_from_slice(&buffer[..read_bytes]);
            let excess_bytes = self.stderr_tail.len().saturating_sub(MAX_STDERR_BYTES);
            self.stderr_tail.drain(..excess_bytes);
        }
        match self.output.read(&mut buffer) {
            Ok(0) => Ok(Arrival::End),
            Ok(read_bytes) => {
                self.received.extend_from_slice(&buffer[..read_bytes]);
                Ok(Arrival::Some)
            }
            Err(error) if [ErrorKind::WouldBlock, ErrorKind::Interrupted].contains(&error.kind()) => {
                Ok(Arrival::Nothing)
            }
            Err(error) => Err(self.suspect_events(&error.to_string())),
        }
    }

    /// Waits until the program writes, but not beyond the deadline. With `has_more_to_send`, room in the
    /// program's input ends the wait too. Returns false only if the deadline had passed before the call.
    fn poll_pipes(&self, has_more_to_send: bool, deadline: Instant) -> Result<bool, Trouble> {
        let left = deadline.saturating_duration_since(Instant::now());
        if left.is_zero() {
            return Ok(false);
        }
        let mut pipes =
            vec![PollFd::new(&self.output, PollFlags::IN), PollFd::new(&self.errors, PollFlags::IN)];
        if has_more_to_send && let Some(input) = &self.input {
            pipes.push(PollFd::new(input, PollFlags::OUT));
        }
        let limit = Timespec { tv_sec: left.as_secs() as i64, tv_nsec: left.subsec_nanos().into() };
        match poll(&mut pipes, Some(&limit)) {
            // If a pipe has an error, the next read detects it.
            Ok(_) | Err(rustix::io::Errno::INTR) => {}
            Err(error) => return Err(self.suspect_events(&error.to_string())),
        }
        let has_closed = |pipe: &PollFd<'_>| pipe.revents().contains(PollFlags::HUP);
        let (stdout, stderr) = (&pipes[0], &pipes[1]);
        if has_closed(stderr) && !has_closed(stdout) {
            // With stderr closed, `poll` returns at once, although the program may still respond. Sleep, so
            // that the caller doesn't spin.
            thread::sleep(Duration::from_millis(1));
        }
        Ok(true)
    }

    fn suspect_events(&self, reason: &str) -> Trouble {
        Trouble::EventsSuspect(format!(
            "the program `{}` was stopped: {reason}{}",
            self.name,
            self.stderr_suffix()
        ))
    }

    /// Returns the trouble for a program that has closed its output, after a short wait for its exit status.
    /// The current events can be the cause only if the program has read any of them.
    fn exit_trouble(&mut self) -> Trouble {
        let status = self.wait_for_exit();
        let was_terminated = status.is_some_and(|status| status.signal() == Some(Signal::TERM.as_raw()));
        let details = status.map_or_else(|| "it has closed its output".to_owned(), describe_exit);
        let text = format!("the program `{}` has exited: {details}{}", self.name, self.stderr_suffix());
        match (self.has_read_from_batch(), was_terminated) {
            (false, _) => Trouble::EventsBlameless(text),
            (true, true) => Trouble::Terminated(text),
            (true, false) => Trouble::EventsSuspect(text),
        }
    }

    /// Whether the program has read any of the current lines. If it hasn't, the lines can't have caused the
    /// failure.
    fn has_read_from_batch(&self) -> bool {
        let read_in_all_batches = self.written_bytes.saturating_sub(self.unread_input_bytes());
        read_in_all_batches > self.bytes_before_batch
    }

    /// Returns the last line of the program's stderr as `: LINE`, to end an error message, or an empty
    /// string.
    fn stderr_suffix(&self) -> String {
        let stderr = String::from_utf8_lossy(&self.stderr_tail);
        stderr.lines().rfind(|line| !line.trim().is_empty()).map_or(String::new(), |line| format!(": {line}"))
    }

    /// Waits up to [`EXIT_TIMEOUT`] for the program to exit, and discards its output. Returns its status if
    /// it has exited.
    fn wait_for_exit(&mut self) -> Option<ExitStatus> {
        let deadline = Instant::now() + EXIT_TIMEOUT;
        while Instant::now() < deadline {
            // Keep draining the output, because the program can't exit while it is blocked on a full pipe.
            let _ = self.read_output();
            self.received.clear();
            match self.child.try_wait() {
                Ok(None) => thread::sleep(Duration::from_millis(1)),
                Ok(status) => return status,
                Err(_) => break,
            }
        }
        None
    }
}

/// Whether a response is neither blank nor JSON.
fn is_text(response: &[u8]) -> bool {
    let response = response.trim_ascii();
    !response.is_empty() && !is_value(response)
}

/// Returns the beginning of a program's output, for a message.
fn quote(output: &[u8]) -> String {
    let text = String::from_utf8_lossy(&output[..output.len().min(200)]);
    format!("{:?}", text.trim_end())
}

fn describe_exit(status: ExitStatus) -> String {
    match (status.code(), status.signal()) {
        (Some(code), _) => format!("exit code {code}"),
        (None, Some(signal)) => format!("signal {signal}"),
        (None, None) => status.to_string(),
    }
}

/// Stops the program, after closing its input.
impl Drop for Program {
    fn drop(&mut self) {
        // Close the program's input, which tells it to exit.
        self.input = None;
        self.wait_for_exit();
        // Kill the whole process group, because the program's child processes may still be running.
        let _ = kill_process_group(Pid::from_child(&self.child), Signal::KILL);
        let _ = self.child.wait();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LONG: Duration = Duration::from_secs(60);

    fn shell(script: &str) -> Program {
        let mut program = Program::start("test", &["sh", "-c", script].map(str::to_owned)).expect("started");
        program.skip_banner(LONG, true).expect("it starts");
        program
    }

    fn ask(program: &mut Program, lines: &str) -> Result<Vec<String>, Trouble> {
        let responses = program.ask(lines.as_bytes(), lines.lines().count(), LONG)?;
        Ok(responses.into_iter().map(|it| String::from_utf8(it).expect("UTF-8")).collect())
    }

    #[test]
    fn program_answers_each_line_even_if_the_lines_fill_every_pipe() {
        let mut program = shell("exec cat");
        assert_eq!(ask(&mut program, "a\nb\n").expect("answered"), ["a", "b"]);
        let long = format!("{}\n", "x".repeat(500_000));
        let responses = ask(&mut program, &long.repeat(4)).expect("answered");
        assert_eq!(responses, [long.trim_end(); 4]);
    }

    #[test]
    fn program_that_ends_says_why_and_whether_it_had_read_the_line() {
        let end = |script| ask(&mut shell(script), "a\n").expect_err("it ends");
        let broken = end("echo no such module >&2; exit 3");
        let text = "the program `test` has exited: exit code 3: no such module";
        assert_eq!(broken, Trouble::EventsBlameless(text.to_owned()));
        let failed = end("read line; kill -9 $$");
        assert_eq!(failed, Trouble::EventsSuspect("the program `test` has exited: signal 9".to_owned()));
        let terminated = end("read line; kill $$");
        assert_eq!(terminated, Trouble::Terminated("the program `test` has exited: signal 15".to_owned()));
    }

    #[test]
    fn program_that_answers_too_much_or_nothing_is_refused() {
        let more = ask(&mut shell("read line; printf 'a\\nb\\n'; read line"), "a\n");
        assert!(
            matches!(&more, Err(Trouble::EventsSuspect(text)) if text.contains("more lines")),
            "{more:?}"
        );
        let mut deaf = Program::start("test", &["sleep", "600"].map(str::to_owned)).expect("started");
        let nothing = deaf.ask(b"a\n", 1, Duration::from_millis(10));
        assert!(
            matches!(&nothing, Err(Trouble::EventsBlameless(text)) if text.contains("`timeout`")),
            "{nothing:?}"
        );
        let mut silent = shell("read line; read line");
        silent.write(b"a\n").expect("written");
        silent.wait_for_idle_or_output(Instant::now() + LONG).expect("it reads the line");
        assert!(silent.has_read_from_batch());
    }

    #[test]
    fn banner_is_skipped_and_a_stray_line_is_no_answer() {
        // The loop runs in a child process, as under a wrapper script.
        let script = "sleep 0.1; echo loading; echo loaded; (while read line; do \
                      [ $line = b ] && { echo 7; sleep 0.1; }; echo $line; done); exit";
        let mut program = shell(script);
        assert_eq!(ask(&mut program, "a\n").expect("answered"), ["a"]);
        let stray = ask(&mut program, "b\n");
        assert!(
            matches!(&stray, Err(Trouble::EventsSuspect(text)) if text.contains(r#""7\nb""#)),
            "{stray:?}"
        );
    }

    #[test]
    fn line_between_batches_is_noticed_and_blames_no_event() {
        let mut program = shell("read line; echo a; read line; echo late; read line");
        ask(&mut program, "a\n").expect("answered");
        program.write(b"go\n").expect("written");
        program.poll_pipes(false, Instant::now() + LONG).expect("it writes");
        let late = ask(&mut program, "b\n");
        assert!(
            matches!(&late, Err(Trouble::EventsBlameless(text)) if text.contains("wrong events")),
            "{late:?}"
        );
    }

    #[test]
    fn program_gets_no_secrets_of_the_server() {
        let names = ask(&mut shell("read line; env | cut -d= -f1 | sort | tr '\\n' ' '; echo"), "a\n");
        let names = names.expect("answered").concat();
        let is_known =
            |name: &str| VARIABLES.contains(&name) || ["PWD", "SHLVL", "_", "OLDPWD"].contains(&name);
        assert!(names.split_whitespace().all(is_known), "{names}");
    }
}
