//! Carries out each step as an operator would, who follows `docs/operating`.

mod backups;
mod configuration;
mod definitions;
mod divergence;
mod members;
mod moves;
mod services;
mod sites;

use std::time::Duration;

use futures_util::future::join_all;

use super::finding::check;
use super::http::API;
use super::model::ORDERS;
use super::server::{READ_TIMEOUT, Ran, Server};
use super::{Check, Cluster, Finding, Skipped};
use crate::scenario::{Action, Damage, Fault};
use crate::tracer::DiskState;
use crate::tracer::tasks::{sleep, timeout};
pub(super) use backups::Backup;

/// An operator repeats a command so often, and then ends all faults and repeats it as often again.
const ATTEMPTS: u32 = 4;
const RETRY_PAUSE: Duration = Duration::from_secs(3);

impl Cluster {
    /// Whether the manual asks for a cluster that is whole, or the model needs one.
    pub(super) fn must_settle_before(&self, action: &Action) -> bool {
        if !self.is_founded.get() {
            return !matches!(
                action,
                Action::Fault(_) | Action::Start { .. } | Action::Wait { .. } | Action::Settle
            );
        }
        let unsettled = self.unsettled.get();
        let is_too_much =
            |who| self.is_replicated.get() && self.one(who).is_ok_and(|it| !self.may_impair(it));
        let is_needed = match action {
            // After a power failure, nothing on a disk tells damage in the last writes from a torn write.
            Action::Damage(_) if !self.is_replicated.get() => true,
            Action::Damage(Damage { server, .. })
            | Action::Wipe { server }
            | Action::MoveOut { server, .. }
            | Action::Copy { to: server, .. } => is_too_much(server) || unsettled.members || unsettled.voters,
            Action::Leave { .. } | Action::Rename { .. } | Action::Move { .. } => unsettled.members,
            Action::Deploy { .. } => self.must_settle_before_deploying(),
            Action::Recover { .. } if unsettled.moves => true,
            Action::LoseSite { caught_up: true, .. } => true,
            Action::Recover { .. } | Action::LoseSite { .. } => {
                unsettled.members || unsettled.definitions || self.has_impaired()
            }
            Action::DamageAll { .. }
            | Action::CopyAll { .. }
            | Action::CopySlowly
            | Action::Revert { .. }
            | Action::Reconfigure { .. }
            | Action::Resolve { .. }
            | Action::Resend { .. }
            | Action::Skip { .. }
            | Action::UpgradeService { .. }
            | Action::Diverge { .. }
            | Action::AcceptDivergence { .. }
            | Action::SpoilInput
            | Action::Fill
            | Action::Backup { .. }
            | Action::Restore { .. }
            | Action::RestoreCluster { .. }
            | Action::RestoreServer { .. }
            | Action::Convert
            | Action::Add { .. }
            | Action::Remove { .. }
            | Action::Replace { .. }
            | Action::RotateSecret => true,
            _ => false,
        };
        is_needed && !self.is_whole.get()
    }

    /// Causes the trouble that an action repairs, if the model can't follow a fault in between.
    pub(super) async fn prepare(&'static self, action: &Action) -> Result<(), Skipped> {
        match action {
            Action::Diverge { server } => self.let_one_diverge(self.one(server)?).await,
            Action::AcceptDivergence { server } => self.let_all_diverge(self.one(server)?).await,
            _ => Ok(()),
        }
    }

