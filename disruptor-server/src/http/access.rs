//! What a route requires, who has sent a request, and what that caller may do.

use std::borrow::Cow;
use std::convert::Infallible;
use std::net::IpAddr;
use std::sync::Arc;

use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use axum::http::{Method, StatusCode};
use disruptor_api::{Definition, Problem};

use super::problem::{ApiError, Result};
use crate::app::App;
use crate::auth::{Role, Token};
use crate::{services, stages};

/// Which pipelines a route concerns. This decides how the route treats scoped tokens.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Reach {
    /// The route needs no token.
    Public,
    /// The guard checks the path parameter `pipeline` against the token's scope.
    Pipeline,
    /// Like `Pipeline`, and a ticket for that pipeline can replace the token.
    PipelineOrTicket,
    /// Like `Pipeline`, and a user's ticket for that service can replace the token. For GET, so can a ticket
    /// for connecting.
    Service,
    /// The handler applies the token's scope, or its response is independent of pipelines.
    Filtered,
    /// Scoped tokens are denied.
    Server,
}

/// Which server of a cluster serves a route. The others forward or redirect its requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ServedBy {
    /// The server that gets the request. Its handler may still ask a leader.
    Any,
    /// The leader of the pipeline in the path.
    Leader,
    /// The leader, or any server while the pipeline is unavailable. If every replica has diverged, the
    /// operator chooses the next leader this way.
    LeaderIfAny,
    /// The leader, to which a browser's WebSocket is always forwarded, because it can't follow a redirect.
    Connection,
    /// The server that runs the pipeline's stages and groups: its leader, or for outputs, their service's. A
    /// read is never redirected, and any server answers it while there is no leader.
    Stages,
    /// The same without any redirect, because each server may number its dead letters differently.
    StagesWithoutRedirect,
}

/// What a route requires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Rule {
    pub(super) role: Role,
    pub(super) reach: Reach,
    pub(super) served_by: ServedBy,
}

/// A line of the route table.
pub(super) struct Line {
    /// The method in lower case.
    pub(super) method: &'static str,
    pub(super) path: &'static str,
    pub(super) rule: Rule,
}

/// The methods that a path accepts, each with its rule.
type Methods = [(Method, Rule)];

/// Finds the rules of requests. It uses the router's own matcher, so both always choose the same route.
pub(super) struct Rules(matchit::Router<Vec<(Method, Rule)>>);

impl Rules {
    /// Builds the lookup from the route table, which has one line for each method of each path.
    pub(super) fn new(lines: &[Line]) -> Self {
        let mut router = matchit::Router::new();
        for (index, &Line { path, .. }) in lines.iter().enumerate() {
            // `router` accepts each path only once, so all methods of a path are inserted at its first line.
            if lines[..index].iter().any(|line| line.path == path) {
                continue;
            }
            let methods = lines.iter().filter(|line| line.path == path).map(|line| {
                (line.method.to_ascii_uppercase().parse().expect("the table has valid methods"), line.rule)
            });
            router.insert(path, methods.collect()).expect("the router accepts the same paths");
        }
        Self(router)
    }

    /// Returns a request's rule and the decoded name of the pipeline in its path. If no route matches, the
    /// error has the methods that the path accepts, which are none for an unknown path.
    pub(super) fn find<'a>(
        &self,
        method: &Method,
        path: &'a str,
    ) -> Result<(Rule, Option<Cow<'a, str>>), &Methods> {
        let Ok(route) = self.0.at(path) else { return Err(&[]) };
        let accepted = route.value.as_slice();
        // The table has no lines for HEAD, which is served by the route for GET.
        let method = if method == Method::HEAD { &Method::GET } else { method };
        let (_, rule) = accepted.iter().find(|(candidate, _)| candidate == method).ok_or(accepted)?;
        let encoded_name = route.params.get("pipeline");
        let name = encoded_name.map(|name| percent_encoding::percent_decode_str(name).decode_utf8_lossy());
        Ok((*rule, name))
    }
}

/// The address of the client that has sent a request, even if another server has forwarded the request.
#[derive(Clone, Copy, Debug)]
pub(super) struct ClientAddress {
    pub(super) ip: IpAddr,
}

/// The token of a request. A request has no token if the server has none, or if the route is public.
#[derive(Clone, Debug)]
pub(super) struct Access {
    /// What the request's token or ticket may do: its holder's name, its role and its scope.
    pub(super) grant: Option<Arc<Token>>,
}

impl<S: Sync> FromRequestParts<S> for Access {
    type Rejection = Infallible;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Infallible> {
        Ok(parts.extensions.get::<Self>().expect("the connection has added the token").clone())
    }
}

