//! Finds each target among a program's services.

use std::sync::{Arc, Weak};

use super::targets::TargetPartitions;
use crate::base::declaration::{InputType, Target};
use crate::base::identity::Caller;
use crate::base::partition::Partition;

/// Brings a request to the leader of the named service in another process, and returns the answer.
#[doc(hidden)]
pub type Relay = Arc<dyn Fn(&str, &[u8]) -> Result<Vec<u8>, String> + Send + Sync>;

/// A service with its types erased.
pub(crate) trait Endpoint: Send + Sync {
    fn leads(&self) -> bool;
    fn receive(&self, request: &[u8]) -> Vec<u8>;
    fn set_route(&self, route: Route, targets: TargetPartitions);
}

pub(crate) struct Member {
    /// The service's name, followed by `-INDEX` for a partition.
    pub(crate) name: String,
    pub(crate) service: String,
    pub(crate) partition: Option<Partition>,
    pub(crate) input: InputType,
    pub(crate) targets: &'static [Target],
    /// Weak, because services may send to each other.
    pub(crate) endpoint: Weak<dyn Endpoint>,
}

/// Returns true if a declaration's `target` names this service. A declaration writes `_` for each `-` in a
/// service's name.
pub(crate) fn is_same_name(target: &str, service: &str) -> bool {
    target.replace('-', "_") == service.replace('-', "_")
}

/// Returns the first index in `services` of the service that `target` names. Fails if there is no such service, or
/// if its input isn't the type that `sender` sends to it. `input_of` returns the input type of the service
/// with a given index.
pub(crate) fn resolve(
    sender: &str,
    target: &Target,
    services: &[&str],
    input_of: impl Fn(usize) -> InputType,
) -> Result<usize, String> {
    let index = find_target(services, target.name).map_err(|reason| format!("`{sender}` {reason}"))?;
    let sent = (target.input)();
    let taken = input_of(index);
    if sent == taken {
        return Ok(index);
    }
    Err(format!(
        "`{sender}` sends `{}` to `{}`, whose input is `{}`: correct the name or the type in its list",
        sent.name, services[index], taken.name
    ))
}

/// Returns the index of the service that `target` names. An exact match wins; otherwise `a_b` also names the
/// service `a-b`. The error's text lacks its subject ("sends to …"), which the caller must add.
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
    pub(crate) sender: Caller,
    pub(crate) members: Arc<[Member]>,
    pub(crate) relay: Option<Relay>,
}

impl Route {
    /// Brings an encoded request to the service `target`, and returns the encoded answer.
    pub(crate) fn deliver(&self, target: &str, request: &[u8]) -> Result<Vec<u8>, String> {
        let names: Vec<_> = self.members.iter().map(|member| member.name.as_str()).collect();
        // `connect` has checked every target that this build declares. So if `target` is unknown, the
        // messages for it were left by an earlier build of the program.
        let index = find_target(&names, target).map_err(|reason| format!("an earlier build {reason}"))?;
        let endpoint = self.members[index].endpoint.upgrade().ok_or("the receiver was dropped")?;
        match &self.relay {
            Some(relay) if !endpoint.leads() => relay(names[index], request),
            _ => Ok(endpoint.receive(request)),
        }
    }

    pub(crate) fn names_of(&self, targets: &[String]) -> Vec<String> {
        let names: Vec<_> = self.members.iter().map(|member| member.name.as_str()).collect();
        let found = targets.iter().filter_map(|target| find_target(&names, target).ok());
        found.map(|index| names[index].to_owned()).collect()
    }
}
