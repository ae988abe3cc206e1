//! Destroys durable data, but no more than a cluster promises to survive: anything on one server, or another
//! place on each.

use std::collections::BTreeMap;
use std::fs;
use std::time::{Duration, SystemTime};

use humantime::parse_rfc3339;

use super::corruption::{Choice, Target};
use super::finding::{Checked, ensure};
use super::model::{Existence, Kind, Log};
use super::server::{DATA, Server, excerpt};
use super::{Cluster, Skipped};
use crate::scenario::{Checkpoint, Damage, Harm};
use crate::tracer::tasks::sleep;
use crate::tracer::{DiskState, Image};

/// How often a byte is drawn, in search of a place that no other server has lost.
const MAX_DRAWS: usize = 20;

/// How many requests are published while a slow copy runs.
const SLOW_COPY_REQUESTS: u32 = 3;

/// How long a single server gets to report its damage, before clients use it again.
const REPORT_TIME: Duration = Duration::from_secs(3);

/// Something that a server may be unable to mend. It must name it, and an operator then mends it.
pub(super) enum Defect {
    OwnLoopback,
    Damage(Damaged),
}

#[derive(Default)]
pub(super) struct Damaged {
    files: Vec<String>,
    /// The first of the server's starts that may have seen any of it.
    first_start: usize,
    /// Whether the cluster must repair all of it by itself.
    heals: bool,
    /// The number of the server's starts, and its clock, at the last damage.
    starts: usize,
    wall_time: Duration,
}

impl Server {
    fn image(&self) -> Image {
        Image::take(self.host, DATA).expect("the files are readable")
    }

    /// Whether it may lack what it has acknowledged. Damage counts until a scrub has ended or the disk is
    /// replaced, because it may be in a file that nothing else reads.
    pub(super) fn is_impaired(&self) -> bool {
        self.forgotten.borrow().is_some() || matches!(*self.defect.borrow(), Some(Defect::Damage(_)))
    }

    /// Whether it has damage that may cost it a vote later: at its next start, or when an operator mends it.
    pub(super) fn has_latent_damage(&self) -> bool {
        let Some(Defect::Damage(Damaged { heals, starts, .. })) = *self.defect.borrow() else { return false };
        let has_run_since = self.process().is_some() && self.starts() == starts;
        has_run_since || !heals
    }

    /// Whether a text, or the server's log, names its defect.
    pub(super) fn has_named_defect(&self, text: &str) -> bool {
        let (start, words) = match &*self.defect.borrow() {
            None | Some(Defect::Damage(Damaged { heals: true, .. })) => return false,
            Some(Defect::OwnLoopback) => (0, vec!["loopback".into(), "127.0.1.1".into()]),
            Some(Defect::Damage(it)) => (it.first_start, [&it.files[..], &["damage".into()]].concat()),
        };
        let text = self.output(start) + text;
        words.iter().any(|word| text.contains(word))
    }
}

impl Cluster {
    /// Whether a text names a damaged file that the cluster must repair by itself.
    pub(super) fn names_healing_damage(&self, text: &str) -> bool {
        self.members().iter().any(|server| match &*server.defect.borrow() {
            Some(Defect::Damage(damaged)) => {
                damaged.heals && damaged.files.iter().any(|it| text.contains(it))
            }
            Some(Defect::OwnLoopback) | None => false,
        })
    }

    /// Whether the cluster must survive the loss of this server's data.
    pub(super) fn may_impair(&self, server: &Server) -> bool {
        let members = self.members();
        let has_majority = self.is_remote(server) || self.voters().len() >= 3;
        has_majority && members.iter().all(|other| *other == server || !other.is_impaired())
    }

    pub(super) fn check_impair(&self, server: &Server) -> Result<(), Skipped> {
        if self.may_impair(server) { Ok(()) } else { Err("the others wouldn't be a good majority") }
    }

