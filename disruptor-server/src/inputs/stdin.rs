//! Reads the standard input.

use std::io;

use disruptor_api::{Problem, StdinInput};
use disruptor_decode::Decoder;

use super::feed::{Feed, Stop};
use super::reading::{self, CHUNK_BYTES, Reading};
use super::{Context, Kind, Sources};

const NAME: &str = "standard input";

impl Kind for StdinInput {
    fn check(&self, sources: &Sources) -> Vec<Problem> {
        let mut problems = Vec::new();
        if !sources.is_run_command {
            let help = "use `disruptor run`, or publish with `disruptor event publish`";
            problems.push(Problem::new("a server has no standard input").at("").help(help));
        }
        problems.extend(reading::check(&self.csv));
        problems
    }

    /// Returns the function that the input's thread runs. It shows in the input's status how reading ended.
    fn build(&self, _: &Context<'_>, mut feed: Feed) -> Box<dyn FnOnce() + Send> {
        feed.skips_errors = self.skip_mistakes;
        // The empty string is the file's name, which standard input doesn't have.
        let decoder = Decoder::new(reading::options(Some(self.form), &self.csv, ""));
        let reading = Reading::new(NAME.to_owned(), decoder);
        Box::new(move || match read(reading, &mut feed) {
            Ok(()) | Err(Stop::Asked) => feed.progress.show_ended(),
            Err(Stop::Error(error)) => feed.progress.show_failed(error),
        })
    }

    fn stores_position(&self) -> bool {
        false
    }
}

/// Publishes the events from standard input until it ends. Compressed input is detected and decompressed.
fn read(mut reading: Reading, feed: &mut Feed) -> Result<(), Stop> {
    let failed = |error: io::Error| Stop::Error(format!("{NAME}: {error}"));
    let mut input = super::memory::decompress(io::stdin()).map_err(failed)?.reader;
    let mut chunk = vec![0; CHUNK_BYTES];
    while reading.decoder.read(&mut input, &mut chunk).map_err(failed)? {
        reading.publish(feed)?;
    }
    // The end of the input completes a last event that has no newline.
    reading.publish(feed)
}
