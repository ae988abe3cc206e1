//! The reference server, a simple implementation that a team could write in an afternoon. It stores a stream
//! of lines received over HTTP, using axum, one preallocated file and one `fdatasync` per batch. Usage:
//! `reference ADDRESS FILE`
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, mpsc};

use axum::body::{Body, Bytes};
use axum::extract::{Query, State};
use axum::serve::ListenerExt;
use axum::{Router, routing::post};
use tokio::sync::{broadcast, oneshot};
use tokio_stream::StreamExt;
use tokio_stream::wrappers::BroadcastStream;

const SIZE: u64 = 1 << 29;

struct Log {
    file: File,
    end: AtomicU64,
    writer: mpsc::Sender<(Bytes, oneshot::Sender<u64>)>,
    live: broadcast::Sender<Bytes>,
}

/// Accepts one or more lines. Once they are on disk, responds with the total number of events.
async fn publish(State(log): State<Arc<Log>>, lines: Bytes) -> String {
    let (done, committed) = oneshot::channel();
    log.writer.send((lines, done)).expect("the writer runs");
    committed.await.expect("the writer answers").to_string()
}

/// Sends all events so far, or the live ones.
async fn read(State(log): State<Arc<Log>>, Query(query): Query<Vec<(String, String)>>) -> Body {
    if query.iter().any(|(name, value)| name == "follow" && value == "true") {
        return Body::from_stream(BroadcastStream::new(log.live.subscribe()));
    }
    let (chunks, body) = tokio::sync::mpsc::channel(4);
    tokio::task::spawn_blocking(move || {
        let end = log.end.load(SeqCst);
        for at in (0..end).step_by(256 << 10) {
            let mut chunk = vec![0; (end - at).min(256 << 10) as usize];
            log.file.read_exact_at(&mut chunk, at)?;
            let _ = chunks.blocking_send(Ok::<_, io::Error>(Bytes::from(chunk)));
        }
        Ok::<_, io::Error>(())
    });
    Body::from_stream(tokio_stream::wrappers::ReceiverStream::new(body).map(|chunk| chunk))
}

/// Writes all pending lines, syncs once, and responds.
fn write(log: &Log, requests: &mpsc::Receiver<(Bytes, oneshot::Sender<u64>)>) {
    let (mut batch, mut waiting, mut events) = (Vec::new(), Vec::new(), 0);
    while let Ok(first) = requests.recv() {
        for (lines, done) in std::iter::once(first).chain(requests.try_iter()) {
            events += lines.iter().filter(|byte| **byte == b'\n').count() as u64;
            batch.extend_from_slice(&lines);
            waiting.push((done, events));
        }
        let at = log.end.load(SeqCst);
        log.file.write_all_at(&batch, at).expect("written");
        log.file.sync_data().expect("synced");
        log.end.store(at + batch.len() as u64, SeqCst);
        waiting.drain(..).for_each(|(done, events)| _ = done.send(events));
        let _ = log.live.send(Bytes::from(std::mem::take(&mut batch)));
    }
}

#[tokio::main]
async fn main() -> io::Result<()> {
    let [address, path] = std::env::args().skip(1).collect::<Vec<_>>().try_into().expect("two arguments");
    let file = File::options().create(true).truncate(true).read(true).write(true).open(path)?;
    (0..SIZE >> 20).try_for_each(|mib| file.write_all_at(&vec![0; 1 << 20], mib << 20))?;
    file.sync_all()?;
    let (writer, requests) = mpsc::channel();
    let log = Arc::new(Log { file, end: AtomicU64::new(0), writer, live: broadcast::channel(1024).0 });
    let state = Arc::clone(&log);
    std::thread::spawn(move || write(&log, &requests));
    let routes = Router::new().route("/events", post(publish).get(read)).with_state(state);
    let listener = tokio::net::TcpListener::bind(address).await?;
    axum::serve(listener.tap_io(|stream| stream.set_nodelay(true).expect("TCP")), routes).await
}
