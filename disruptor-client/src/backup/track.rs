//! Fetches records from the server, and appends events and dead letters to their files.

use std::fs::File;
use std::io::{self, BufReader, Write};

use disruptor_api::Refusal;
use disruptor_api::backup::{Bounds, Kind, Record, RecordError};
use ureq::BodyReader;

use super::directory::{Directory, failed};
use super::manifest::{Chunk, FileId, Track};
use crate::error::{Error, Result};
use crate::http::{self, Call, Http};

/// A file takes no more events once it has this size. Retention frees a backup's space in these steps.
const MAX_CHUNK_BYTES: u64 = 64 << 20;

/// A response that consists of records.
pub(super) struct Response<'a> {
    http: &'a Http,
    body: BufReader<BodyReader<'static>>,
    bytes: Vec<u8>,
}

impl<'a> Response<'a> {
    /// Sends a request once.
    pub(super) fn to(http: &'a Http, call: &Call<'_>) -> Result<Self> {
        Ok(Self { http, body: BufReader::new(http::reader(http.attempt(call)?)), bytes: Vec::new() })
    }

    fn invalid(http: &Http, error: RecordError) -> Error {
        match error {
            RecordError::Unknown => {
                Error::Backup { text: error.to_string(), help: "use the server's version" }
            }
            // A proxy or a forwarding server may end a response early, so a retry can help.
            _ => http.broken(&io::Error::other(error)),
        }
    }

    /// Returns the next record, both decoded and encoded.
    pub(super) fn next(&mut self) -> Result<(Record<'_>, &[u8])> {
        Record::read(&mut self.body, &mut self.bytes).map_err(|error| self.http.broken(&error))?;
        let record = Record::decode(&self.bytes).map_err(|error| Self::invalid(self.http, error))?;
        if record.kind == Kind::Failure {
            return Err(self.http.parse::<Refusal>(record.data)?.into());
        }
        Ok((record, &self.bytes))
    }

    /// Appends the encoded records before the next bounds, and returns these bounds.
    pub(super) fn read_to_bounds(&mut self, into: &mut Vec<u8>) -> Result<Bounds> {
        let http = self.http;
        loop {
            let (record, bytes) = self.next()?;
            if record.kind == Kind::Bounds {
                return record.bounds().map_err(|error| Self::invalid(http, error));
            }
            into.extend_from_slice(bytes);
        }
    }

    /// Reads the end of the response, so that the connection can be reused.
    pub(super) fn finish(mut self) {
        // All records have arrived, so an error here loses nothing.
        let _ = Record::read(&mut self.body, &mut self.bytes);
    }
}

/// Asks for the events or dead letters that follow a track, up to the sequence `to`.
fn request<'a>(
    http: &'a Http,
    (pipeline, kind): (&str, Kind),
    track: &Track,
    to: Option<i64>,
) -> Result<(Bounds, Response<'a>)> {
    let call = Call::new("GET /api/v1/backup/{pipeline}/events", &[pipeline])
        .flag("dead", kind == Kind::DeadLetters)
        .query("last", track.last_checksum.map(|_| track.next - 1))
        .query("checksum", track.last_checksum)
        .query("to", to);
    let mut response = Response::to(http, &call)?;
    Ok((response.read_to_bounds(&mut Vec::new())?, response))
}

/// Whether the server still has the last event of a track.
pub(super) fn is_on_server(http: &Http, source: (&str, Kind), track: &Track) -> Result<bool> {
    Ok(request(http, source, track, Some(track.next))?.0.continues)
}

/// Writes the files of one backup.
pub(super) struct Writer<'a> {
    pub(super) directory: &'a Directory,
    /// The id of the file that was created last.
    pub(super) last_file: FileId,
    pub(super) written_bytes: u64,
}

impl Writer<'_> {
    pub(super) fn new_file(&mut self) -> FileId {
        self.last_file.1 += 1;
        self.last_file
    }

    /// Extends a track to the sequence `to`, or to the last committed event. If the server's events don't
    /// continue the track, they replace it. The track stays valid after an error, so a retry resumes it.
    pub(super) fn copy(
        &mut self,
        http: &Http,
        source @ (_, kind): (&str, Kind),
        track: &mut Track,
        to: Option<i64>,
    ) -> Result<Bounds> {
        let (bounds, mut response) = request(http, source, track, to)?;
        let origin = match kind {
            // Each replica numbers its dead letters in its own way.
            Kind::DeadLetters => format!("{} {} {}", bounds.instance, bounds.leader, bounds.epoch),
            _ => bounds.instance.clone(),
        };
        if !bounds.continues {
            *track = Track { origin, next: bounds.first, ..Track::default() };
        } else if track.last_checksum.is_none() {
            return Err(http.wrong("it continues events that the backup doesn't have".to_owned()));
        } else if origin != track.origin {
            *track = Track::default();
            return self.copy(http, source, track, to);
        }
        let mut file = None;
        let received = self.receive(&mut response, (kind, bounds.next), track, &mut file);
        self.sync(file, track)?;
        received.map(|()| response.finish()).map(|()| bounds)
    }

    fn receive(
        &mut self,
        response: &mut Response<'_>,
        (kind, next): (Kind, i64),
        track: &mut Track,
        open: &mut Option<File>,
    ) -> Result {
        let http = response.http;
        while track.next < next {
            let (record, bytes) = response.next()?;
            let events =
                record.events().ok().filter(|_| (record.kind, record.sequence) == (kind, track.next));
            let Some((last, count)) = events.and_then(|events| Some((*events.last()?, events.len()))) else {
                return Err(http.wrong(format!("event {} is missing", track.next)));
            };
            if track.chunks.last().is_none_or(|chunk| chunk.bytes >= MAX_CHUNK_BYTES) {
                self.sync(open.take(), track)?;
                track.chunks.push(Chunk { file: self.new_file(), first: track.next, ..Chunk::default() });
            }
            let chunk = track.chunks.last_mut().expect("the track has a chunk");
            let file = match open {
                Some(file) => file,
                None => open.insert(self.directory.append_to(chunk)?),
            };
            file.write_all(bytes).map_err(failed("write", &self.directory.file_path(chunk.file)))?;
            chunk.bytes += bytes.len() as u64;
            chunk.checksum = crc32c::crc32c_append(chunk.checksum, bytes);
            (track.next, track.last_checksum) = (track.next + count as i64, Some(crc32c::crc32c(last)));
            self.written_bytes += bytes.len() as u64;
        }
        Ok(())
    }

    /// Syncs the file of a track's last chunk, if that file was opened.
    fn sync(&self, file: Option<File>, track: &Track) -> Result {
        let Some((file, chunk)) = file.zip(track.chunks.last()) else { return Ok(()) };
        file.sync_data().map_err(failed("write", &self.directory.file_path(chunk.file)))
    }
}
