//! Finds each target among a program's services.

use std::fmt;
use std::sync::{Arc, Weak};

use super::receiver::receive;
use super::to::{InputType, Target};
use crate::declaration::Declaration;
use crate::error::Error;
use crate::identity::Caller;
use crate::service::Service;
use crate::shared::Shared;
use crate::sync::lock;

/// The limit of a server's services, which keeps the envelope of a message small.
const MAX_NAME_BYTES: usize = 100;

/// Brings a request to the leader of the named service in another process, and returns the answer.
#[doc(hidden)]
pub type Relay = Arc<dyn Fn(&str, &[u8]) -> Result<Vec<u8>, String> + Send + Sync>;

/// A service with its types erased.
trait Endpoint: Send + Sync {
    fn leads(&self) -> bool;
    fn receive(&self, request: &[u8]) -> Vec<u8>;
    fn set_route(&self, route: Route);
}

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

struct Member {
    name: String,
    input: InputType,
    targets: &'static [Target],
    /// Weak, because services may send to each other.
    endpoint: Weak<dyn Endpoint>,
}

/// Connects services that send messages [to](crate::To) each other, in a program without a server:
/// `Channels::new().service("orders", &orders).service("wallet", &wallet).connect()`. Until then, their messages
/// wait.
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
        let endpoint = Arc::<Shared<D>>::downgrade(service.shared());
        self.members.push(Member {
            name: name.into(),
            input: InputType::of::<D>(),
            targets: D::TARGETS,
            endpoint,
        });
        self
    }

    /// Sets the way to the services that another process leads.
    #[doc(hidden)]
    pub fn relay(self, relay: Option<Relay>) -> Self {
        Self { relay, ..self }
    }

    /// Lets the messages flow.
    ///
    /// # Errors
    /// Returns [`Error::Rejected`] if a name is invalid or used twice, or if a target is missing or has another
    /// input.
    pub fn connect(self) -> Result<(), Error> {
        self.check().map_err(|reason| Error::Rejected { reason })?;
        let members: Arc<[Member]> = self.members.into();
        for member in members.iter() {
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

    fn check(&self) -> Result<(), String> {
        let names: Vec<_> = self.members.iter().map(|member| member.name.as_str()).collect();
        for (index, Member { name, targets, .. }) in self.members.iter().enumerate() {
            if !(1..=MAX_NAME_BYTES).contains(&name.len()) || names[..index].contains(&name.as_str()) {
                let name = name.escape_debug();
                return Err(format!(
                    "`{name}` can't name a service: give each its own 1 to {MAX_NAME_BYTES} bytes"
                ));
            }
            for target in *targets {
                resolve(name, target, &names, |index| self.members[index].input)?;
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

/// A declaration can't have a `-` in a name, so it writes `_`.
pub(super) fn is_same_name(target: &str, service: &str) -> bool {
    target == service.replace('-', "_")
}

/// Returns the index of a target among these services, if that one has the right input.
pub(crate) fn resolve(
    sender: &str,
    target: &Target,
    services: &[&str],
    input_of: impl Fn(usize) -> InputType,
) -> Result<usize, String> {
    let index = find_target(services, target.name).map_err(|reason| format!("`{sender}` {reason}"))?;
    let (sent, taken) = ((target.input)(), input_of(index));
    if sent == taken {
        return Ok(index);
    }
    Err(format!(
        "`{sender}` sends `{}` to `{}`, whose input is `{}`: correct the name or the type in its list",
        sent.name, services[index], taken.name
    ))
}

/// Returns the index of the service that a declaration means.
fn find_target(services: &[&str], target: &str) -> Result<usize, String> {
    let exact = services.iter().position(|name| *name == target);
    let found = exact.or_else(|| services.iter().position(|name| is_same_name(target, name)));
    found.ok_or_else(|| {
        format!("sends to `{target}`, which isn't among `{}`: add that service", services.join("`, `"))
    })
}

/// How the requests of one service's couriers reach their targets.
#[derive(Clone)]
pub(crate) struct Route {
    pub(super) sender: Caller,
    members: Arc<[Member]>,
    relay: Option<Relay>,
}

impl Route {
    pub(super) fn deliver(&self, target: &str, request: &[u8]) -> Result<Vec<u8>, String> {
        let names: Vec<_> = self.members.iter().map(|member| member.name.as_str()).collect();
        let index = find_target(&names, target).map_err(|reason| format!("an earlier build {reason}"))?;
        let endpoint = self.members[index].endpoint.upgrade().ok_or("the receiver was dropped")?;
        match &self.relay {
            Some(relay) if !endpoint.leads() => relay(names[index], request),
            _ => Ok(endpoint.receive(request)),
        }
    }

    /// Returns the names of the services to which these targets refer.
    pub(crate) fn names_of(&self, targets: &[String]) -> Vec<String> {
        let names: Vec<_> = self.members.iter().map(|member| member.name.as_str()).collect();
        let found = targets.iter().filter_map(|target| find_target(&names, target).ok());
        found.map(|index| names[index].to_owned()).collect()
    }
}
