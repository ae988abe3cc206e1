//! The measurements. Each returns one result for a server, or nothing if the server lacks the feature.

use std::collections::VecDeque;
use std::io::{Read, Write};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::Outcome;
use crate::target::{Connection, Kind, MARK, Target, is_answered};

/// How long a closed loop runs.
const SLICE: Duration = Duration::from_millis(700);

/// The number of events in the replay.
const REPLAYED: usize = 1_000_000;

fn now() -> u128 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_nanos()
}

fn quantile(mut values: Vec<f64>, part: f64) -> f64 {
    values.sort_by(f64::total_cmp);
    values[((values.len() - 1) as f64 * part) as usize]
}

/// One client publishes an event, waits for the ack, and publishes the next. Returns the median in ms.
pub(crate) fn one_client(target: &Target) -> Outcome<Option<f64>> {
    let mut connection = Connection::new(target)?;
    let request = target.publish(1, now());
    let mut times = Vec::new();
    let started = Instant::now();
    while started.elapsed() < SLICE {
        let sent = Instant::now();
        connection.call(&request, 1)?;
        times.push(sent.elapsed().as_secs_f64() * 1e3);
    }
    Ok(Some(quantile(times, 0.5)))
}

pub(crate) fn many_clients(target: &Target) -> Outcome<Option<f64>> {
    closed_loop(target, 64, 1, SLICE).map(|rate| Some(rate / 1e3))
}

pub(crate) fn batches(target: &Target) -> Outcome<Option<f64>> {
    closed_loop(target, 4, 1000, SLICE).map(|rate| Some(rate / 1e3))
}

/// Runs clients that each publish `batch` events, wait for the response, and repeat. Returns events/s.
fn closed_loop(target: &Target, clients: usize, batch: usize, limit: Duration) -> Outcome<f64> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let request: &'static [u8] = target.publish(batch, now()).leak();
    let kind = target.kind;
    let streams = (0..clients).map(|_| target.connect()).collect::<Result<Vec<_>, _>>()?;
    runtime.block_on(async move {
        let started = Instant::now();
        let client = |stream: std::net::TcpStream| async move {
            stream.set_nonblocking(true).expect("a socket");
            let mut stream = tokio::net::TcpStream::from_std(stream).expect("in a runtime");
            let (mut events, mut answer) = (0, Vec::with_capacity(64 << 10));
            while started.elapsed() < limit {
                stream.write_all(request).await.expect("sent");
                answer.clear();
                while !is_answered(kind, &answer, batch).expect("accepted") {
                    assert!(stream.read_buf(&mut answer).await.expect("received") > 0, "closed");
                }
                events += batch;
            }
            events
        };
        let tasks: Vec<_> = streams.into_iter().map(|stream| tokio::spawn(client(stream))).collect();
        let mut events = 0;
        for task in tasks {
            events += task.await?;
        }
        Ok(events as f64 / started.elapsed().as_secs_f64())
    })
}

/// Publishes 2 M events in one streaming request, with acks arriving while it is sent. Returns M events/s.
pub(crate) fn one_stream(target: &Target) -> Outcome<Option<f64>> {
    if target.kind != Kind::Ours {
        return Ok(None);
    }
    let publish = target.publish(500, now());
    let lines = &publish[publish.len() - 500 * 129..];
    let chunk = [format!("{:x}\r\n", lines.len()).as_bytes(), lines, b"\r\n"].concat();
    let mut stream = target.connect()?;
    let mut answers = stream.try_clone()?;
    let started = Instant::now();
    stream.write_all(target.publish_stream().as_bytes())?;
    let reader = thread::spawn(move || {
        let (mut tail, mut part) = (Vec::new(), vec![0; 64 << 10]);
        while !tail.ends_with(b"0\r\n\r\n") {
            let length = answers.read(&mut part)?;
            if length == 0 {
                return Err(std::io::Error::other(String::from_utf8_lossy(&tail)));
            }
            tail.extend_from_slice(&part[..length]);
            tail.drain(..tail.len().saturating_sub(400));
        }
        Ok(String::from_utf8_lossy(&tail).into_owned())
    });
    for _ in 0..4000 {
        stream.write_all(&chunk)?;
    }
    stream.write_all(b"0\r\n\r\n")?;
    let end = reader.join().expect("no panic")?;
    let seconds = started.elapsed().as_secs_f64();
    if !end.contains("2000000") {
        return Err(format!("not all events were acknowledged: {end}").into());
    }
    Ok(Some(2.0 / seconds))
}

/// A time span: its start and end.
type Span = (u128, u128);

fn milliseconds((begin, end): Span) -> f64 {
    end.saturating_sub(begin) as f64 / 1e6
}

