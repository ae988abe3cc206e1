//! The history file, which has one line of JSON per stage. The history is used only for charts, so a damaged
//! line is skipped.

use std::fs::File;
use std::io::{self, BufRead, BufReader};
use std::path::Path;

use serde::{Deserialize, Serialize};

use super::series::{Point, Run, Series};
use super::{DAY_POINTS, HOUR_POINTS, MetricsHistory, Track};

#[derive(Serialize, Deserialize)]
struct Line {
    pipeline: String,
    /// `None` if the line holds the points for publishing.
    stage: Option<String>,
    hour: StoredSeries,
    day: StoredSeries,
}

#[derive(Serialize, Deserialize)]
struct StoredSeries {
    /// The number of the series' last step.
    end: u64,
    /// Each run is stored as its length, followed by its point if the run has data.
    runs: Vec<Vec<f32>>,
}

impl StoredSeries {
    /// Converts a series to its stored form.
    fn from_series(series: &Series) -> Self {
        let to_numbers = |run: &Run| {
            let mut numbers = vec![run.length as f32];
            if let Some(Point { rate, backlog, p50, p99, failed }) = run.point {
                numbers.extend([rate, backlog, p50, p99, failed]);
            }
            numbers
        };
        Self { end: series.end(), runs: series.runs().map(to_numbers).collect() }
    }

    /// Converts the stored runs back to a series. If the lengths add up to more than `max_points`, the runs
    /// are damaged, and the result is empty.
    fn to_series(&self, max_points: u64) -> Series {
        let to_run = |numbers: &Vec<f32>| {
            let point = match numbers[..] {
                [_length, rate, backlog, p50, p99, failed] => Some(Point { rate, backlog, p50, p99, failed }),
                _ => None,
            };
            Run { point, length: numbers.first().map_or(0, |length| *length as u64) }
        };
        Series::restore(self.end, self.runs.iter().map(to_run), max_points)
    }
}

impl MetricsHistory {
    /// Reads a history that [`encode`](Self::encode) produced, and skips damaged lines. If the file doesn't
    /// exist, the history is empty.
    pub(crate) fn open(path: &Path) -> io::Result<Self> {
        let mut history = Self::default();
        let file = match File::open(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(history),
            opened => opened?,
        };
        // Read bytes, because a damaged line may not be UTF-8.
        for line in BufReader::new(file).split(b'\n') {
            let Ok(line) = serde_json::from_slice::<Line>(&line?) else { continue };
            let track = Track {
                hour: line.hour.to_series(HOUR_POINTS),
                day: line.day.to_series(DAY_POINTS),
                ..Track::default()
            };
            // The file doesn't store `last_step`.
            history.last_step = history.last_step.max(track.hour.end());
            let tracks = history.pipelines.entry(line.pipeline).or_default();
            if let Some(stage) = line.stage {
                tracks.stages.insert(stage, track);
            } else {
                tracks.published = track;
            }
        }
        Ok(history)
    }

    /// Returns the content of the history file. Each pipeline gets one line of JSON for its published events,
    /// and one line for each of its stages.
    pub(in crate::observe) fn encode(&self) -> Vec<u8> {
        let mut file = Vec::new();
        for (pipeline, tracks) in &self.pipelines {
            let published = std::iter::once((None, &tracks.published));
            let stages = tracks.stages.iter().map(|(name, track)| (Some(name.clone()), track));
            for (stage, track) in published.chain(stages) {
                let hour = StoredSeries::from_series(&track.hour);
                let day = StoredSeries::from_series(&track.day);
                let line = Line { pipeline: pipeline.clone(), stage, hour, day };
                serde_json::to_writer(&mut file, &line).expect("it has only strings and numbers");
                file.push(b'\n');
            }
        }
        file
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use disruptor_api::Span;

    #[test]
    fn a_saved_history_is_the_same_after_a_restart_and_damaged_lines_are_left_out() {
        let scratch = tempfile::tempdir().expect("a directory");
        let path = scratch.path().join("history.json");
        let mut history = MetricsHistory::open(&path).expect("empty");
        let track = history.pipelines.entry("orders".to_owned()).or_default();
        for step in 1_000..1_100_u16 {
            let point = Point { rate: f32::from(step % 7) * 0.1, backlog: 3.0, ..Point::default() };
            track.published.put(step.into(), (step % 5 > 0).then_some(point));
        }
        history.last_step = 1_099;
        let text = String::from_utf8(history.encode()).expect("UTF-8");
        std::fs::write(&path, format!("no JSON\n{text}{}", &text[..text.len() / 2])).expect("written");
        let restored = MetricsHistory::open(&path).expect("read");
        for span in [Span::Hour, Span::Day] {
            let before = history.pipeline("orders", span, None);
            assert!(before.published.iter().flatten().count() > 5, "{before:?}");
            assert_eq!(restored.pipeline("orders", span, None), before);
        }
    }

    #[test]
    fn a_line_that_is_not_utf8_is_left_out() {
        let scratch = tempfile::tempdir().expect("a directory");
        let path = scratch.path().join("history.json");
        let mut history = MetricsHistory::default();
        history.pipelines.entry("orders".to_owned()).or_default();
        let mut file = b"\xff\n".to_vec();
        file.extend(history.encode());
        std::fs::write(&path, file).expect("written");
        let restored = MetricsHistory::open(&path).expect("read");
        assert!(restored.pipelines.contains_key("orders"));
    }
}
