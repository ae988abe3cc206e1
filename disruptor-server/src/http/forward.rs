//! Forwards requests that only a pipeline's leader can serve to the leader, with the caller's token. A server
//! without a replica forwards all of a pipeline's requests, to a server that has one.

use std::convert::Infallible;
use std::error::Error;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, Bytes, HttpBody};
use axum::http::header::{
    ACCEPT, ALLOW, AUTHORIZATION, CACHE_CONTROL, CONTENT_ENCODING, CONTENT_TYPE, ETAG, IF_MATCH, LOCATION,
    ORIGIN, RETRY_AFTER, VARY, WWW_AUTHENTICATE,
};
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, Request, StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use disruptor_cluster::replication::{Role, Status};
use disruptor_engine::memory::Use;
use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper::upgrade::OnUpgrade;
use hyper_util::client::legacy::ResponseFuture;

use super::access::{ClientAddress, ServedBy};
use super::body::refuse_for_memory;
use super::connection::Connection;
use super::headers::{
    ACCEL_BUFFERING, CLOUD_EVENT_PREFIX, DRY_RUN, IDEMPOTENCY_KEY, IDEMPOTENCY_PART, INSTANCE, LAST_EVENT_ID,
    RESUME_ID,
};
use super::problem::{ApiError, Result};
use super::{RULES, Shared, upgrade};
use crate::app::App;
use crate::cluster::Cluster;
use crate::util::poll_until;

/// Marks a request as forwarded. The value is the original client's address.
const FORWARDED_FOR: HeaderName = HeaderName::from_static("disruptor-forwarded-for");

/// Lets the receiver forward the request once more, because the sender may not know the leader.
const MAY_FORWARD: HeaderName = HeaderName::from_static("disruptor-may-forward");

/// The request headers that are forwarded to the leader. `Origin` and `Host` are omitted, because they refer
/// to this server, which has already checked them.
const REQUEST_HEADERS: [HeaderName; 11] = [
    ACCEPT,
    AUTHORIZATION,
    CONTENT_ENCODING,
    CONTENT_TYPE,
    DRY_RUN,
    IDEMPOTENCY_KEY,
    IDEMPOTENCY_PART,
    IF_MATCH,
    LAST_EVENT_ID,
    HeaderName::from_static("traceparent"),
    HeaderName::from_static("tracestate"),
];

/// The response headers that are passed back to the client. All other headers concern only the connection to
/// the leader.
const RESPONSE_HEADERS: [HeaderName; 11] = [
    ACCEL_BUFFERING,
    ALLOW,
    CACHE_CONTROL,
    CONTENT_TYPE,
    ETAG,
    INSTANCE,
    LOCATION,
    RESUME_ID,
    RETRY_AFTER,
    VARY,
    WWW_AUTHENTICATE,
];

/// How often a waiting request checks that its target is still the leader.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How long a former leader has to respond to the requests that it accepted.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a request waits for a new leader, or for a pipeline that another server has just created. Both
/// normally take less than one second, which is how long a client would wait before retrying.
const LEADER_TIMEOUT: Duration = Duration::from_millis(500);

/// How often a request polls while it waits for a leader.
const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Whether this request pulls events from a consumer group.
pub(super) fn is_pull(uri: &Uri) -> bool {
    uri.path().ends_with("/pull")
}

pub(super) fn is_forwarded(headers: &HeaderMap) -> bool {
    headers.contains_key(FORWARDED_FOR)
}

/// Returns a request to forward, for one whose body has been read and decompressed.
pub(super) fn post(target: Uri, headers: &HeaderMap, body: Bytes) -> Request<Body> {
    let mut request = Request::new(Body::from(body));
    *request.method_mut() = Method::POST;
    *request.uri_mut() = target;
    request.headers_mut().clone_from(headers);
    request.headers_mut().remove(CONTENT_ENCODING);
    request
}