    pub(super) async fn act(&'static self, action: Action) -> Result<(), Skipped> {
        match action {
            Action::Fault(fault) => {
                if let Fault::Stop(span) = &fault {
                    self.watch_handover(&span.servers);
                }
                self.watch_remote_fault(&fault);
                self.inject(fault);
            }
            Action::Fill => self.fill().await?,
            Action::Wait { time } => sleep(time).await,
            Action::Settle => self.settle().await,
            Action::Burst { requests, padding } => self.burst(requests, padding).await,
            Action::Stall { server } => self.stall(self.one(&server)?).await?,
            Action::Start { servers } => {
                join_all(self.choose(&servers).into_iter().map(|it| self.start_after_stop(it))).await;
            }

            Action::Damage(damage) => self.damage(&damage).await?,
            Action::DamageAll { file, live } => self.damage_all(&file, live)?,
            Action::Wipe { server } => self.wipe(self.one(&server)?)?,
            Action::MoveOut { server, pipeline } => {
                let pipeline = pipeline.map_or(self.main_pipeline(), |it| it.name());
                self.move_out(self.one(&server)?, pipeline).await?;
            }
            Action::Copy { from, to } => self.copy(self.one(&from)?, self.one(&to)?).await?,
            Action::CopyAll { except: None } => self.move_disks(&self.members()).await,
            Action::CopyAll { except: Some(staying) } => {
                // The server that stays may still claim to lead when the others return.
                let staying = self.one(&staying)?;
                let mut others = self.members();
                others.retain(|server| *server != staying);
                self.move_disks(&others).await;
            }
            Action::CopySlowly => self.copy_slowly().await?,
            Action::Revert { server, time } => self.revert(self.one(&server)?, time).await?,

            Action::Promote { server, pipeline } => {
                self.promote(self.one(&server)?, pipeline.map_or(self.main_pipeline(), |it| it.name()))
                    .await?;
            }
            Action::Resolve { server, without: None } => self.resolve_needlessly(self.one(&server)?).await?,
            Action::Resolve { server, without: Some(absent) } => {
                self.resolve_without(self.one(&server)?, self.one(&absent)?).await?;
            }
            Action::Change { server, pipeline, retention } => {
                self.change(self.one(&server)?, pipeline.name(), &retention).await?;
            }
            Action::Reconfigure { invalid } => self.reconfigure(invalid).await,
            Action::Edit { one, other } => self.edit(self.one(&one)?, self.one(&other)?).await?,
            Action::Delete { server, pipeline } => self.delete(self.one(&server)?, pipeline.name()).await?,
            Action::Create { server } => self.create(self.one(&server)?).await?,
            Action::Group { server, idle } => self.replace_group(self.one(&server)?, idle).await?,
            Action::StopStages { server } => self.stop_stages(self.one(&server)?).await,
            Action::Resend { server } => self.resend(self.one(&server)?).await?,
            Action::Snapshot { server } => {
                let service = self.service.as_ref().ok_or("there is no service")?;
                self.routine_command(self.one(&server)?, &format!("service snapshot {}", service.name)).await;
            }
            Action::Skip { server, restart } => self.fail_and_skip(self.one(&server)?, restart).await?,
            Action::UpgradeService { server } => self.upgrade_service(self.one(&server)?).await?,
            Action::Deploy { server, kill } => self.deploy(self.one(&server)?, kill).await?,
            Action::Diverge { .. } => self.repair_diverged().await,
            Action::AcceptDivergence { .. } => self.accept_divergence().await,
            Action::RotateInput => self.rotate_input()?,
            Action::SpoilInput => self.spoil_input().await?,

            Action::Backup { server, options } => self.back_up(self.one(&server)?, options).await,
            Action::Restore { server, local: true, .. } => self.restore_locally(self.one(&server)?).await?,
            Action::Restore { server, stopped, .. } => self.restore(self.one(&server)?, stopped).await?,
            Action::RestoreCluster { server } => self.restore_cluster(self.one(&server)?).await?,
            Action::RestoreServer { server } => self.restore_server(self.one(&server)?).await?,

            Action::Convert => self.convert().await?,
            Action::Add { peer, remote } => self.add(self.one(&peer)?, remote)?,
            Action::Rebalance { server, without } => {
                let without = without.map(|who| self.choose(&who)).unwrap_or_default();
                self.rebalance(self.one(&server)?, &without).await?;
            }
            Action::Leave { servers } => self.leave(&self.choose(&servers)).await?,
            Action::Remove { server } => self.remove(self.one(&server)?).await?,
            Action::Replace { server, dead } => self.replace(self.one(&server)?, dead).await?,
            Action::Rename { server } => self.rename(self.one(&server)?).await?,
            Action::Move { server } => self.move_to_new_address(self.one(&server)?).await?,
            Action::Recover { survivors, options } => self.recover(self.choose(&survivors), options).await?,
            Action::LoseSite { caught_up, empty } => self.lose_site(caught_up, empty).await?,
            Action::RotateSecret => self.rotate_secret().await?,
        }
        Ok(())
    }

    /// Runs a command that must succeed if the cluster is whole.
    async fn routine_command(&self, server: &Server, line: &str) -> Ran {
        let ran = self.command(server, line).await;
        // A forwarded request can be the first to read a leader's damaged file.
        let has_met_damage = self.names_healing_damage(&ran.output);
        let may_fail = !self.is_whole.get() || server.defect.borrow().is_some() || has_met_damage;
        self.note(check!(ran.is_ok() || may_fail, CommandFailed, "`{line}` against {server} has {ran}"));
        ran
    }