impl Access {
    /// Returns the token's role. A request without a token counts as `Admin`, because the server then has no
    /// tokens, or the route is public.
    pub(super) fn role(&self) -> Role {
        self.grant.as_ref().map_or(Role::Admin, |grant| grant.role)
    }

    /// Returns the token's identity, which a service's handlers see as their caller.
    pub(super) fn caller(&self) -> Option<disruptor_service::Caller> {
        self.grant.as_ref().map(|grant| grant.caller())
    }

    /// Whether the token is limited to some pipelines.
    pub(super) fn is_scoped(&self) -> bool {
        self.grant.as_ref().is_some_and(|grant| grant.pipelines.is_some())
    }

    fn holder(&self) -> &str {
        self.grant.as_ref().map_or("", |grant| &grant.name)
    }

    /// Whether the token covers a pipeline. A token that covers a service also covers its partitions and
    /// its outputs.
    pub(super) fn allows(&self, app: &App, name: &str) -> bool {
        let Some(grant) = &self.grant else { return true };
        if grant.covers(name) {
            return true;
        }
        if let Some(host) = app.pipelines.services().owner_of(name).filter(|host| host.partition.is_some())
            && (grant.covers(&host.service)
                || host.name != name && grant.covers(&services::outputs_name(&host.service)))
        {
            return true;
        }
        let Some(service) = name.strip_suffix(services::OUTPUTS_SUFFIX) else { return false };
        if !grant.covers(service) {
            return false;
        }
        // The name is `SERVICE-outputs`, but an ordinary pipeline can have such a name too. So check that the
        // service owns this pipeline or, if the pipeline isn't open, that this program has the service.
        match app.pipelines.get(name) {
            Some(hosted) => hosted.pipeline.spec().service.as_deref() == Some(service),
            None => app.pipelines.services().get(service).is_some(),
        }
    }

    pub(super) fn require(&self, role: Role) -> Result {
        if self.role() >= role {
            return Ok(());
        }
        let holder = self.holder();
        let own = self.role();
        Err(forbidden(format!("the token of `{holder}` has the role {own}, but this request needs {role}")))
    }

    /// Fails if the token doesn't cover a pipeline. The error is the same whether or not the pipeline exists.
    pub(super) fn require_pipeline(&self, app: &App, name: &str) -> Result {
        if self.allows(app, name) {
            return Ok(());
        }
        let detail =
            format!("the token of `{}` doesn't cover the pipeline `{}`", self.holder(), name.escape_debug());
        let scope = self.grant.iter().flat_map(|grant| grant.pipelines.iter().flatten());
        let scope: Vec<&str> = scope.map(String::as_str).collect();
        Err(forbidden(detail).help(format!("the token is limited to `{}`", scope.join("`, `"))))
    }

    /// Fails if the token is limited to some pipelines.
    pub(super) fn require_server(&self) -> Result {
        if !self.is_scoped() {
            return Ok(());
        }
        let detail = format!(
            "the token of `{}` is limited to some pipelines, but this request concerns the whole server",
            self.holder()
        );
        Err(forbidden(detail).help("use a token without `pipelines`"))
    }

    /// Returns a problem for each part of a definition that is outside the token's scope.
    pub(super) fn check_definition(&self, app: &App, definition: &Definition) -> Vec<Problem> {
        if !self.is_scoped() {
            return Vec::new();
        }
        if let Err(failure) = self.require_pipeline(app, &definition.name) {
            return vec![failure.into_problem().at("/name")];
        }
        // A stage or input that is unchanged from the existing pipeline is allowed, even if this token
        // couldn't add it.
        let existing = app.pipelines.get(&definition.name);
        let existing = existing.as_ref().map(|hosted| hosted.pipeline.spec());
        stages::check_scope(definition, existing, &|name| self.allows(app, name))
    }
}

fn forbidden(detail: String) -> ApiError {
    ApiError::new(StatusCode::FORBIDDEN, detail)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_gets_the_rule_of_its_method_and_a_decoded_name() {
        let rule = |role| Rule { role, reach: Reach::Server, served_by: ServedBy::Any };
        let path = "/new/{pipeline}";
        let line = |method, role| Line { method, path, rule: rule(role) };
        let rules = Rules::new(&[line("get", Role::Read), line("post", Role::Admin)]);
        for (method, role) in
            [(Method::GET, Role::Read), (Method::HEAD, Role::Read), (Method::POST, Role::Admin)]
        {
            let (found, name) = rules.find(&method, "/new/%6Frders").expect("a route");
            assert_eq!((found, name.as_deref()), (rule(role), Some("orders")));
        }
    }
}
