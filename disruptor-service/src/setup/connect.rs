//! Connects the channels of a program's services.

use std::fmt;
use std::sync::Arc;

use crate::base::declaration::{Declaration, InputType};
use crate::base::error::Error;
use crate::base::identity::Caller;
use crate::base::sync::lock;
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

    fn set_route(&self, route: Route) {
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
        self.members.push(Member {
            name: name.into(),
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
        self.check().map_err(|reason| Error::Rejected { reason })?;
        let members: Arc<[Member]> = self.members.into();
        for member in members.iter() {
            // Skip a service that was dropped after it was added.
            if let Some(endpoint) = member.endpoint.upgrade() {
                let sender = Caller::service(&member.name);
                endpoint.set_route(Route {
                    sender,
                    members: Arc::clone(&members),
                    relay: self.relay.clone(),
                });
            }
        }
        Ok(())
    }

    /// Fails unless each name is valid and unique, and each target is a member with the expected input. A
    /// member's targets are the services to which its declaration sends messages.
    fn check(&self) -> Result<(), String> {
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
            for target in *targets {
                let input_of = |receiver: usize| self.members[receiver].input;
                resolve(name, target, &names, input_of)?;
            }
        }
        Ok(())
    }
}

impl fmt::Debug for Channels {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.members.iter().map(|member| &member.name)).finish()
    }
}