    /// Repeats a command without which the procedure can't continue.
    pub(super) async fn insist(&self, line: &str, mut attempt: impl AsyncFnMut() -> Ran) -> Ran {
        let mut number = 0;
        loop {
            number += 1;
            let ran = attempt().await;
            if ran.is_ok() {
                return ran;
            }
            if number == ATTEMPTS {
                self.end_faults();
                join_all(self.members().into_iter().map(|server| self.start_after_stop(server))).await;
            } else if number == 2 * ATTEMPTS {
                let text = format!("`{line}` keeps failing, with {ran}");
                return self.fail(Finding { check: Check::Unavailable, text }).await;
            }
            self.vouch_for_site().await;
            sleep(RETRY_PAUSE).await;
        }
    }

    pub(super) async fn insist_on_command(&self, server: &Server, line: &str) -> Ran {
        self.insist(line, async || self.command(server, line).await).await
    }

    /// The caller must release the servers.
    pub(super) async fn hold_and_stop(&self, servers: &[&Server]) {
        self.is_whole.set(false);
        servers.iter().for_each(|server| server.is_held.set(true));
        join_all(servers.iter().map(|server| server.stop())).await;
    }

    /// Call this before removing events. Whatever has positions in them is no longer checked.
    pub(super) fn begin_era(&self) {
        let mut model = self.model_mut();
        model.begin_era();
        model.group = None;
        self.load.has_exact_archive.set(false);
    }

    fn prepare_needless_resolve(&self, server: &Server) -> Result<(), Skipped> {
        self.check_replicated()?;
        if !self.may_lead(server, self.main_pipeline()) {
            return Err("the server has no vote");
        }
        self.has_promoted.set(true);
        // During a fault, the command may rightly drop events.
        self.end_faults();
        Ok(())
    }

    async fn resolve_without(&'static self, server: &Server, absent: &Server) -> Result<(), Skipped> {
        if server == absent || self.voters().len() < 3 {
            return Err("the server and a majority must keep running");
        }
        self.prepare_needless_resolve(server)?;
        self.is_whole.set(false);
        let faults = self.disturbances();
        absent.stop().await;
        let pipeline = self.main_pipeline();
        self.command(server, &format!("cluster resolve --yes {pipeline}")).await;
        let report = self.check_reports_absence(server, absent).await;
        if self.disturbances() == faults {
            self.note(report);
        }
        // A new history has only one voter at first, whose loss the model doesn't expect.
        self.settle().await;
        Ok(())
    }

    async fn resolve_needlessly(&self, server: &'static Server) -> Result<(), Skipped> {
        self.prepare_needless_resolve(server)?;
        if self
            .routine_command(server, &format!("cluster resolve --yes {}", self.main_pipeline()))
            .await
            .is_ok()
        {
            self.leader.set(Some(server));
        }
        Ok(())
    }

    async fn promote(&self, server: &'static Server, pipeline: &str) -> Result<(), Skipped> {
        if !self.is_replicated.get() || !self.model().logs.contains_key(pipeline) {
            return Err("there is no such replicated pipeline");
        }
        self.has_promoted.set(true);
        let line = format!("cluster promote {pipeline}");
        if !self.may_lead(server, pipeline) {
            let ran = self.command(server, &line).await;
            let is_true = !ran.is_ok() || !self.is_whole.get();
            self.note(check!(is_true, FalseExit, "{server} has no vote, but `{line}` has {ran}"));
            return Ok(());
        }
        let is_promoted = self.routine_command(server, &line).await.is_ok();
        if is_promoted && pipeline == self.main_pipeline() {
            self.leader.set(Some(server));
        }
        Ok(())
    }

    async fn stall(&self, server: &Server) -> Result<(), Skipped> {
        let started_at = server.disturbed_at.get();
        // A server reads no body until it has opened the pipeline, which needs its disk.
        let is_hung = server.disk() == DiskState::Hung;
        let mut connection = self.connect(server).await.map_err(|_| "the server is down")?;
        let line = format!("POST {API}/{ORDERS}/events");
        connection.send(&line, "Content-Length: 2\r\n", "{").await.map_err(|_| "the server is down")?;
        let limit = READ_TIMEOUT * 3 / 2;
        let has_ended = timeout(limit, connection.receive_more()).await.is_some();
        let is_disturbed = !server.is_up() || server.disturbed_at.get() != started_at;
        let has_cause = is_hung || is_disturbed;
        self.note(check!(
            has_ended || has_cause,
            Connection,
            "{server} still waits for a body after {limit:?}"
        ));
        Ok(())
    }
}
