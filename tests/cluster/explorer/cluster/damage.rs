//! Destroys durable data: on one server at a time, because a cluster promises to survive only that.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::Duration;

use super::model::{Existence, Kind, Log};
use super::server::{DATA, Server};
use super::{Cluster, Skipped};
use crate::scenario::{Damage, Harm};
use crate::tracer::tasks::sleep;
use crate::tracer::{DiskState, Image};

const BLOCK_BYTES: usize = 4_096;

/// What each frame of a journal begins with: see `docs/reference/journal-format.md`.
const FRAME_MAGIC: &[u8] = b"DPJf";

/// How long a single server gets to report its damage, before clients use it again.
const REPORT_TIME: Duration = Duration::from_secs(3);

/// Something that a server may be unable to mend. It must name it, and an operator then mends it.
pub(super) enum Defect {
    OwnLoopback,
    Damage {
        files: Vec<String>,
        /// The first of the server's starts that may have seen it.
        start: usize,
        /// Whether the cluster must repair all of it by itself.
        heals: bool,
    },
}

impl Server {
    /// Whether it may lack what it has acknowledged. Damage counts until the disk is replaced, because it may
    /// be in a file that isn't read for a long time.
    pub(super) fn is_impaired(&self) -> bool {
        self.forgotten.borrow().is_some() || matches!(*self.defect.borrow(), Some(Defect::Damage { .. }))
    }

    /// Whether a text, or the server's log, names its defect.
    pub(super) fn has_named_defect(&self, text: &str) -> bool {
        let (start, words) = match &*self.defect.borrow() {
            None | Some(Defect::Damage { heals: true, .. }) => return false,
            Some(Defect::OwnLoopback) => (0, vec!["loopback".into(), "127.0.1.1".into()]),
            Some(Defect::Damage { files, start, .. }) => (*start, [&files[..], &["damage".into()]].concat()),
        };
        let text = self.output(start) + text;
        words.iter().any(|word| text.contains(word))
    }
}

/// Whether a path has the parts of a pattern, between which `*` stands for anything.
fn matches(path: &str, pattern: &str) -> bool {
    pattern.split('*').try_fold(path, |rest, part| Some(rest.split_once(part)?.1)).is_some()
}

/// Returns the path and the bytes of a file that has something to lose.
fn choose_file<'a>(image: &'a Image, damage: &Damage) -> Option<(&'a str, &'a [u8])> {
    let is_segment = |path: &str| path.ends_with(".segment");
    let has_frames = |bytes: &[u8]| bytes.get(BLOCK_BYTES..).is_some_and(|it| it.starts_with(FRAME_MAGIC));
    let mut files: Vec<_> = image.files().filter_map(|(path, bytes)| Some((path.to_str()?, bytes))).collect();
    files.retain(|(path, bytes)| matches(path, &damage.file) && bytes.len() > damage.at.unwrap_or(0));
    files.retain(|(path, bytes)| !is_segment(path) || has_frames(bytes));
    let (path, bytes) = *fastrand::choice(&files)?;
    if !damage.last || !is_segment(path) {
        return Some((path, bytes));
    }
    files
        .into_iter()
        .rfind(|(other, _)| is_segment(other) && Path::new(other).parent() == Path::new(path).parent())
}

/// `bytes` are the file's present contents.
fn harm(path: &Path, bytes: &[u8], offset: usize, harm: Harm) -> io::Result<()> {
    let file = File::options().write(true).open(path)?;
    match harm {
        Harm::Bit => file.write_all_at(&[bytes[offset] ^ (1 << fastrand::u8(..8))], offset as u64),
        Harm::Block => {
            let start = offset - offset % BLOCK_BYTES;
            let mut block = vec![0; BLOCK_BYTES.min(bytes.len() - start)];
            if fastrand::bool() {
                fastrand::fill(&mut block);
            }
            file.write_all_at(&block, start as u64)
        }
        Harm::Truncated => file.set_len(offset as u64),
        Harm::Missing => fs::remove_file(path),
    }
}

/// Returns an offset in what was written. All frames are equally likely, so that small ones are hit, too.
fn choose_offset(bytes: &[u8], is_last: bool) -> usize {
    let end = bytes.iter().rposition(|byte| *byte != 0).map_or(1, |last| last + 1);
    let is_frame = |offset: &usize| bytes[*offset..].starts_with(FRAME_MAGIC);
    let starts: Vec<_> = [0].into_iter().chain((8..end).step_by(8).filter(is_frame)).chain([end]).collect();
    let frames = starts.len() - 1;
    let frame = fastrand::usize(if is_last { frames.saturating_sub(2) } else { 0 }..frames);
    let frame = starts[frame]..starts[frame + 1];
    // A header or a slot may be followed by unused zeroes.
    let used = bytes[frame.clone()].iter().rposition(|byte| *byte != 0).unwrap_or(0);
    frame.start + fastrand::usize(..=used)
}

impl Cluster {
    /// Whether the cluster must survive the loss of this server's data.
    pub(super) fn may_impair(&self, server: &Server) -> bool {
        let members = self.members();
        members.len() >= 3 && members.iter().all(|other| *other == server || !other.is_impaired())
    }

    fn check_impair(&self, server: &Server) -> Result<(), Skipped> {
        if self.may_impair(server) { Ok(()) } else { Err("the others wouldn't be a good majority") }
    }