    pub(super) async fn damage(&'static self, damage: &Damage) -> Result<(), Skipped> {
        let server = self.one(&damage.server)?;
        let is_single = !self.is_replicated.get();
        if !is_single {
            self.check_impair(server)?;
        }
        let choice = Choice { file: &damage.file, is_last_write: damage.last, offset: damage.at };
        let target = Target::choose(&server.image(), choice).ok_or("there is no such file")?;
        if !damage.live || is_single {
            server.kill();
        }
        self.corrupt(server, &target, damage.harm);
        if is_single {
            self.await_report(server).await;
        }
        Ok(())
    }

    pub(super) fn damage_all(&self, file: &str, is_live: bool) -> Result<(), Skipped> {
        let members = self.members();
        if !self.is_replicated.get() || self.has_impaired() {
            return Err("it is no intact cluster");
        }
        if self.voters().len() < 3 {
            return Err("the loss of one vote would leave no majority");
        }
        let mut targets: Vec<Target> = Vec::new();
        for server in &members {
            let image = server.image();
            let drawn =
                (0..MAX_DRAWS).filter_map(|_| Target::choose(&image, Choice { file, ..Choice::default() }));
            let is_free = |it: &Target| !targets.iter().any(|other| other.place().overlaps(&it.place()));
            let target =
                drawn.filter(Target::is_replicated).find(is_free).ok_or("there are too few places")?;
            targets.push(target);
        }
        for (server, target) in members.iter().zip(&targets) {
            if !is_live {
                server.kill();
            }
            self.corrupt(server, target, Harm::Bit);
        }
        if targets.iter().any(|target| target.path == "cluster.raft/identity") {
            self.update_unsettled(|it| it.lost_votes = true);
        }
        Ok(())
    }

    /// Runs `cluster recover`, if damage may have cost a majority its votes, and an alert names the command. No
    /// server is lost, so no event may be. Returns whether it has run.
    pub(super) async fn mend_votes(&self) -> bool {
        if !self.unsettled.get().lost_votes {
            return false;
        }
        for server in self.members() {
            if self.has_alert(server, "disruptor cluster recover").await {
                self.update_unsettled(|it| (it.lost_votes, it.recovery) = (false, true));
                self.has_promoted.set(true);
                // A recovery salvages only events from the logs of replicas without a vote. It can drop the
                // last changes of a consumer group, even its creation.
                self.model_mut().group = None;
                return self.recover_votes(server).await;
            }
        }
        false
    }

    /// A recovery refuses to choose if the longest replica has forgotten its history. The operator then keeps
    /// that replica's events, and repeats the command. Each pipeline can need that once.
    async fn recover_votes(&self, server: &Server) -> bool {
        let mut pipelines: Vec<String> = self.model().logs.keys().cloned().collect();
        loop {
            let ran = self.command(server, "cluster recover --yes").await;
            if ran.is_ok() {
                return true;
            }
            let is_named = |pipeline: &String| ran.output.contains(&format!("cluster resolve {pipeline}`"));
            let Some(index) = pipelines.iter().position(is_named) else { return false };
            let is_longest = |member: &&Server| ran.output.contains(&format!("`{member}`, whose replica"));
            let Some(longest) = self.members().into_iter().find(is_longest) else { return false };
            let line = format!("cluster resolve --yes {}", pipelines.remove(index));
            if !self.command(longest, &line).await.is_ok() {
                return false;
            }
        }
    }

    /// The journal has all events once the server has stopped, so that a recovery may lose none.
    pub(super) async fn damage_survivor(&self, server: &Server, checkpoint: Option<Checkpoint>) {
        self.hold_and_stop(&[server]).await;
        let raft = format!("{}/stream/raft/", self.main_pipeline());
        let file = match checkpoint {
            None => raft,
            Some(Checkpoint::List) => "list/raft/checkpoint".to_owned(),
            Some(Checkpoint::Pipeline) => format!("{raft}checkpoint"),
        };
        let target = Target::choose(&server.image(), Choice { file: &file, ..Choice::default() });
        if let Some(target) = target.filter(|_| server.has_stopped_cleanly()) {
            self.corrupt(server, &target, Harm::Bit);
        }
        self.release(server);
    }

