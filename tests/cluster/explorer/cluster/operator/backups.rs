//! Takes and restores backups: `docs/operating/backup.md`.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::time::Duration;

use serde_json::json;

use super::members::START_TIME;
use crate::cluster::finding::{Checked, check, ensure};
use crate::cluster::http::{API, items};
use crate::cluster::load::name_of;
use crate::cluster::model::{Kind, Log, ORDERS};
use crate::cluster::server::{DATA, Ran, Server};
use crate::cluster::{Cluster, Skipped};
use crate::scenario::BackupOptions;
use crate::tracer::Image;
use crate::tracer::tasks::sleep;

const DIRECTORY: &str = "/disk/backups";

/// How long a restored server runs next to the others, before the operator sees the mistake.
const APART_TIME: Duration = Duration::from_secs(5);

/// The header of a record: see `docs/reference/formats.md`.
const MIN_RECORD_BYTES: usize = 25;

/// A stage that runs has handled a new event by this time.
const STAGE_TIME: Duration = Duration::from_secs(1);

/// The last backup that has succeeded.
#[derive(Clone)]
pub(in crate::cluster) struct Backup {
    number: u64,
    /// What was known when it began, and so must be in it.
    logs: BTreeMap<String, Log>,
    is_replicated: bool,
}

/// A manifest has the file `000001-000002` as `[1,2]`.
fn is_listed(manifest: &str, file: &str) -> bool {
    let numbers: Vec<u64> = file.split('-').filter_map(|number| number.parse().ok()).collect();
    manifest.split_whitespace().collect::<String>().contains(&format!(r#""file":{}"#, json!(numbers)))
}

/// The command can be repeated after an interruption.
fn restore_line(backup: &Backup, pipelines: &[String], options: &str) -> String {
    format!(
        "restore {DIRECTORY} --backup {} --skip-existing {} {options}",
        backup.number,
        pipelines.join(" ")
    )
}

impl Cluster {
    pub(super) async fn back_up(&self, server: &Server, options: BackupOptions) {
        let logs = self.model().logs.clone();
        let earlier: BTreeSet<_> = self.manifests().into_keys().collect();
        let mut line = format!("backup {DIRECTORY}");
        if let Some(keep) = options.keep {
            line += &format!(" --keep {keep}");
        }
        if options.remove_deleted {
            line += " --remove-deleted";
        }
        if options.full {
            line += " --full";
            self.damage_backup(server).await;
        }
        let mut ran = self.routine_command(server, &line).await;
        // After `--full`, any other backup would share the backup's damaged file. And a replica must repair
        // the damage that a backup has met, without waiting for its next scrub.
        if !ran.is_ok() && (options.full || self.names_healing_damage(&ran.output)) {
            ran = self.insist_on_command(server, &line).await;
        }
        if !ran.is_ok() {
            // It may have added a backup, and removed the one that the model knows.
            self.backup.borrow_mut().take_if(|_| options.keep.is_some());
            return;
        }
        let number =
            ran.output.split(" is complete").next().and_then(|text| text.rsplit(' ').next()?.parse().ok());
        let number = number.unwrap_or_else(|| panic!("the backup doesn't name its number: {ran}"));
        self.backup.replace(Some(Backup { number, logs, is_replicated: self.is_replicated.get() }));
        if let Some(keep) = options.keep {
            let may_spare = !options.remove_deleted && ran.output.contains("--remove-deleted");
            let kept: BTreeSet<_> = self.manifests().into_keys().collect();
            // An attempt that was interrupted may have added one.
            let all = &(&earlier | &kept) | &BTreeSet::from([number]);
            let newest: BTreeSet<_> = all.into_iter().rev().take(keep.into()).collect();
            let is_right = kept == newest || may_spare && kept.is_superset(&newest);
            self.note(check!(
                is_right,
                FalseExit,
                "`--keep {keep}` has left the backups {kept:?} instead of {newest:?}"
            ));
        }
        self.routine_command(server, &format!("verify {DIRECTORY} --backup {number}")).await;
    }

    /// Returns the text of each backup's manifest, by its number.
    fn manifests(&self) -> BTreeMap<u64, String> {
        let image = Image::take(self.operator.host, &format!("{DIRECTORY}/backups")).expect("it is readable");
        let manifests = image.files().filter_map(|(path, bytes)| {
            let number = path.to_str()?.strip_suffix(".json")?.parse().ok()?;
            Some((number, String::from_utf8_lossy(bytes).into_owned()))
        });
        manifests.collect()
    }

    /// Flips a bit in a file of the newest backup, if there is one. `verify` must notice.
    async fn damage_backup(&self, server: &Server) {
        let Some(manifest) = self.manifests().into_values().next_back() else { return };
        let host = self.operator.host;
        let image = Image::take(host, &format!("{DIRECTORY}/data")).expect("it is readable");
        let mut files: Vec<_> = image.files().collect();
        files.retain(|(name, bytes)| !bytes.is_empty() && is_listed(&manifest, &name.to_string_lossy()));
        let (name, bytes) = fastrand::choice(files).expect("a backup has files");
        let mut bytes = bytes.to_vec();
        // The end may be what an interrupted backup has appended, and belong to no backup.
        let offset = fastrand::usize(..bytes.len().min(MIN_RECORD_BYTES));
        bytes[offset] ^= 1;
        fs::write(host.path(DIRECTORY).join("data").join(name), bytes).expect("the file can be changed");
        host.disk.flush().expect("the files are readable");
        let ran = self.command(server, &format!("verify {DIRECTORY}")).await;
        self.note(check!(
            !ran.is_ok(),
            FalseExit,
            "data/{} is damaged, but `verify` has {ran}",
            name.display()
        ));
    }

    /// Takes a backup if there is none.
    async fn last_backup(&self, server: &Server) -> Result<Backup, Skipped> {
        if self.backup.borrow().is_none() {
            self.back_up(server, BackupOptions::default()).await;
            self.burst(3, 0).await;
        }
        self.backup.borrow().clone().ok_or("there is no backup")
    }

    fn rewind_to(&self, backup: &Backup, is_restored: impl Fn(&Log) -> bool) {
        let mut model = self.model_mut();
        model.logs.extend(backup.logs.clone().into_iter().filter(|(_, log)| is_restored(log)));
        model.era += 1;
        model.is_suspended = false;
    }

    pub(super) async fn restore(
        &'static self,
        server: &'static Server,
        is_stopped: bool,
    ) -> Result<(), Skipped> {
        if self.setup.configured {
            return Err("the configuration defines the pipelines");
        }
        if self.is_remote(server) {
            return Err("no pipeline begins on a remote standby");
        }
        let backup = self.last_backup(server).await?;
        if backup.is_replicated != self.is_replicated.get() {
            return Err("the backup has the pipelines of a single server");
        }
        let streams = self.model().streams();
        streams.iter().for_each(|pipeline| self.give_up(pipeline));
        self.update_unsettled(|it| it.definitions = true);
        if !self.is_calm() {
            self.end_faults();
        }
        while self.finish_deletions().await.is_err() {}
        let line = restore_line(&backup, &streams, if is_stopped { "--stopped" } else { "" });
        self.insist_on_command(server, &line).await;
        self.rewind_to(&backup, |log| log.kind == Kind::Stream);
        for pipeline in &streams {
            self.note(self.check_restore_is_done(server, pipeline).await);
        }
        if is_stopped {
            self.note(self.check_stages_wait().await);
            for pipeline in &streams {
                let line = format!("pipeline start {pipeline}");
                self.insist_on_command(server, &line).await;
            }
        }
        self.settle().await;
        Ok(())
    }

    /// After an exit code of 0, the pipeline must exist as in the backup, even if the command has skipped it.
    async fn check_restore_is_done(&self, server: &Server, pipeline: &str) -> Checked {
        let response = self.get_pipeline(server, pipeline).await;
        ensure!(response.status != 404, FalseExit, "after a restore, {server} lacks {pipeline}");
        let is_local = response.is_ok() && response.json()["definition"]["consistency"].is_null();
        check!(!is_local || !self.is_replicated.get(), FalseExit, "after a restore, {pipeline} is local")
    }

    async fn check_stages_wait(&self) -> Checked {
        // During a fault there may be no new event, which only weakens the check.
        let _ = self.publish(None, 0).await;
        sleep(STAGE_TIME).await;
        for server in self.members() {
            let pipeline = self.get_pipeline(server, ORDERS).await.json();
            for stage in items(&pipeline["status"]["stages"]) {
                ensure!(stage["handled"] == 0, FalseExit, "after `--stopped`, {server} has run {stage}");
            }
        }
        Ok(())
    }

    pub(super) async fn restore_locally(&self, server: &Server) -> Result<(), Skipped> {
        let backup = self.last_backup(server).await?;
        let streams = self.model().streams();
        let spare = self.start_spare();
        sleep(START_TIME).await;
        // Its `file` stage would write to the cluster's archive.
        let line = restore_line(&backup, &streams, "--local --stopped");
        self.insist_on_command(spare, &line).await;
        for pipeline in &streams {
            self.note(self.check_restored(spare, pipeline, &backup.logs[pipeline]).await);
        }
        spare.stop().await;
        self.note(spare.check_output());
        Ok(())
    }

    async fn check_restored(&self, spare: &Server, pipeline: &str, log: &Log) -> Checked {
        let events = self.read_all(spare, pipeline).await?;
        let first = if log.keeps_all() { 0 } else { events.keys().next().copied().unwrap_or(u64::MAX) };
        for (sequence, name) in log.events.range(first..) {
            let restored = events.get(sequence).map(name_of);
            ensure!(restored.as_ref() == Some(name), Lost, "{spare} lacks {name} at {pipeline}/{sequence}");
        }
        let response = self.ask(spare, format!("POST {API}/{pipeline}/events"), "1").await;
        check!(response.is_ok(), Unavailable, "{spare} takes no event for {pipeline}: {response}")
    }

    /// Empties a held server's directory, and restores into it.
    async fn restore_files(&self, server: &Server, backup: &Backup) -> Ran {
        self.empty_disk(server);
        let files = Image::take(self.operator.host, DIRECTORY).expect("the backups are readable");
        files.without_times().put(server.host, DIRECTORY).expect("the disk has room");
        let ran = self
            .run_cli(server, &format!("restore {DIRECTORY} --backup {} --data {DATA}", backup.number))
            .await;
        self.tell(&format!("  `restore --data` on {server}: {ran}"));
        ran
    }

    pub(super) async fn restore_cluster(&'static self, server: &'static Server) -> Result<(), Skipped> {
        if server.is_at_second_site.get() || self.has_changed_site.get() {
            return Err("a cluster begins at the first site");
        }
        let backup = self.last_backup(server).await?;
        let members = self.members();
        self.hold_and_stop(&members).await;
        self.begin_era();
        self.model_mut().is_suspended = true;
        self.list_all_as_seeds();
        members.iter().for_each(|member| self.empty_disk(member));
        self.insist("restore --data", async || self.restore_files(server, &backup).await).await;
        self.rewind_to(&backup, |_| true);
        for member in members {
            // They have forgotten nothing of the new cluster.
            member.forgotten.take();
            member.is_held.set(false);
        }
        self.start_around(server).await;
        Ok(())
    }

    pub(super) async fn restore_server(&'static self, server: &'static Server) -> Result<(), Skipped> {
        self.check_impair(server)?;
        let backup = self.last_backup(server).await?;
        self.hold_and_stop(&[server]).await;
        server.is_apart.set(true);
        // Its local pipeline writes to the same archive.
        self.load.has_exact_archive.set(false);
        let faults = self.disturbances();
        let ran = self.restore_files(server, &backup).await;
        let is_interrupted = self.disturbances() != faults;
        self.note(check!(ran.is_ok() || is_interrupted, CommandFailed, "`restore --data` has {ran}"));
        self.release(server);
        sleep(APART_TIME).await;
        self.empty_disk(server);
        // A response that is under way may still be from the restored server.
        sleep(Duration::from_millis(10)).await;
        server.is_apart.set(false);
        Ok(())
    }
}