    pub(super) async fn damage(&'static self, damage: &Damage) -> Result<(), Skipped> {
        let server = self.one(&damage.server)?;
        let is_single = !self.is_replicated.get();
        if !is_single {
            self.check_impair(server)?;
        }
        let image = Image::take(server.host, DATA).expect("the files are readable");
        let (path, bytes) = choose_file(&image, damage).ok_or("there is no such file")?;
        let offset = damage.at.unwrap_or_else(|| choose_offset(bytes, damage.last));
        self.tell(&format!("  that is byte {offset} of {path} on {server}"));
        self.is_whole.set(false);
        if !damage.live || is_single {
            server.kill();
        }
        server.set_disk(DiskState::Healthy);
        harm(&server.host.path(DATA).join(path), bytes, offset, damage.harm)
            .expect("the file can be changed");
        server.host.disk.flush().expect("the files are readable");

        // A short name, such as `owner`, could be a word of any message.
        let name = path.rsplit('/').next().filter(|name| name.contains('.')).unwrap_or(path);
        let earlier = server.defect.take();
        let is_first = !matches!(earlier, Some(Defect::Damage { .. }));
        let heals = damage.heals && !damage.live && !is_single && !self.is_on_nats() && is_first;
        let (mut files, start) = match earlier {
            Some(Defect::Damage { files, start, .. }) => (files, start),
            _ => (Vec::new(), server.starts() - usize::from(server.process().is_some())),
        };
        files.push(name.to_owned());
        server.defect.replace(Some(Defect::Damage { files, start, heals }));
        if is_single {
            self.await_report(server).await;
        }
        Ok(())
    }

    /// A single server has no good copy. It may lose events, but only if it says so.
    async fn await_report(&'static self, server: &'static Server) {
        self.end_faults();
        self.model.borrow_mut().is_suspended = true;
        self.start(server);
        sleep(REPORT_TIME).await;
        if self.names_defect(server).await {
            self.mend(server);
        }
        self.model.borrow_mut().is_suspended = false;
        self.settle().await;
    }

    pub(super) async fn names_defect(&self, server: &Server) -> bool {
        if server.defect.borrow().is_none() {
            return false;
        }
        let mut text = String::new();
        for path in ["/health", "/api/v1/alerts"] {
            text += &self.get(server, path).await.text();
        }
        server.has_named_defect(&text)
    }

    /// Does what an operator would about a defect that the server has named. It stays down.
    pub(super) fn mend(&self, server: &Server) {
        self.tell(&format!("  {server} has named its defect, so the operator mends it"));
        self.note(server.check_output());
        server.kill();
        server.is_ending.set(true);
        if matches!(server.defect.take(), Some(Defect::OwnLoopback)) {
            return self.write_host_names();
        }
        self.replace_data(server, &Image::empty_directory());
        if !self.is_replicated.get() {
            self.forget_everything();
        }
    }

    fn forget_everything(&self) {
        self.begin_era();
        for log in self.model.borrow_mut().logs.values_mut() {
            let is_created = log.kind != Kind::Stream || self.setup.configured;
            let existence = if is_created { Existence::Live } else { Existence::Deleted };
            *log = Log::new(log.kind, existence, &log.retention);
        }
    }

    /// Kills a server, and gives it a new disk with this data.
    pub(super) fn replace_data(&self, server: &Server, data: &Image) {
        self.is_whole.set(false);
        self.note(server.check_output());
        server.kill();
        server.is_ending.set(true);
        server.set_disk(DiskState::Healthy);
        data.put(server.host, DATA).expect("the disk has room");
        server.defect.take();
        self.note_forgotten(server);
    }

    fn note_forgotten(&self, server: &Server) {
        let ends = self.model.borrow().logs.iter().map(|(name, log)| (name.clone(), log.end())).collect();
        server.forgotten.replace(Some(ends));
    }

    pub(super) fn wipe(&self, server: &Server) -> Result<(), Skipped> {
        self.check_impair(server)?;
        self.replace_data(server, &Image::empty_directory());
        Ok(())
    }

    /// What the manual prescribes for a damaged replica. The server keeps its other replicas.
    pub(super) async fn move_out(&self, server: &Server, pipeline: &str) -> Result<(), Skipped> {
        self.check_impair(server)?;
        let directory = server.host.path(DATA).join(pipeline);
        self.hold_and_stop(&[server]).await;
        let is_removed = fs::remove_dir_all(directory).is_ok();
        if is_removed {
            server.host.disk.flush().expect("the files are readable");
            self.note_forgotten(server);
        }
        server.is_held.set(false);
        self.start(server);
        if is_removed { Ok(()) } else { Err("the server has no such directory") }
    }

    pub(super) async fn copy(&self, from: &Server, to: &Server) -> Result<(), Skipped> {
        self.check_impair(to)?;
        from.is_held.set(true);
        from.stop().await;
        let image = Image::take(from.host, DATA).expect("the files are readable").without_times();
        from.is_held.set(false);
        if from == to && to.defect.borrow().is_some() {
            return Err("the copy would be as damaged as the original");
        }
        self.replace_data(to, &image);
        Ok(())
    }

    /// Moves the cluster to other disks, which loses nothing.
    pub(super) async fn copy_all(&'static self) {
        self.hold_and_stop(&self.members()).await;
        for server in self.members() {
            server.set_disk(DiskState::Healthy);
            let image = Image::take(server.host, DATA).expect("the files are readable").without_times();
            image.put(server.host, DATA).expect("the disk has room");
            server.is_held.set(false);
        }
        self.settle().await;
    }

    /// The manual allows this only while all other voters run, so faults end before the disk goes back.
    pub(super) async fn revert(&'static self, server: &Server, time: Duration) -> Result<(), Skipped> {
        self.check_impair(server)?;
        if server.defect.borrow().is_some() {
            return Err("the snapshot would be damaged");
        }
        let image = Image::take(server.host, DATA).expect("the files are readable");
        sleep(time).await;
        if !self.is_whole.get() {
            self.settle().await;
        }
        self.replace_data(server, &image);
        self.start(server);
        self.settle().await;
        Ok(())
    }
}