    fn corrupt(&self, server: &Server, target: &Target, harm: Harm) {
        let path = target.path.as_str();
        self.tell(&format!("  that is byte {} of {path} on {server}", target.offset));
        self.is_whole.set(false);
        server.set_disk(DiskState::Healthy);
        target.harm(&server.host.path(DATA), harm).expect("the file can be changed");
        server.flush();

        let mut damaged = match server.defect.take() {
            Some(Defect::Damage(earlier)) => earlier,
            _ => Damaged {
                first_start: server.starts() - usize::from(server.process().is_some()),
                heals: self.is_replicated.get(),
                ..Damaged::default()
            },
        };
        // A short name, such as `owner`, could be a word of any message.
        let name = path.rsplit('/').next().filter(|name| name.contains('.')).unwrap_or(path);
        damaged.files.push(name.to_owned());
        damaged.heals &= target.is_replicated();
        damaged.starts = server.starts();
        damaged.wall_time = server.host.wall_time();
        server.defect.replace(Some(Defect::Damage(damaged)));
    }

    /// Requires a server's next scrub to end, if one is due. After it, the server counts as intact.
    pub(super) async fn check_scrubbed(&self, server: &Server) -> Checked {
        let not_before = match &*server.defect.borrow() {
            Some(Defect::Damage(Damaged { heals: true, starts, wall_time, .. })) => {
                if server.starts() > *starts {
                    SystemTime::UNIX_EPOCH
                } else if self.setup.scrub.is_some() && self.load.has_true_clocks.get() {
                    SystemTime::UNIX_EPOCH + *wall_time
                } else {
                    return Ok(());
                }
            }
            _ => return Ok(()),
        };
        let overview = self.get(server, "/api/v1/overview").await.json();
        let checked_at = overview["scrub"]["checked_at"].as_str().and_then(|it| parse_rfc3339(it).ok());
        let alerts = excerpt(&overview["alerts"].to_string());
        ensure!(checked_at > Some(not_before), Stuck, "{server} doesn't finish its scrub: {alerts}");
        self.tell(&format!("  {server} has found its files intact"));
        server.defect.take();
        self.has_healed.set(true);
        // The repair may have taken its vote, or some of its events.
        server.forgotten.replace(Some(BTreeMap::new()));
        Ok(())
    }

    /// A healed cluster must survive the loss of a standby again. Its leader keeps what it knew of the others.
    pub(super) async fn try_healed_votes(&'static self) {
        let members = self.members();
        if self.has_healed.get() && self.voters().len() >= 3 {
            let standby = members[fastrand::usize(1..members.len())];
            self.tell(&format!("  {standby} is killed, to see whether the cluster has healed"));
            standby.kill();
            self.is_whole.set(false);
            self.settle().await;
        }
    }

    /// A single server has no good copy. It may lose events, but only if it says so.
    async fn await_report(&'static self, server: &'static Server) {
        self.end_faults();
        self.model_mut().is_suspended = true;
        self.start(server);
        sleep(REPORT_TIME).await;
        if self.names_defect(server).await {
            self.mend(server);
        }
        self.model_mut().is_suspended = false;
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
        self.empty_disk(server);
        if !self.is_replicated.get() {
            self.begin_era();
            for log in self.model_mut().logs.values_mut() {
                let is_created = log.kind != Kind::Stream || self.setup.configured;
                let existence = if is_created { Existence::Live } else { Existence::Deleted };
                *log = Log::new(log.kind, existence, &log.retention);
            }
        }
    }

    pub(super) fn empty_disk(&self, server: &Server) {
        self.replace_data(server, &Image::empty_directory());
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
        self.note_forgotten(server, |_| true);
    }

    /// The end of a deleted pipeline isn't noted, because another pipeline may get the name.
    fn note_forgotten(&self, server: &Server, is_lost: impl Fn(&str) -> bool) {
        let mut forgotten = server.forgotten.borrow_mut();
        let ends = forgotten.get_or_insert_default();
        for (name, log) in &self.model().logs {
            if is_lost(name) && log.existence == Existence::Live {
                ends.insert(name.clone(), log.end());
            }
        }
    }

