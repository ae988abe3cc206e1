//! Compares calls to `examples/ledger` with publishing the same JSON to a plain pipeline of the same server.
//! Each call also emits an output event, which the server syncs to a second journal.

use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use testkit::Process;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::{Outcome, print_rounds};

const CLIENTS: usize = 64;
const TRANSFER: &str = r#"{"from": "bank", "to": "ben", "amount": 5}"#;

pub(crate) fn compare(directory: &Path, rounds: usize, scale: f64) -> Outcome<()> {
    let config = directory.join("server.toml");
    std::fs::write(&config, "[[pipelines]]\nname = \"plain\"\n")?;
    let mut command = Command::new(std::env::current_exe()?.with_file_name("ledger"));
    command.args(["--bind", "127.0.0.1:0", "--data"]).arg(directory.join("data")).arg("--config").arg(config);
    let (_ledger, address) = Process::serve(&mut command);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build()?;
    println!("{:44} {:>10} {:>10}   calls / publishing", "", "publishing", "calls");
    for (name, has_keys) in [("64 clients: k/s", false), ("64 clients, with Idempotency-Key: k/s", true)] {
        print_rounds(name, rounds, |round| {
            let mut rates = [0.0; 2];
            for side in [round % 2, 1 - round % 2] {
                let (route, keys) = (["plain/events", "ledger/call"][side], has_keys.then_some(round));
                rates[side] =
                    runtime.block_on(closed_loop(address, route, keys, Duration::from_secs_f64(scale)))?;
            }
            Ok(rates)
        })?;
    }
    Ok(())
}

/// Each client sends a request, waits for the response, and continues. Returns thousands of responses per
/// second. `keys` is the prefix of the idempotency keys, if the requests have keys.
async fn closed_loop(address: SocketAddr, route: &str, keys: Option<usize>, limit: Duration) -> Outcome<f64> {
    let head: Arc<str> = Arc::from(format!(
        "POST /api/v1/disruptor/{route} HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\n\
         Content-Length: {}\r\n",
        TRANSFER.len()
    ));
    let mut streams = Vec::new();
    for _ in 0..CLIENTS {
        streams.push(TcpStream::connect(address).await?);
    }
    let started = Instant::now();
    let client = |(client, mut stream): (usize, TcpStream)| {
        let head = Arc::clone(&head);
        tokio::spawn(async move {
            let (mut count, mut response) = (0, Vec::with_capacity(4 << 10));
            while started.elapsed() < limit {
                let key = keys.map(|round| format!("Idempotency-Key: {round}-{client}-{count}\r\n"));
                stream
                    .write_all([&head, key.as_deref().unwrap_or(""), "\r\n", TRANSFER].concat().as_bytes())
                    .await?;
                response.clear();
                while !response.ends_with(b"}\n") && stream.read_buf(&mut response).await? > 0 {}
                if !response.starts_with(b"HTTP/1.1 200") {
                    return Err(std::io::Error::other(String::from_utf8_lossy(&response)));
                }
                count += 1;
            }
            Ok(count)
        })
    };
    let mut responses = 0;
    for task in streams.into_iter().enumerate().map(client).collect::<Vec<_>>() {
        responses += task.await??;
    }
    Ok(f64::from(responses) / started.elapsed().as_secs_f64() / 1e3)
}