/// Returns the original client that a forwarded request names.
pub(super) fn forwarded_for(headers: &HeaderMap) -> Option<IpAddr> {
    headers.get(FORWARDED_FOR)?.to_str().ok()?.parse().ok()
}

/// Another server, which leads a pipeline, or has a replica that this one lacks.
#[derive(Clone)]
pub(super) struct Leader {
    cluster: Arc<Cluster>,
    pipeline: String,
    node: String,
    url: String,
    /// Whether `node` was chosen for having a replica, and so needn't lead.
    is_any_holder: bool,
}

/// Completes, with the reason, when this server gives up on the leader, for example after a change of
/// leadership. It cuts short the waits for a response's head, for its body, and for a WebSocket's end.
type GiveUpSignal = BoxFuture<'static, &'static str>;

/// What a standby does with a request that is for the leader.
pub(super) enum Detour {
    Forward(Leader),
    Respond(Response),
}

/// Decides where a request goes. Returns `None` if this server serves it.
pub(super) async fn detour(app: &App, method: &Method, uri: &Uri, headers: &HeaderMap) -> Option<Detour> {
    let cluster = app.cluster.as_ref()?;
    let (rule, pipeline_in_path) = RULES.find(method, uri.path()).ok()?;
    // Any server serves a route without a pipeline.
    let name = pipeline_in_path.as_deref()?;
    // The routes of the cluster concern the server that gets them.
    if !uri.path().starts_with("/api/v1/cluster/") {
        match Leader::find_holder(app, name, headers) {
            Ok(None) => {}
            Ok(Some(holder)) => return Some(holder.detour(rule.served_by, method, uri, headers)),
            // The handler can delete a pipeline whose servers are all lost.
            Err(_)
                if method == Method::DELETE
                    && uri.path().ends_with(name)
                    && rule.served_by == ServedBy::Any => {}
            Err(failure) => return Some(Detour::Respond(failure.into_response())),
        }
    }
    let needs_leader = match rule.served_by {
        ServedBy::Any => false,
        // If no leader that accepts events is known, this server serves the request itself.
        ServedBy::LeaderIfAny => cluster.replicas.is_available(name),
        ServedBy::Leader | ServedBy::Connection | ServedBy::Stages | ServedBy::StagesWithoutRedirect => true,
    };
    if !needs_leader || app.pipelines.services().partitions(name).is_some() {
        return None;
    }
    // If the pipeline holds a service's outputs, requests about its stages go to that service's leader.
    let service = match rule.served_by {
        ServedBy::Stages | ServedBy::StagesWithoutRedirect => {
            app.pipelines.get(name).and_then(|it| it.pipeline.spec().service.clone())
        }
        _ => None,
    };
    let led_pipeline = service.as_deref().unwrap_or(name);
    match Leader::find(app, led_pipeline, headers).await {
        Ok(leader) => Some(leader?.detour(rule.served_by, method, uri, headers)),
        // `find` fails if no leader is known, or if the request was forwarded once already. This server then
        // answers a read itself, and rejects any other request.
        Err(_) if is_read(rule.served_by, method) => None,
        Err(failure) => Some(Detour::Respond(failure.into_response())),
    }
}

/// A WebSocket to a service is opened with GET, but it can carry calls, so it doesn't count as a read.
fn is_read(served_by: ServedBy, method: &Method) -> bool {
    method.is_safe() && served_by != ServedBy::Connection
}

/// Whether a request may be redirected to the leader, instead of being forwarded.
fn can_redirect(served_by: ServedBy, is_read: bool, headers: &HeaderMap) -> bool {
    match served_by {
        ServedBy::Leader | ServedBy::LeaderIfAny => true,
        // Only a server without a replica passes these on. Their clients, such as browsers, expect no
        // redirect.
        ServedBy::Any => false,
        // A browser, which sends `Origin`, can't follow the redirect of a WebSocket.
        ServedBy::Connection => !headers.contains_key(ORIGIN),
        // On the routes of a pipeline's stages and consumer groups, only writes are redirected.
        ServedBy::Stages => !is_read,
        // These are the routes of dead letters. They are always forwarded, because each server may number its
        // dead letters differently.
        ServedBy::StagesWithoutRedirect => false,
    }
}