    pub(super) fn wipe(&self, server: &Server) -> Result<(), Skipped> {
        self.check_impair(server)?;
        self.empty_disk(server);
        Ok(())
    }

    /// What the manual prescribes for a damaged replica. The server keeps its other replicas.
    pub(super) async fn move_out(&self, server: &Server, pipeline: &str) -> Result<(), Skipped> {
        self.check_impair(server)?;
        let directory = server.host.path(DATA).join(pipeline);
        self.hold_and_stop(&[server]).await;
        let is_removed = fs::remove_dir_all(directory).is_ok();
        if is_removed {
            server.flush();
            self.note_forgotten(server, |name| name == pipeline);
        }
        self.release(server);
        if is_removed { Ok(()) } else { Err("the server has no such directory") }
    }

    pub(super) async fn copy(&self, from: &Server, to: &Server) -> Result<(), Skipped> {
        self.check_impair(to)?;
        self.hold_and_stop(&[from]).await;
        let mut image = from.image().without_times();
        // A server refuses a directory from the other site, and names the file to remove.
        let other_site = if to.is_at_second_site.get() { "first" } else { "second" };
        image.remove_file(&format!("cluster.raft/{other_site}-site"));
        from.is_held.set(false);
        if from == to && to.defect.borrow().is_some() {
            return Err("the copy would be as damaged as the original");
        }
        self.replace_data(to, &image);
        Ok(())
    }

    /// Moves servers to other disks at once, which loses nothing.
    pub(super) async fn move_disks(&'static self, servers: &[&Server]) {
        self.hold_and_stop(servers).await;
        for server in servers {
            server.set_disk(DiskState::Healthy);
            let image = server.image().without_times();
            image.put(server.host, DATA).expect("the disk has room");
            server.is_held.set(false);
        }
        self.settle().await;
    }

    /// Moves all servers to copies in which the main pipeline's Raft log is older than its journal. The
    /// journals have every event, so none may be lost.
    pub(super) async fn copy_slowly(&'static self) -> Result<(), Skipped> {
        if !self.is_replicated.get() {
            return Err("a single server has no Raft log");
        }
        let members = self.members();
        if self.has_impaired() {
            return Err("a copy would be damaged");
        }
        let raft = format!("{DATA}/{}/stream/raft", self.main_pipeline());
        if !members.iter().all(|server| server.host.path(&raft).exists()) {
            return Err("a server lacks the pipeline");
        }
        let take_log = |server: &&Server| Image::take(server.host, &raft).expect("the files are readable");
        let old_logs: Vec<Image> = members.iter().map(take_log).collect();
        let end = || self.model().logs[self.main_pipeline()].end();
        let old_end = end();
        self.burst(SLOW_COPY_REQUESTS, 0).await;
        let has_new_events = end() > old_end;
        self.settle().await;
        self.hold_and_stop(&members).await;
        // Otherwise a journal may be as old as its log, and no server could notice that it was rolled back.
        let are_journals_newer = has_new_events && members.iter().all(|it| it.has_stopped_cleanly());
        if !are_journals_newer {
            members.iter().for_each(|server| server.is_held.set(false));
            return Err("a journal may lack the new events");
        }
        for (server, old_log) in members.iter().zip(&old_logs) {
            server.set_disk(DiskState::Healthy);
            old_log.put(server.host, &raft).expect("the disk has room");
            self.replace_data(server, &server.image().without_times());
            server.is_held.set(false);
        }
        self.update_unsettled(|it| it.lost_votes = true);
        self.settle().await;
        Ok(())
    }

    /// The manual allows this only while all other voters run, so faults end before the disk goes back.
    pub(super) async fn revert(&'static self, server: &Server, time: Duration) -> Result<(), Skipped> {
        self.check_impair(server)?;
        if server.defect.borrow().is_some() {
            return Err("the snapshot would be damaged");
        }
        let image = server.image();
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
