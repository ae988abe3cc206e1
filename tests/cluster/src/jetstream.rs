//! Shortens the logs in JetStream, as its retention does when a replica lags by more than `keep`.

use std::io::{self, BufRead, BufReader, Write};
use std::net::TcpStream;
use std::time::Duration;

use serde_json::{Value, json};

/// Removes all but the last record from the logs of a pipeline.
pub(crate) fn shorten_logs(address: &str, pipeline: &str) -> io::Result<()> {
    let names = request(address, "STREAM.NAMES", &json!({}))?;
    let names = names["streams"].as_array().into_iter().flatten().filter_map(Value::as_str);
    let logs: Vec<_> = names.filter(|name| name.contains(&format!("-{pipeline}-"))).collect();
    if logs.is_empty() {
        return Err(io::Error::other(format!("JetStream has no log of `{pipeline}`")));
    }
    logs.iter()
        .try_for_each(|log| request(address, &format!("STREAM.PURGE.{log}"), &json!({"keep": 1})).map(drop))
}

fn request(address: &str, subject: &str, body: &Value) -> io::Result<Value> {
    let (mut link, body) = (TcpStream::connect(address)?, body.to_string());
    link.set_read_timeout(Some(Duration::from_secs(2)))?;
    let (hello, bytes) = (json!({"verbose": false}), body.len());
    write!(link, "CONNECT {hello}\r\nSUB back 1\r\nPUB $JS.API.{subject} back {bytes}\r\n{body}\r\n")?;
    let response = BufReader::new(link).lines().map_while(Result::ok).find(|line| line.starts_with('{'));
    let response: Value = serde_json::from_str(&response.unwrap_or_default())?;
    if response["error"].is_null() { Ok(response) } else { Err(io::Error::other(response.to_string())) }
}