/// Returns the status of a replicated pipeline, or `None` if this server has no running replica of it. Waits
/// briefly if a leader, or the pipeline itself, is expected soon.
async fn wait_for_status(app: &App, cluster: &Cluster, pipeline: &str) -> Option<Status> {
    let mut status = None;
    let is_done_waiting = || {
        status = cluster.replicas.status(pipeline);
        match &status {
            // This server leads, or knows of a problem, so waiting is unlikely to help.
            Some(status) if status.role == Role::Leader || status.problem.is_some() => true,
            // A standby waits until it knows a leader that accepts events.
            Some(status) => status.leader.is_some() && cluster.replicas.is_available(pipeline),
            // There is no running replica. If the pipeline is open here, it isn't replicated, so stop
            // waiting. If it isn't open, keep waiting, because another server may just have created it.
            None => app.pipelines.get(pipeline).is_some() || cluster.elsewhere.has(pipeline),
        }
    };
    poll_until(LEADER_TIMEOUT, LEADER_POLL_INTERVAL, is_done_waiting).await;
    status
}

impl Leader {
    fn detour(self, served_by: ServedBy, method: &Method, uri: &Uri, headers: &HeaderMap) -> Detour {
        let is_direct = served_by == ServedBy::Connection
            && uri.query().is_some_and(|query| query.split('&').any(|it| it == "direct=true"));
        let redirects = is_direct || self.cluster.settings.redirect == Some(true);
        if redirects && can_redirect(served_by, is_read(served_by, method), headers) {
            return Detour::Respond(self.redirect(uri).unwrap_or_else(IntoResponse::into_response));
        }
        Detour::Forward(self)
    }

    /// Finds a server with a replica, if only other servers have the pipeline.
    pub(super) fn find_holder(app: &App, pipeline: &str, headers: &HeaderMap) -> Result<Option<Self>> {
        let Some(cluster) = &app.cluster else { return Ok(None) };
        let pipeline = cluster.placed_with(pipeline);
        // A local pipeline of that name must stay within reach, so that it can be deleted.
        if !cluster.elsewhere.has(pipeline) || app.pipelines.get(pipeline).is_some() {
            return Ok(None);
        }
        match cluster.elsewhere.holder(pipeline).filter(|_| !headers.contains_key(FORWARDED_FOR)) {
            Some(node) => Self::holder(cluster, pipeline, node).map(Some),
            None => Err(ApiError::later(format!(
                "`{}` has no replica of `{pipeline}`, and reaches no server that has one",
                cluster.node()
            ))),
        }
    }

    pub(super) fn holder(cluster: &Arc<Cluster>, pipeline: &str, node: String) -> Result<Self> {
        let url = cluster.raft.url_of(&node).ok_or_else(|| ApiError::later(format!("`{node}` is down")))?;
        let url = reachable_url(cluster, &node, &url);
        Ok(Self {
            cluster: Arc::clone(cluster),
            pipeline: pipeline.to_owned(),
            node,
            url,
            is_any_holder: true,
        })
    }

