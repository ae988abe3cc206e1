//! Prints the results of the tools, as text or JSON.

use std::io::{self, Write};
use std::path::Path;

use disruptor_runtime::Sequence;
use serde_json::json;

use super::{Settings, io_error, report};

use crate::format::frame::{Frame, Kind};
use crate::replay::{Event, Reader};
use crate::tools::{self, Contents, Verified};

fn name(path: &Path) -> String {
    path.file_name().unwrap_or_default().to_string_lossy().into_owned()
}

pub(super) fn contents(contents: &Contents, settings: &Settings, out: &mut dyn Write) -> io::Result<bool> {
    let Contents { segments, ahead, snapshots, closed, torn, damage } = contents;
    if settings.json {
        let segment = |it: &tools::SegmentInfo| {
            json!({
                "file": name(&it.path), "first": it.first, "end": it.end, "frames": it.frames,
                "used": it.used, "size": it.size,
            })
        };
        let all = json!({
            "segments": segments.iter().map(segment).collect::<Vec<_>>(),
            "ahead": ahead,
            "snapshots": snapshots,
            "closed": closed,
            "torn": torn.as_ref().map(|torn| torn.bytes),
            "damage": damage.as_ref().map(ToString::to_string),
        });
        writeln!(out, "{all}")?;
        return Ok(damage.is_none());
    }
    for segment in segments {
        writeln!(
            out,
            "{}  sequences {:>10} to {:>10}  {:>7} frames  {:>10} of {:>10} bytes{}",
            name(&segment.path),
            segment.first,
            segment.end,
            segment.frames,
            segment.used,
            segment.size,
            if segment.recycled { "  (used again)" } else { "" }
        )?;
    }
    for sequence in snapshots {
        writeln!(out, "snapshot of sequence {sequence}")?;
    }
    let state = if *closed { "closed" } else { "not closed" };
    writeln!(out, "{} segments, {ahead} ahead, {} snapshots, {state}", segments.len(), snapshots.len())?;
    report(damage.as_ref(), out)
}

pub(super) fn frames(directory: &Path, settings: &Settings, out: &mut dyn Write) -> io::Result<bool> {
    let mut written = Ok(());
    let damage = tools::inspect(directory, |path, at, frame| {
        if written.is_err() {
            return;
        }
        let name = name(path);
        let what = match frame.kind {
            Kind::Events => format!("{} events, {} bytes", frame.count, frame.length),
            Kind::Opened => "opened".to_owned(),
            Kind::Closed => "closed".to_owned(),
        };
        let Frame { epoch, first, durable, .. } = frame;
        written = if settings.json {
            let line = json!({
                "file": name, "offset": at, "epoch": epoch, "sequence": first, "durable": durable, "frame": what,
            });
            writeln!(out, "{line}")
        } else {
            writeln!(
                out,
                "{name} {at:>10}  epoch {epoch:>3}  sequence {first:>10}  durable {durable:>10}  {what}"
            )
        };
    });
    written?;
    report(damage.map_err(io_error)?.as_ref(), out)
}

pub(super) fn verified(verified: Verified, settings: &Settings, out: &mut dyn Write) -> io::Result<bool> {
    let Verified { segments, frames, events, snapshots, torn } = verified;
    if settings.json {
        let torn = torn.map(|torn| torn.bytes);
        let all = json!({
            "events": events, "frames": frames, "segments": segments, "snapshots": snapshots, "torn": torn,
        });
        writeln!(out, "{all}")?;
        return Ok(true);
    }
    writeln!(out, "whole: {events} events in {frames} frames in {segments} segments, {snapshots} snapshots")?;
    if let Some(torn) = torn {
        let (path, offset, bytes) = (torn.path.display(), torn.offset, torn.bytes);
        writeln!(out, "torn: {path} at offset {offset}, {bytes} bytes were never durable")?;
    }
    Ok(true)
}

pub(super) fn events(
    directory: &Path,
    from: Option<Sequence>,
    to: Option<Sequence>,
    settings: &Settings,
    out: &mut dyn Write,
) -> io::Result<bool> {
    let (reader, damage) = Reader::open_up_to_damage(directory).map_err(io_error)?;
    let mut replay = reader.replay(from.unwrap_or_else(|| reader.first_sequence())).map_err(io_error)?;
    while let Some(found) = replay.next_event().map_err(io_error)?
        && to.is_none_or(|to| found.sequence < to)
    {
        event(&found, settings, out)?;
    }
    report(damage.as_ref(), &mut io::stderr())
}

pub(super) fn event(event: &Event<'_>, settings: &Settings, out: &mut dyn Write) -> io::Result<()> {
    match settings.describe.and_then(|describe| describe(event.sequence, event.bytes)) {
        Some(text) => writeln!(out, "{text}"),
        None => writeln!(out, "{} {}", event.sequence, event.bytes.escape_ascii()),
    }
}