/// Returns the times from publishing each event to its arrival at a live reader, at 10,000 events/s.
fn live(target: &Target) -> Outcome<Vec<Span>> {
    const EVENTS: usize = 10_000;
    let mut reader = target.connect()?;
    reader.write_all(&target.follow())?;
    let kind = target.kind;
    let arrivals = thread::spawn(move || -> std::io::Result<Vec<Span>> {
        let (mut times, mut buffer, mut bytes) = (Vec::with_capacity(EVENTS), vec![0; 256 << 10], 0);
        while times.len() < EVENTS {
            bytes += reader.read(&mut buffer[bytes..])?;
            let arrived = now();
            if kind == Kind::Redis && buffer[..bytes].ends_with(b"\r\n") {
                // With Redis, each response needs a new request, which resumes at the id of the last event.
                let text = String::from_utf8_lossy(&buffer[..bytes]).into_owned();
                if let Some(id) = last_id(&text) {
                    let request = format!("XREAD BLOCK 0 STREAMS bench {id}\r\n");
                    reader.write_all(request.as_bytes())?;
                }
            }
            let mut rest = 0;
            for mark in memchr::memchr_iter(MARK, &buffer[..bytes]) {
                let Some(digits) = buffer[..bytes].get(mark + 1..mark + 20) else {
                    rest = bytes - mark;
                    break;
                };
                let sent: u128 = std::str::from_utf8(digits).expect("digits").parse().expect("a time");
                if sent > 0 {
                    times.push((sent, arrived));
                }
            }
            buffer.copy_within(bytes - rest..bytes, 0);
            bytes = rest;
        }
        Ok(times)
    });
    thread::sleep(Duration::from_millis(50));
    let mut idle = (0..32).map(|_| Connection::new(target)).collect::<Outcome<VecDeque<_>>>()?;
    let mut busy = VecDeque::new();
    let started = Instant::now();
    for number in 0..EVENTS as u32 {
        thread::sleep(
            (started + number * Duration::from_micros(100)).saturating_duration_since(Instant::now()),
        );
        // If the server falls behind, the time that the event has to wait counts towards its latency.
        let time = now();
        let mut connection: Connection = match idle.pop_front() {
            Some(connection) => connection,
            None => {
                let mut connection: Connection = busy.pop_front().expect("one of them");
                connection.receive(1)?;
                connection
            }
        };
        connection.send(&target.publish(1, time))?;
        busy.push_back(connection);
    }
    Ok(arrivals.join().expect("no panic")?)
}

/// Returns the periods in which the whole machine stalled, as a VM does when its host deschedules it. Only a
/// real-time thread can distinguish a stall from a busy machine. Returns `None` if the process may not create
/// real-time threads.
fn find_pauses(has_ended: &AtomicBool) -> Option<Vec<Span>> {
    let thread = std::fs::read_link("/proc/thread-self").ok()?;
    let chrt = Command::new("chrt").args(["--fifo", "--pid", "1"]).arg(thread.file_name()?).status();
    if !chrt.ok()?.success() {
        return None;
    }
    let (mut pauses, mut last) = (Vec::new(), now());
    while !has_ended.load(Ordering::Relaxed) {
        thread::sleep(Duration::from_micros(200));
        let span = (last, now());
        if milliseconds(span) > 1.0 {
            pauses.push(span);
        }
        last = span.1;
    }
    Some(pauses)
}

fn last_id(answer: &str) -> Option<&str> {
    answer.rsplit("\r\n").find(|line| {
        line.split_once('-').is_some_and(|(time, number)| {
            time.len() == 13 && time.bytes().chain(number.bytes()).all(|byte| byte.is_ascii_digit())
        })
    })
}

pub(crate) fn live_median(target: &Target) -> Outcome<Option<f64>> {
    Ok(Some(quantile(live(target)?.into_iter().map(milliseconds).collect(), 0.5)))
}

pub(crate) fn live_late(target: &Target) -> Outcome<Option<f64>> {
    Ok(Some(quantile(live(target)?.into_iter().map(milliseconds).collect(), 0.99)))
}

/// The same latency, excluding events that were hit by a stall of the machine.
pub(crate) fn live_late_without_pauses(target: &Target) -> Outcome<Option<f64>> {
    let has_ended = AtomicBool::new(false);
    let (times, pauses) = thread::scope(|scope| {
        let pauses = scope.spawn(|| find_pauses(&has_ended));
        let times = live(target);
        has_ended.store(true, Ordering::Relaxed);
        (times, pauses.join().expect("no panic"))
    });
    let (times, Some(pauses)) = (times?, pauses) else { return Ok(None) };
    let is_hit = |(begin, end): &Span| pauses.iter().any(|pause| *begin < pause.1 && pause.0 < *end);
    let times = times.into_iter().filter(|time| !is_hit(time)).map(milliseconds).collect();
    Ok(Some(quantile(times, 0.99)))
}

/// Reads the first million events. Returns M events/s.
pub(crate) fn replay(target: &Target) -> Outcome<Option<f64>> {
    let mut stream = target.connect()?;
    let mut part = vec![0; 256 << 10];
    let started = Instant::now();
    stream.write_all(&target.replay(REPLAYED))?;
    let mut events = 0;
    while events < REPLAYED {
        let length = stream.read(&mut part)?;
        if length == 0 {
            return Err(format!("only {events} events came").into());
        }
        events += memchr::memchr_iter(MARK, &part[..length]).count();
    }
    Ok(Some(events as f64 / 1e6 / started.elapsed().as_secs_f64()))
}

/// Publishes the events of the replay.
pub(crate) fn fill(target: &Target) -> Outcome<()> {
    let mut connection = Connection::new(target)?;
    let request = target.publish(1000, 0);
    for _ in 0..REPLAYED / 1000 {
        connection.call(&request, 1000)?;
    }
    Ok(())
}

pub(crate) fn memory(target: &Target) -> Outcome<Option<f64>> {
    target.memory().map(Some)
}

/// The CPU use of an idle server, in percent of one core.
pub(crate) fn processor(target: &Target) -> Outcome<Option<f64>> {
    let before = target.processor()?;
    thread::sleep(Duration::from_secs(1));
    Ok(Some((target.processor()? - before) as f64))
}
