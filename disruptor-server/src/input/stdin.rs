//! Reads the standard input.

use std::io::{self, ErrorKind, Read};

use bytes::Bytes;
use disruptor_api::StdinInput;

use super::feed::{Feed, Stop};
use super::reading::{PART, Reading};
use super::unpack::unpack;

/// How errors call the text.
const NAME: &str = "standard input";

pub(super) fn run(input: StdinInput, mut feed: Feed) {
    match read(input, &mut feed) {
        Ok(()) | Err(Stop::Asked) => feed.progress.end(),
        Err(Stop::Wrong(error)) => feed.progress.fail(error),
    }
}

fn read(input: StdinInput, feed: &mut Feed) -> Result<(), Stop> {
    let failed = |error: io::Error| Stop::Wrong(format!("{NAME}: {error}"));
    let mut source = unpack(io::stdin()).map_err(failed)?.source;
    let mut reading = Reading::new(NAME.to_owned(), input.form, input.skip_mistakes);
    let mut part = vec![0; PART];
    loop {
        match source.read(&mut part) {
            Ok(0) => return reading.push(None, feed),
            Ok(read) => reading.push(Some(Bytes::copy_from_slice(&part[..read])), feed)?,
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            Err(error) => return Err(failed(error)),
        }
    }
}
