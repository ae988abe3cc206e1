//! Connects the channels of a program's services.

use std::fmt;
use std::sync::Arc;

use crate::base::declaration::{Declaration, InputType};
use crate::base::error::Error;
use crate::base::identity::Caller;
use crate::base::sync::lock;
use crate::channels::TargetPartitions;
use crate::channels::route::{Endpoint, Member, Relay, Route, resolve};
use crate::run::couriers::receive;
use crate::run::shared::Shared;
use crate::service::Service;

/// The longest name of a service. It is as long as a server allows for a pipeline's name, and keeps the
/// envelope of a message small.
const MAX_NAME_BYTES: usize = 100;

impl<D: Declaration> Endpoint for Shared<D> {
    fn leads(&self) -> bool {
        self.signals.leads.get()
    }

    fn receive(&self, request: &[u8]) -> Vec<u8> {
        receive(self, request)
    }

    fn set_route(&self, route: Route, targets: TargetPartitions) {
        // Only a server runs partitions, and it connects its services before they start.
        self.config.target_partitions.get_or_init(|| targets);
        *lock(&self.route) = Some(route);
    }
}

/// Connects services that send messages [to](crate::To) each other, in a program without a server:
/// `Channels::new().service("orders", &orders).service("wallet", &wallet).connect()`. Until then, their
/// messages wait.
#[derive(Default)]
#[must_use = "nothing is connected until you call `connect`"]
pub struct Channels {
    members: Vec<Member>,
    relay: Option<Relay>,
}

impl Channels {
    /// Starts without services.
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds a service. Its receivers know it by this name, so the name must stay the same.
    pub fn service<D: Declaration>(mut self, name: impl Into<String>, service: &Service<D>) -> Self {
        // The reference is weak because `connect` gives every service the list of members, which would
        // otherwise form a reference cycle.
        let endpoint = Arc::<Shared<D>>::downgrade(service.shared());
        let partition = service.partition();
        let service = name.into();
        self.members.push(Member {
            name: partition.map_or_else(|| service.clone(), |it| it.name(&service)),
            service,
            partition,
            input: InputType::of::<D>(),
            targets: D::TARGETS,
            endpoint,
        });
        self
    }

    /// Sets the function that carries a channel's requests to a receiver whose leader is in another process.
    #[doc(hidden)]
    pub fn relay(self, relay: Option<Relay>) -> Self {
        Self { relay, ..self }
    }

    /// Connects the added services, which then start to deliver their messages to each other.
    ///
    /// # Errors
    /// Returns [`Error::Rejected`] if a name is invalid or used twice, or if a target is missing or has
    /// a different input type than its sender declares.
    pub fn connect(self) -> Result<(), Error> {
        let targets = self.check().map_err(|reason| Error::Rejected { reason })?;
        let members: Arc<[Member]> = self.members.into();
        for (member, targets) in members.iter().zip(targets) {
            // Skip a service that was dropped after it was added.
            if let Some(endpoint) = member.endpoint.upgrade() {
                let sender = Caller::sender(&member.service, member.partition);
                let route = Route { sender, members: Arc::clone(&members), relay: self.relay.clone() };
                endpoint.set_route(route, targets);
            }
        }
        Ok(())
    }

    /// Fails unless each name is valid and unique, and each target is a member with the expected input.
    /// Returns the partitions of each member's targets.
    fn check(&self) -> Result<Vec<TargetPartitions>, String> {
        let services: Vec<_> = self.members.iter().map(|member| member.service.as_str()).collect();
        let mut all = Vec::new();
        let names: Vec<_> = self.members.iter().map(|member| member.name.as_str()).collect();
        for (index, Member { name, targets, .. }) in self.members.iter().enumerate() {
            let is_taken = names[..index].contains(&name.as_str());
            let has_valid_length = (1..=MAX_NAME_BYTES).contains(&name.len());
            if is_taken || !has_valid_length {
                let name = name.escape_debug();
                return Err(format!(
                    "`{name}` can't name a service: give each its own 1 to {MAX_NAME_BYTES} bytes"
                ));
            }
            let mut partitions = TargetPartitions::new();
            for target in *targets {
                let input_of = |receiver: usize| self.members[receiver].input;
                let receiver = &self.members[resolve(name, target, &services, input_of)?];
                partitions.extend(receiver.partition.map(|it| (target.name.to_owned(), it.count)));
            }
            all.push(partitions);
        }
        Ok(all)
    }
}

impl fmt::Debug for Channels {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.members.iter().map(|member| &member.name)).finish()
    }
}
