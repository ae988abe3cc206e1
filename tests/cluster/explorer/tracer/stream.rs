//! Reads and writes the tracer's own ends of connections, which never block.

use std::io::{self, ErrorKind, Read, Write};
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;

use nix::poll::PollFlags;

use super::tasks::{Watch, suspend};

/// Returns the number of bytes, which is 0 at the end of the stream.
pub(crate) async fn read(mut stream: &UnixStream, buffer: &mut [u8]) -> io::Result<usize> {
    loop {
        match stream.read(buffer) {
            Err(error) if error.kind() == ErrorKind::WouldBlock => wait(stream, PollFlags::POLLIN).await,
            result => return result,
        }
    }
}

pub(crate) async fn write_all(mut stream: &UnixStream, mut bytes: &[u8]) -> io::Result<()> {
    while !bytes.is_empty() {
        match stream.write(bytes) {
            Err(error) if error.kind() == ErrorKind::WouldBlock => wait(stream, PollFlags::POLLOUT).await,
            result => bytes = &bytes[result?..],
        }
    }
    Ok(())
}

async fn wait(stream: &UnixStream, event: PollFlags) {
    let _watch = Watch::new(stream.as_fd(), event);
    suspend().await;
}