    /// Finds the server to forward a request with these headers to. Returns `None` if this server leads the
    /// pipeline, or if the pipeline isn't replicated.
    pub(super) async fn find(app: &App, pipeline: &str, headers: &HeaderMap) -> Result<Option<Self>> {
        let Some(cluster) = app.cluster.as_ref().filter(|it| !it.replicas.leads(pipeline)).cloned() else {
            return Ok(None);
        };
        let Some(status) = wait_for_status(app, &cluster, pipeline).await else {
            return Self::find_holder(app, pipeline, headers);
        };
        if status.role == Role::Leader {
            return Ok(None);
        }
        // This server doesn't lead, so a status that still names it as the leader counts as no leader.
        let other_leader = status.leader.filter(|node| node != cluster.node());
        let (Some(node), Some(url)) = (other_leader, status.url) else {
            let reason = status.problem.map(|problem| format!(": {problem}")).unwrap_or_default();
            return Err(ApiError::later(format!("no server leads the pipeline `{pipeline}` now{reason}")));
        };
        // Otherwise a request could loop between servers that disagree about the leader.
        if headers.contains_key(FORWARDED_FOR) && !headers.contains_key(MAY_FORWARD) {
            let here = cluster.node();
            let detail = format!("the request was forwarded to `{here}`, but `{node}` leads `{pipeline}`");
            let help = "retry; if this persists, give each server its own URL in `server.cluster.url`";
            return Err(ApiError::later(detail).help(help));
        }
        let url = reachable_url(&cluster, &node, &url);
        Ok(Some(Self { cluster, pipeline: pipeline.to_owned(), node, url, is_any_holder: false }))
    }

    /// Returns the URL of the same resource on the leader.
    fn url_for(&self, target: &Uri) -> Result<Uri> {
        let path = target.path_and_query().map_or("", |path| path.as_str());
        format!("{}{path}", self.url).parse().map_err(|error| {
            ApiError::later(format!("the URL of the leader `{}` is invalid: {error}", self.node))
                .help("correct `server.cluster.url` on that server")
        })
    }

    /// Returns a 307 response that points to the same resource on the leader. Its body has the format of an
    /// error, for clients that don't follow redirects.
    fn redirect(&self, target: &Uri) -> Result<Response> {
        let address = HeaderValue::try_from(self.url_for(target)?.to_string()).expect("a URI is a value");
        let failure =
            ApiError::new(StatusCode::TEMPORARY_REDIRECT, format!("`{}` leads the pipeline", self.node))
                .help("send the request to the URL in the Location header, with your token");
        Ok(([(LOCATION, address)], failure).into_response())
    }

    /// Sends a request to the leader, and returns its response. Both bodies may be streams. If the leader
    /// accepts a WebSocket to a service, a new task relays it.
    pub(super) async fn forward(
        self,
        app: &Shared,
        client_address: ClientAddress,
        mut request: Request<Body>,
    ) -> Result<Response> {
        let node = self.node.clone();
        let address = self.url_for(request.uri())?;
        let connection = request.extensions_mut().remove::<Connection>();
        if let Some(connection) = &connection
            && is_pull(request.uri())
            && request.uri().query().is_some_and(|query| query.contains("wait="))
        {
            // Ending the request closes the connection to the leader, which cancels the pull there. So no
            // events are leased to a worker that has gone.
            connection.end_when_closed();
        }
        let upgrade =
            request.extensions_mut().remove::<OnUpgrade>().filter(|_| request.method() == Method::GET);
        self.readdress(app, client_address, &mut request, address, upgrade.is_some())?;

        let pool = app
            .connections
            .pool(self.cluster.settings.ca_file.as_deref())
            .map_err(|detail| ApiError::later(detail).help("set `server.cluster.ca_file` to a PEM file"))?;
        let pending_response = pool.request(request);
        let leader = Arc::new(self);
        let mut give_up: GiveUpSignal = Box::pin(Arc::clone(&leader).wait_to_give_up(Arc::clone(app)));
        let response = match wait_for_response(pending_response, &node, &mut give_up).await {
            Ok(response) => response,
            // The leader may have crashed. Delay the error briefly, so that a retry can find a new leader.
            Err(failure) => return Err(leader.wait_for_successor(failure).await),
        };

        if response.status() == StatusCode::TEMPORARY_REDIRECT {
            // A redirect means that the other server has just handed over the leadership, and doesn't
            // forward.
            return Err(ApiError::later(format!("`{node}` no longer leads the pipeline")));
        }
        if let Some(upgrade) = upgrade
            && response.status() == StatusCode::SWITCHING_PROTOCOLS
        {
            return start_relay(app, client_address, connection, upgrade, response, give_up);
        }
        pass_back(response, node, give_up).await
    }

