//! Takes and restores backups: `docs/operating/backup.md`.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::cluster::finding::check;
use crate::cluster::model::{Kind, Log};
use crate::cluster::server::{DATA, Ran, Server};
use crate::cluster::{Cluster, Skipped};
use crate::tracer::Image;
use crate::tracer::tasks::sleep;

const DIRECTORY: &str = "/disk/backups";

/// How long a restored server runs next to the others, before the operator sees the mistake.
const APART_TIME: Duration = Duration::from_secs(5);

/// The last backup that has succeeded.
#[derive(Clone)]
pub(in crate::cluster) struct Backup {
    number: u64,
    /// What was known when it began, and so must be in it.
    logs: BTreeMap<String, Log>,
    is_replicated: bool,
}

impl Cluster {
    pub(super) async fn back_up(&self, server: &Server) {
        let logs = self.model.borrow().logs.clone();
        let ran = self.routine_command(server, &format!("backup {DIRECTORY}")).await;
        if !ran.is_ok() {
            return;
        }
        let number =
            ran.output.split(" is complete").next().and_then(|text| text.rsplit(' ').next()?.parse().ok());
        let number = number.unwrap_or_else(|| panic!("the backup doesn't name its number: {ran}"));
        self.backup.replace(Some(Backup { number, logs, is_replicated: self.is_replicated.get() }));
        self.routine_command(server, &format!("verify {DIRECTORY} --backup {number}")).await;
    }

    /// Takes a backup if there is none.
    async fn last_backup(&self, server: &Server) -> Result<Backup, Skipped> {
        if self.backup.borrow().is_none() {
            self.back_up(server).await;
            self.burst(3, 0).await;
        }
        self.backup.borrow().clone().ok_or("there is no backup")
    }

    fn rewind_to(&self, backup: &Backup, is_restored: impl Fn(&Log) -> bool) {
        let mut model = self.model.borrow_mut();
        model.logs.extend(backup.logs.clone().into_iter().filter(|(_, log)| is_restored(log)));
        model.era += 1;
        model.is_suspended = false;
    }

    pub(super) async fn restore(&'static self, server: &'static Server) -> Result<(), Skipped> {
        if self.setup.configured {
            return Err("the configuration defines the pipelines");
        }
        let backup = self.last_backup(server).await?;
        if backup.is_replicated != self.is_replicated.get() {
            return Err("the backup has the pipelines of a single server");
        }
        let streams = self.model.borrow().streams();
        streams.iter().for_each(|pipeline| self.give_up(pipeline));
        self.update_unsettled(|it| it.definitions = true);
        if !self.is_calm() {
            self.end_faults();
        }
        while self.finish_deletions().await.is_err() {}
        let line =
            format!("restore {DIRECTORY} --backup {} --skip-existing {}", backup.number, streams.join(" "));
        self.insist(&line, async || self.command(server, &line).await).await;
        self.rewind_to(&backup, |log| log.kind == Kind::Stream);
        self.settle().await;
        Ok(())
    }

    /// Empties a held server's directory, and restores into it.
    async fn restore_files(&self, server: &Server, backup: &Backup) -> Ran {
        self.replace_data(server, &Image::empty_directory());
        let files = Image::take(self.operator.host, DIRECTORY).expect("the backups are readable");
        files.without_times().put(server.host, DIRECTORY).expect("the disk has room");
        let ran = self
            .run_cli(server, &format!("restore {DIRECTORY} --backup {} --data {DATA}", backup.number))
            .await;
        self.tell(&format!("  `restore --data` on {server}: {ran}"));
        ran
    }

    pub(super) async fn restore_cluster(&'static self, server: &'static Server) -> Result<(), Skipped> {
        let backup = self.last_backup(server).await?;
        let members = self.members();
        self.hold_and_stop(&members).await;
        self.begin_era();
        self.model.borrow_mut().is_suspended = true;
        members.iter().for_each(|member| self.replace_data(member, &Image::empty_directory()));
        self.insist("restore --data", async || self.restore_files(server, &backup).await).await;
        self.rewind_to(&backup, |_| true);
        for member in members {
            // They have forgotten nothing of the new cluster.
            member.forgotten.take();
            member.is_held.set(false);
            self.start(member);
        }
        self.replicate_streams(server).await;
        self.settle().await;
        Ok(())
    }

    pub(super) async fn restore_server(&'static self, server: &'static Server) -> Result<(), Skipped> {
        if !self.may_impair(server) {
            return Err("the others wouldn't be a good majority");
        }
        let backup = self.last_backup(server).await?;
        self.hold_and_stop(&[server]).await;
        server.is_apart.set(true);
        // Its local pipeline writes to the same archive.
        self.load.has_exact_archive.set(false);
        let faults = self.disturbances();
        let ran = self.restore_files(server, &backup).await;
        let is_interrupted = self.disturbances() != faults;
        self.note(check!(ran.is_ok() || is_interrupted, CommandFailed, "`restore --data` has {ran}"));
        server.is_held.set(false);
        self.start(server);
        sleep(APART_TIME).await;
        self.replace_data(server, &Image::empty_directory());
        // A response that is under way may still be from the restored server.
        sleep(Duration::from_millis(10)).await;
        server.is_apart.set(false);
        Ok(())
    }
}
