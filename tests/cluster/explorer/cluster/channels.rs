//! Checks the channels between services, or between partitions: `docs/library/channels.md`.

use serde_json::Value;

use super::Cluster;
use super::finding::{Checked, check, ensure};
use super::http::API;
use super::service::{Service, check_shop};

impl Cluster {
    fn connected_services(&self) -> impl Iterator<Item = &String> {
        self.service
            .iter()
            .filter(|it| it.has_channels())
            .flat_map(Service::and_partner)
            .flat_map(|it| &it.logs)
    }

    /// Returns the channels of a sender, as its leader shows them.
    async fn channels_of(&self, sender: &str) -> Option<Vec<Value>> {
        let leader = self.leader_of(sender).await?;
        self.get(leader, &format!("{API}/{sender}/service")).await.json()["channels"].as_array().cloned()
    }

    /// Checks that no message waits, and that each has had its effect once.
    pub(super) async fn check_channels(&self) -> Checked {
        for name in self.connected_services() {
            let channels = self.channels_of(name).await;
            ensure!(channels.is_some(), Unavailable, "{name} shows no channels");
            for channel in channels.into_iter().flatten() {
                let is_idle = channel["state"] == "running" && channel["backlog"] == 0;
                ensure!(is_idle, Stuck, "the messages of {name} don't flow: {channel}");
            }
        }
        if let Some(service) = self.service.as_ref().filter(|it| it.program == "bank") {
            return self.check_bank(service).await;
        }
        if self.main_pipeline() != "shop" || self.model().logs.values().any(|log| log.was_resumed) {
            return Ok(());
        }
        let server = self.any_member();
        let state = async |name| self.ask(server, format!("POST {API}/{name}/query"), "null").await;
        let (book, accounts) = (state("shop").await, state("wallet").await);
        match self.read(server, "wallet", "").await {
            Ok(inputs) if book.is_ok() && accounts.is_ok() => {
                check_shop(&book.json()["reply"], &accounts.json()["reply"], &inputs)
            }
            _ => check!(false, Unavailable, "{server} can't show the shop's books: {book}, {accounts}"),
        }
    }

    /// Follows the alert of a halted channel, if a log has lost its end. Returns true if that has worked.
    pub(super) async fn resume_channels(&self) -> bool {
        let is_rewound = |name: &String| self.model().logs[name].is_rewound;
        if !self.connected_services().any(is_rewound) {
            return false;
        }
        let mut has_resumed = false;
        for name in self.connected_services() {
            let channels = self.channels_of(name).await.unwrap_or_default();
            for channel in channels.iter().filter(|channel| channel["state"] == "halted") {
                self.model_mut().log(name).was_resumed = true;
                let target = channel["target"].as_str().unwrap_or_default();
                let line = format!("service resume-channel {name} {target} --yes");
                has_resumed |= self.command(self.any_member(), &line).await.is_ok();
            }
        }
        has_resumed
    }
}