    /// Turns a client's request into the request to the leader at `address`.
    fn readdress(
        &self,
        app: &App,
        client_address: ClientAddress,
        request: &mut Request<Body>,
        address: Uri,
        is_upgrade: bool,
    ) -> Result {
        let mut headers = select_headers(request.headers(), &REQUEST_HEADERS);
        if is_upgrade {
            headers.extend(select_headers(request.headers(), &upgrade::HEADERS));
        }
        // If this server uses TLS, don't send the client's token on to the leader unencrypted.
        if is_downgrade(app, &address) && headers.contains_key(AUTHORIZATION) {
            let node = &self.node;
            let detail = format!("the leader `{node}` doesn't use HTTPS, so your token can't be forwarded");
            return Err(ApiError::later(detail).help("set `server.tls` on all servers of the cluster"));
        }
        headers.insert(
            FORWARDED_FOR,
            HeaderValue::try_from(client_address.ip.to_string()).expect("it is ASCII"),
        );
        if self.is_any_holder {
            headers.insert(MAY_FORWARD, HeaderValue::from_static("true"));
        }
        *request.uri_mut() = address;
        *request.headers_mut() = headers;
        *request.version_mut() = axum::http::Version::HTTP_11;
        Ok(())
    }

    /// Waits briefly for another server to take over, because the leader may have crashed, and then returns
    /// `failure`. If there is a new leader by then, the error tells the client to retry at once.
    async fn wait_for_successor(&self, failure: ApiError) -> ApiError {
        let has_successor = || {
            if self.is_any_holder {
                return self.cluster.elsewhere.holder(&self.pipeline).is_some_and(|it| it != self.node);
            }
            let leader = self.cluster.replicas.status(&self.pipeline).and_then(|status| status.leader);
            leader.is_some_and(|leader| leader != self.node)
                && self.cluster.replicas.is_available(&self.pipeline)
        };
        if poll_until(LEADER_TIMEOUT, LEADER_POLL_INTERVAL, has_successor).await {
            failure.retry(Duration::ZERO)
        } else {
            failure
        }
    }

    /// Completes when the leader's response is no longer worth waiting for, and returns the reason: this
    /// server stops, or the leader has lost the leadership. Before it completes, it
    /// gives the leader up to `DRAIN_TIMEOUT` more to respond.
    ///
    /// This polls the cluster's status. A timeout wouldn't work, because NDJSON streams may last forever.
    /// Waiting for the connection to close wouldn't work either, because a machine that loses power doesn't
    /// close its connections.
    async fn wait_to_give_up(self: Arc<Self>, app: Shared) -> &'static str {
        let reason = loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            if let Some(reason) = self.reason_to_give_up(&app) {
                break reason;
            }
        };
        // A leader that has merely stepped down can still respond, but one that is gone can't. So stop early
        // if this server has lost its Raft connection to the leader.
        poll_until(DRAIN_TIMEOUT, POLL_INTERVAL, || !self.cluster.raft.is_connected(&self.node)).await;
        reason
    }

    /// Returns why this server should stop waiting for a request, if it should.
    fn reason_to_give_up(&self, app: &App) -> Option<&'static str> {
        if app.is_stopping() {
            return Some("this server stops");
        }
        if self.is_any_holder {
            return (!self.cluster.raft.is_connected(&self.node)).then_some("it is down");
        }
        let leader = self.cluster.replicas.status(&self.pipeline).and_then(|status| status.leader);
        (leader.as_ref() != Some(&self.node)).then_some("it no longer leads the pipeline")
    }
}

/// Waits for the head of the response from the leader `node`. Fails if `give_up` completes first.
async fn wait_for_response(
    pending_response: ResponseFuture,
    node: &str,
    give_up: &mut GiveUpSignal,
) -> Result<Response<Incoming>> {
    tokio::select! {
        biased;
        result = pending_response => match result {
            Ok(response) => Ok(response),
            Err(error) if error.is_connect() => Err(cannot_connect(node, &error)),
            Err(error) if is_request_body_error(&error) => {
                Err(ApiError::bad_request(format!("the request was interrupted: {}", root_cause(&error))))
            }
            Err(error) => Err(unanswered(node, &root_cause(&error))),
        },
        reason = give_up => Err(unanswered(node, reason)),
    }
}

/// Spawns a task that relays a WebSocket between the client and the leader, until it closes or `give_up`
/// completes. Returns the response that accepts the client's upgrade.
fn start_relay(
    app: &Shared,
    client_address: ClientAddress,
    connection: Option<Connection>,
    client_upgrade: OnUpgrade,
    leader_response: Response<Incoming>,
    give_up: GiveUpSignal,
) -> Result<Response> {
    let memory = app.memory.client(client_address.ip).try_reserve(Use::Connections, upgrade::RELAY_BYTES);
    let memory =
        memory.ok_or_else(|| refuse_for_memory(app, "the server has no memory to relay a connection now"))?;
    let headers = select_headers(leader_response.headers(), &upgrade::HEADERS);
    tokio::spawn(async move {
        // Keep both until the relay ends. While `connection` exists, the client counts as connected, so a
        // shutdown waits for the relay.
        let _held = (connection, memory);
        tokio::select! {
            () = upgrade::relay(client_upgrade, hyper::upgrade::on(leader_response)) => {}
            _ = give_up => {}
        }
    });
    Ok((StatusCode::SWITCHING_PROTOCOLS, headers).into_response())
}

/// Returns the response of the leader `node` as the client gets it. Its body ends when `give_up` completes.
async fn pass_back(response: Response<Incoming>, node: String, give_up: GiveUpSignal) -> Result<Response> {
    let status = response.status();
    let headers = select_headers(response.headers(), &RESPONSE_HEADERS);
    let body = response.into_body();
    let body = if body.size_hint().exact().is_some() {
        // Read it whole, so that the client gets an error status if the leader fails midway.
        let whole = tokio::select! {
            biased;
            whole = body.collect() => whole.map_err(|error| unanswered(&node, &root_cause(&error)))?,
            reason = give_up => return Err(unanswered(&node, reason)),
        };
        Body::from(whole.to_bytes())
    } else {
        stream_back(body, node, give_up)
    };
    Ok((status, headers, body).into_response())
}

/// Passes on a leader's body of unknown length, such as the acks for NDJSON, chunk by chunk. As on the
/// leader, an error is reported as the last line.
fn stream_back(body: Incoming, node: String, give_up: GiveUpSignal) -> Body {
    // The state `None` ends the body after an error.
    let state = Some((body.into_data_stream(), node, give_up));
    Body::from_stream(futures_util::stream::unfold(state, async |state| {
        let (mut chunks, node, mut give_up) = state?;
        let received = tokio::select! {
            biased;
            reason = &mut give_up => Err(reason.to_owned()),
            next = chunks.next() => next?.map_err(|error| root_cause(&error)),
        };
        let (bytes, state) = match received {
            Ok(chunk) => (chunk, Some((chunks, node, give_up))),
            Err(reason) => (Bytes::from(unanswered(&node, &reason).to_line()), None),
        };
        Some((Ok::<_, Infallible>(bytes), state))
    }))
}

/// Whether this server uses TLS, but a request to `address` wouldn't.
pub(super) fn is_downgrade(app: &App, address: &Uri) -> bool {
    app.settings().tls.is_some() && address.scheme_str() != Some("https")
}

/// Returns the URL at which this server calls `node`, which advertises `url`.
pub(super) fn reachable_url(cluster: &Cluster, node: &str, url: &str) -> String {
    replace_wildcard_host(url, || {
        let members = cluster.membership.members();
        members.iter().find(|member| member.name == node).map(|member| member.address.ip())
    })
}

/// Returns the URL at which others can reach a server. A wildcard host in `url` is replaced with the result
/// of `gossip_ip`, which is the server's IP address in the cluster's membership protocol, if that is known.
fn replace_wildcard_host(url: &str, gossip_ip: impl FnOnce() -> Option<IpAddr>) -> String {
    let url = url.trim_end_matches('/');
    let Some(wildcard) = ["//0.0.0.0:", "//[::]:"].into_iter().find(|host| url.contains(host)) else {
        return url.to_owned();
    };
    match gossip_ip() {
        Some(IpAddr::V4(host)) => url.replacen(wildcard, &format!("//{host}:"), 1),
        Some(IpAddr::V6(host)) => url.replacen(wildcard, &format!("//[{host}]:"), 1),
        None => url.to_owned(),
    }
}

/// Returns the headers with these names, and the attributes of a CloudEvent.
fn select_headers(headers: &HeaderMap, names: &[HeaderName]) -> HeaderMap {
    let kept = headers
        .iter()
        .filter(|(name, _)| names.contains(name) || name.as_str().starts_with(CLOUD_EVENT_PREFIX));
    kept.map(|(name, value)| (name.clone(), value.clone())).collect()
}

/// Returns the innermost error. The outer errors only name the layers of the HTTP client.
pub(super) fn root_cause(error: &(dyn Error + 'static)) -> String {
    std::iter::successors(Some(error), |error| (*error).source()).last().unwrap_or(error).to_string()
}

/// Whether sending a request has failed because the client's body couldn't be read.
fn is_request_body_error(error: &(dyn Error + 'static)) -> bool {
    // Only that body's errors have axum's type.
    std::iter::successors(Some(error), |error| (*error).source()).any(<dyn Error>::is::<axum::Error>)
}

/// Whether a connection has failed because of the other server's certificate.
fn is_certificate_error(error: &(dyn Error + 'static)) -> bool {
    if let Some(error) = error.downcast_ref::<rustls::Error>() {
        return matches!(
            error,
            rustls::Error::InvalidCertificate(_) | rustls::Error::NoCertificatesPresented
        );
    }
    // `io::Error::source` skips the error that the I/O error wraps, so get that one with `get_ref`.
    if let Some(wrapped) = error.downcast_ref::<std::io::Error>().and_then(std::io::Error::get_ref) {
        return is_certificate_error(wrapped);
    }
    error.source().is_some_and(is_certificate_error)
}

/// Returns the error for a leader that this server can't connect to. The request wasn't sent, so the client
/// can safely retry it.
fn cannot_connect(node: &str, error: &(dyn Error + 'static)) -> ApiError {
    let reason = root_cause(error);
    let help = if is_certificate_error(error) {
        "its certificate must name the host in its `server.cluster.url`, and a private CA must be in \
         `server.cluster.ca_file`"
    } else {
        "retry; if this persists, check that this server can reach the leader's `server.cluster.url`"
    };
    ApiError::later(format!("cannot connect to the leader `{node}`: {reason}")).help(help)
}

/// Returns the error for a forwarded request that got no response, and so may have taken effect.
fn unanswered(node: &str, reason: &str) -> ApiError {
    // Not 503: clients retry a 503 even without an idempotency key, which could repeat the effect.
    ApiError::new(StatusCode::BAD_GATEWAY, format!("the leader `{node}` hasn't answered: {reason}"))
        .help("the request may have taken effect; retry it with the same Idempotency-Key")
        .retry(Duration::from_secs(1))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_leader_that_listens_everywhere_is_called_at_the_address_of_its_gossip() {
        let at = |url, gossip: &str| replace_wildcard_host(url, || gossip.parse().ok());
        assert_eq!(at("http://0.0.0.0:8080", "10.0.0.2"), "http://10.0.0.2:8080");
        assert_eq!(at("https://[::]:8080", "fd00::2"), "https://[fd00::2]:8080");
        assert_eq!(at("http://10.0.0.0:8080/", "10.0.0.2"), "http://10.0.0.0:8080");
    }
}
