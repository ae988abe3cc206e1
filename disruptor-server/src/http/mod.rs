//! The REST API.

mod access;
mod agents;
mod answer;
mod backup;
mod body;
mod change;
mod cluster;
mod conditions;
mod connection;
mod cors;
mod dead;
mod encoding;
mod forward;
pub(crate) mod groups;
mod guard;
mod headers;
mod health;
mod linger;
mod listen;
mod manage;
mod object;
mod page;
mod problem;
mod publish;
pub(crate) mod quick;
mod read;
mod service;
mod socket;
mod tickets;
mod unused;
mod upgrade;
mod watch;

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use axum::Router;
use axum::body::Bytes;
use axum::extract::{FromRequest, FromRequestParts, Request};
use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use axum::http::request::Parts;
use axum::routing::get;
use disruptor_api::Code;
use disruptor_cluster::replication::Role;
use disruptor_engine::PublishError;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use utoipa::OpenApi;

use crate::app::App;
use crate::pipelines::Hosted;
use access::{Access, Line, Reach, Rule, Rules, ServedBy};
use encoding::Encoded;
pub(crate) use listen::serve;
use problem::ApiError;

type Shared = Arc<App>;

/// Tells a connection that its request has its place in the log, so that the next request may start.
type OnLogged<'a> = &'a (dyn Fn() + Sync);

/// The OpenAPI description, which is generated from the routes.
const DESCRIPTION: &str = include_str!("../../openapi.json");

/// How long a request waits for its change to be replicated.
const NOTES_TIMEOUT: Duration = Duration::from_secs(5);

/// The maximum number of alternatives that an error lists for an unknown name.
const MAX_LISTED_NAMES: usize = 20;

struct Token;

impl utoipa::Modify for Token {
    fn modify(&self, api: &mut utoipa::openapi::OpenApi) {
        use utoipa::openapi::path::{ParameterBuilder, ParameterIn};
        use utoipa::openapi::security::{HttpAuthScheme, HttpBuilder, SecurityScheme};
        let token = SecurityScheme::Http(HttpBuilder::new().scheme(HttpAuthScheme::Bearer).build());
        api.components.get_or_insert_default().add_security_scheme("token", token);
        let ticket = ParameterBuilder::new()
            .name("ticket")
            .parameter_in(ParameterIn::Query)
            .description(Some("A ticket for this pipeline, in place of a token."))
            .schema(Some(<String as utoipa::PartialSchema>::schema()))
            .build();
        let takes_ticket = |rule: &Rule| matches!(rule.reach, Reach::PipelineOrTicket | Reach::Service);
        for (_, path, _) in LINES.iter().filter(|line| line.0 == "get" && takes_ticket(&line.2)) {
            let operation = api.paths.paths.get_mut(*path).and_then(|path| path.get.as_mut());
            operation
                .expect("the route has this method")
                .parameters
                .get_or_insert_default()
                .push(ticket.clone().into());
        }
    }
}

/// Adds the new names of keys, which the derived schemas lack.
struct RenamedKeys;

impl utoipa::Modify for RenamedKeys {
    fn modify(&self, api: &mut utoipa::openapi::OpenApi) {
        use utoipa::openapi::{RefOr, Schema};
        let schemas = &mut api.components.get_or_insert_default().schemas;
        for &(owner, old, new) in disruptor_api::renamed::KEYS {
            let description = match schemas.get_mut(owner) {
                Some(RefOr::T(Schema::Object(object))) => {
                    object.properties.insert(new.to_owned(), object.properties[old].clone());
                    &mut object.description
                }
                Some(RefOr::T(Schema::OneOf(variants))) => {
                    let renamed = variants.items.iter().find_map(|variant| {
                        let RefOr::T(Schema::Object(mut object)) = variant.clone() else { return None };
                        let value = object.properties.remove(old)?;
                        object.properties.insert(new.to_owned(), value);
                        object.required = vec![new.to_owned()];
                        Some(RefOr::T(Schema::Object(object)))
                    });
                    variants.items.extend(renamed);
                    &mut variants.description
                }
                _ => continue,
            };
            let note = format!(" Requests accept `{new}` or its old name `{old}`. Responses use `{old}`.");
            description.get_or_insert_default().push_str(&note);
        }
    }
}

/// Declares an `Accept` header on the routes that respond with NDJSON unless a client asks for JSON.
/// Generated clients can parse only JSON, and most of them send only the headers that are declared.
struct AcceptJson;

impl utoipa::Modify for AcceptJson {
    fn modify(&self, api: &mut utoipa::openapi::OpenApi) {
        let header = serde_json::json!({
            "name": "Accept",
            "in": "header",
            "required": false,
            "description": "The format of the response. Without this header, the response is NDJSON.",
            "schema": {"type": "string", "default": "application/json"},
        });
        for operation in api.paths.paths.values_mut().filter_map(|path| path.get.as_mut()) {
            let content = &serde_json::json!(operation.responses)["200"]["content"];
            if ["application/json", "application/x-ndjson"].iter().all(|media| content.get(media).is_some()) {
                let header = serde_json::from_value(header.clone()).expect("a parameter");
                operation.parameters.get_or_insert_default().push(header);
            }
        }
    }
}

/// Declares the router and the OpenAPI description from one table. The server serves the description from a
/// generated file, so the code that builds the description isn't linked into the binary.
///
/// A line ends with its rule: the role that the route needs, its [`Reach`], and what it is [`ServedBy`].
macro_rules! routes {
    ($($method:ident $path:literal => $module:ident::$function:ident [$role:ident, $reach:ident, $by:ident],)*) => {
        #[derive(OpenApi)]
        #[openapi(
            info(
                title = "disruptor",
                description = "A sequencer that you can curl: durable, ordered event streams over HTTP. A \
                    successful response has a header `Disruptor-Warning` for each part of the request that \
                    had no effect.",
                license(name = "MIT OR Apache-2.0", identifier = "MIT OR Apache-2.0"),
            ),
            tags(
                (name = "events", description = "Publish and read"),
                (name = "groups", description = "Share a pipeline's events among workers"),
                (name = "pipelines", description = "Create, watch and delete"),
                (name = "services", description = "Call, query and operate the services of a program"),
                (name = "agents", description = "The agents of a program that embeds the server"),
                (name = "cluster", description = "The cluster's servers, and each pipeline's leader"),
                (name = "backups", description = "What `disruptor backup` and `disruptor restore` call"),
                (name = "server", description = "Health and metrics"),
            ),
            paths($($module::$function),*),
            security((), ("token" = [])),
            modifiers(&Token, &RenamedKeys, &AcceptJson),
        )]
        struct Api;

        const LINES: &[Line] = &[
            $((stringify!($method), $path, Rule { role: crate::Role::$role, reach: Reach::$reach, served_by: ServedBy::$by }),)*
            ("get", "/api/v1/openapi.json", Rule { role: crate::Role::Read, reach: Reach::Filtered, served_by: ServedBy::Any }),
        ];

        fn operations() -> Router<Shared> {
            Router::new()$(.route($path, axum::routing::$method($module::$function)))*
        }

        #[test]
        fn each_route_is_served_where_its_handler_describes_it() {
            let paths = serde_json::json!(Api::openapi().paths);
            $(
                let described = paths[$path][stringify!($method)]["operationId"].as_str();
                assert!(described.is_some_and(|id| id.starts_with(stringify!($function))), "{}", $path);
            )*
        }
    };
}

routes! {
    post "/api/v1/disruptor/{pipeline}/events" => publish::publish [Write, Pipeline, Leader],
    get "/api/v1/disruptor/{pipeline}/events" => read::read [Read, PipelineOrTicket, Any],
    post "/api/v1/disruptor/{pipeline}/tickets" => tickets::create_ticket [Read, Pipeline, Any],
    post "/api/v1/disruptor/{pipeline}/events/batch" => publish::publish_batch [Write, Pipeline, Leader],
    post "/api/v1/events/batch" => publish::publish_to_several [Write, Filtered, Any],
    get "/api/v1/disruptor/{pipeline}/groups" => groups::list_groups [Read, Pipeline, Stages],
    put "/api/v1/disruptor/{pipeline}/groups/{group}" => groups::put_group [Write, Pipeline, Stages],
    get "/api/v1/disruptor/{pipeline}/groups/{group}" => groups::get_group [Read, Pipeline, Stages],
    delete "/api/v1/disruptor/{pipeline}/groups/{group}" => groups::delete_group [Admin, Pipeline, Stages],
    post "/api/v1/disruptor/{pipeline}/groups/{group}/pull" => groups::pull_events [Write, Pipeline, Stages],
    post "/api/v1/disruptor/{pipeline}/groups/{group}/ack" => groups::ack_events [Write, Pipeline, Stages],
    post "/api/v1/disruptor/{pipeline}/groups/{group}/extend" => groups::extend_events [Write, Pipeline, Stages],
    post "/api/v1/disruptor/{pipeline}/groups/{group}/nack" => groups::nack_events [Write, Pipeline, Stages],
    post "/api/v1/disruptor/{pipeline}/groups/{group}/reject" => groups::reject_events [Write, Pipeline, Stages],
    post "/api/v1/disruptor/{pipeline}/groups/{group}/rewind" => groups::rewind_group [Admin, Pipeline, Stages],
    post "/api/v1/disruptor/{pipeline}/call" => service::call [Write, Service, Leader],
    post "/api/v1/disruptor/{pipeline}/query" => service::query [Read, Service, Any],
    post "/api/v1/disruptor/{pipeline}/query/{name}" => service::named_query [Read, Service, Any],
    get "/api/v1/disruptor/{pipeline}/connect" => service::connect [Read, Service, Connection],
    get "/api/v1/disruptor/{pipeline}/openapi.json" => service::service_contract [Read, Pipeline, Any],
    get "/api/v1/disruptor/{pipeline}/service" => service::service_status [Read, Pipeline, Any],
    post "/api/v1/disruptor/{pipeline}/service/skip" => service::skip_input [Admin, Pipeline, Leader],
    post "/api/v1/disruptor/{pipeline}/service/accept-divergence" => service::accept_divergence [Admin, Pipeline, LeaderIfAny],
    post "/api/v1/disruptor/{pipeline}/service/restart" => service::restart_service [Admin, Pipeline, Any],
    post "/api/v1/disruptor/{pipeline}/service/snapshot" => service::take_snapshot [Admin, Pipeline, Leader],
    post "/api/v1/disruptor/{pipeline}/service/upgrade" => service::upgrade_service [Admin, Pipeline, Leader],
    post "/api/v1/disruptor/{pipeline}/service/resume-channel" => service::resume_channel [Admin, Pipeline, Leader],
    post "/api/v1/disruptor" => manage::create [Admin, Filtered, Any],
    get "/api/v1/disruptor" => manage::list [Read, Filtered, Any],
    get "/api/v1/disruptor/{pipeline}" => manage::get [Read, Pipeline, Any],
    delete "/api/v1/disruptor/{pipeline}" => manage::delete [Admin, Pipeline, Any],
    put "/api/v1/disruptor/{pipeline}" => change::change [Admin, Pipeline, Any],
    post "/api/v1/disruptor/{pipeline}/start" => manage::start [Admin, Pipeline, Stages],
    post "/api/v1/disruptor/{pipeline}/stop" => manage::stop [Admin, Pipeline, Stages],
    get "/api/v1/disruptor/{pipeline}/topology" => manage::topology [Read, Pipeline, Any],
    post "/api/v1/validate" => manage::validate [Admin, Filtered, Any],
    get "/api/v1/disruptor/{pipeline}/dead" => dead::list [Read, Pipeline, StagesWithoutRedirect],
    get "/api/v1/agents" => agents::list_agents [Read, Server, Any],
    post "/api/v1/agents/{agent}/restart" => agents::restart_agent [Admin, Server, Any],
    post "/api/v1/disruptor/{pipeline}/dead/{number}" => dead::resend [Admin, Pipeline, StagesWithoutRedirect],
    post "/api/v1/disruptor/{pipeline}/dead/{number}/retry" => dead::retry [Admin, Pipeline, StagesWithoutRedirect],
    delete "/api/v1/disruptor/{pipeline}/dead/{number}" => dead::dismiss [Admin, Pipeline, StagesWithoutRedirect],
    get "/api/v1/backup" => backup::list_backup_sources [Admin, Server, Any],
    get "/api/v1/backup/{pipeline}/state" => backup::export_state [Admin, Server, Any],
    get "/api/v1/backup/{pipeline}/end" => backup::export_end [Admin, Server, Any],
    get "/api/v1/backup/{pipeline}/events" => backup::export_events [Admin, Server, Any],
    put "/api/v1/backup/{pipeline}" => backup::restore_pipeline [Admin, Server, Any],
    get "/api/v1/cluster" => cluster::show [Read, Filtered, Any],
    post "/api/v1/cluster/pipelines/{pipeline}/promote" => cluster::promote [Admin, Pipeline, Any],
    post "/api/v1/cluster/pipelines/{pipeline}/resolve" => cluster::resolve [Admin, Pipeline, Any],
    post "/api/v1/cluster/join" => cluster::join [Admin, Server, Any],
    post "/api/v1/cluster/leave" => cluster::leave [Admin, Server, Any],
    post "/api/v1/cluster/migrate" => cluster::migrate [Admin, Server, Any],
    delete "/api/v1/cluster/members/{node}" => cluster::remove_member [Admin, Server, Any],
    get "/api/v1/cluster/recover" => cluster::plan_recovery [Admin, Server, Any],
    post "/api/v1/cluster/recover" => cluster::recover [Admin, Server, Any],
    get "/api/v1/disruptor/{pipeline}/health" => health::pipeline_health [Read, Pipeline, Any],
    get "/api/v1/disruptor/{pipeline}/metrics" => health::pipeline_metrics [Read, Pipeline, Any],
    get "/api/v1/disruptor/{pipeline}/history" => watch::pipeline_history [Read, Pipeline, Any],
    get "/api/v1/history" => watch::history [Read, Filtered, Any],
    get "/api/v1/alerts" => watch::alerts [Read, Filtered, Any],
    get "/api/v1/overview" => watch::overview [Read, Filtered, Any],
    get "/health" => health::health [Read, Public, Any],
    get "/health/live" => health::live [Read, Public, Any],
    get "/metrics" => health::metrics [Read, Filtered, Any],
    get "/api/v1/version" => health::version [Read, Filtered, Any],
}

static RULES: LazyLock<Rules> = LazyLock::new(|| Rules::new(LINES));

/// Returns the description of the API as OpenAPI 3.1.
#[must_use]
pub fn openapi() -> String {
    Api::openapi().to_pretty_json().expect("it has only texts as keys") + "\n"
}

/// Returns the routes of the API.
pub(crate) fn routes(app: Shared) -> Router {
    let description = async || ([(CONTENT_TYPE, "application/json")], DESCRIPTION);
    let router = operations().route("/api/v1/openapi.json", get(description)).merge(page::routes());
    router
        .fallback(async || unknown_route())
        .method_not_allowed_fallback(async || wrong_method())
        .with_state(app)
}

fn unknown_route() -> ApiError {
    ApiError::new(StatusCode::NOT_FOUND, "no such route")
        .code(Code::RouteNotFound)
        .help("GET /api/v1/disruptor lists the pipelines, and docs/reference/rest.md lists all routes")
}

fn wrong_method() -> ApiError {
    ApiError::new(StatusCode::METHOD_NOT_ALLOWED, "this route doesn't accept this method")
        .help("the Allow header lists the methods that it accepts")
}

/// Returns the pipeline with this name.
fn find(app: &App, name: &str) -> Result<Arc<Hosted>, ApiError> {
    if let Some(hosted) = app.pipelines.get(name) {
        return Ok(hosted);
    }
    // Ask before looking for a replica, which may appear at any moment.
    let is_in_doubt = app.cluster.as_ref().is_some_and(|cluster| cluster.may_have(name));
    if let Some(problems) = app.pipelines.failure(name) {
        return Err(ApiError::problems(StatusCode::SERVICE_UNAVAILABLE, problems));
    }
    if is_replicated(app, name) {
        return Err(ApiError::later(format!("this server's replica of `{name}` isn't open yet")));
    }
    if let Some(cluster) = app.cluster.as_ref().filter(|cluster| cluster.has_service(name)) {
        let reason = cluster.problem().unwrap_or_else(|| "this server is joining the cluster".to_owned());
        return Err(ApiError::later(format!("the service `{name}` hasn't started yet: {reason}")));
    }
    if is_in_doubt {
        let problem = app.cluster.as_ref().and_then(|cluster| cluster.problem());
        let cause = problem.map(|problem| format!(": {problem}")).unwrap_or_default();
        let text = format!("this server doesn't know yet which pipelines the cluster has{cause}");
        return Err(ApiError::later(text));
    }
    Err(ApiError::new(StatusCode::NOT_FOUND, format!("there is no pipeline `{}`", name.escape_debug()))
        .code(Code::PipelineNotFound)
        .help(CREATE_HELP))
}

const CREATE_HELP: &str = "create it with POST /api/v1/disruptor";

/// Adds the pipelines that the caller may see to the error for an unknown pipeline.
fn suggest_pipelines(app: &App, access: &Access, failure: ApiError) -> ApiError {
    let names = app.pipelines.list().into_iter().map(|it| it.pipeline.spec().name.clone());
    let names: Vec<_> = names.filter(|name| access.allows(app, name)).take(MAX_LISTED_NAMES + 1).collect();
    if names.is_empty() || names.len() > MAX_LISTED_NAMES {
        return failure;
    }
    failure.help(format!("{CREATE_HELP}, or choose from `{}`", names.join("`, `"))).known(names)
}

/// Returns a pipeline for a change that only its leader may make. A standby reaches this function only if the
/// leader has just changed, or if the name is percent-encoded in the URL.
fn find_led(app: &App, name: &str) -> Result<Arc<Hosted>, ApiError> {
    let hosted = find(app, name)?;
    match app.cluster.as_ref().and_then(|cluster| cluster.status(name)) {
        Some(status) if status.role != Role::Leader => Err(PublishError::Standby.into()),
        _ => Ok(hosted),
    }
}

fn is_replicated(app: &App, name: &str) -> bool {
    app.cluster.as_ref().is_some_and(|cluster| cluster.status(name).is_some())
}

/// Waits until the notes that a request has saved are replicated, so that they survive a failover.
fn wait_for_notes(hosted: &Hosted) -> Result<(), ApiError> {
    if hosted.pipeline.stream().wait_for_notes(NOTES_TIMEOUT) {
        return Ok(());
    }
    Err(ApiError::later(
        "the change was applied here, but the replicas haven't confirmed it, so a failover may undo it",
    )
    .help("send the request again"))
}

/// The query of a request. Unknown parameters are errors, so that a misspelled one isn't silently ignored.
struct Query<T>(T);

impl<T: DeserializeOwned + Default, S: Sync> FromRequestParts<S> for Query<T> {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, ApiError> {
        if parts.uri.query().is_none_or(str::is_empty) {
            return Ok(Self(T::default()));
        }
        axum::extract::Query::try_from_uri(&parts.uri)
            .map(|axum::extract::Query(query)| Self(query))
            .map_err(|error| ApiError::bad_request(error.body_text()).code(Code::InvalidParameter))
    }
}

/// A non-negative number in a query. The OpenAPI description declares it as an `int64`.
#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(try_from = "i64")]
struct Count(u64);

impl TryFrom<i64> for Count {
    type Error = &'static str;

    fn try_from(number: i64) -> Result<Self, Self::Error> {
        u64::try_from(number).map(Self).map_err(|_| "the number can't be negative")
    }
}

/// The path parameters of a request.
struct Path<T>(T);

impl<T: DeserializeOwned + Send, S: Send + Sync> FromRequestParts<S> for Path<T> {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, ApiError> {
        let path = axum::extract::Path::from_request_parts(parts, state).await;
        path.map(|axum::extract::Path(path)| Self(path))
            .map_err(|error| ApiError::bad_request(error.body_text()).code(Code::InvalidParameter))
    }
}

/// The complete body of a request that doesn't publish events, such as a pipeline definition.
struct Payload(Bytes);

const MAX_PAYLOAD_BYTES: u64 = 2 << 20;

/// Each of these characters can add a node to the tree of a parsed definition. A TOML table is the largest
/// node.
const NODE_MARKS: &[u8] = b"{[,.=:\n";
const NODE_BYTES: usize = 1536;

impl FromRequest<Shared> for Payload {
    type Rejection = ApiError;

    async fn from_request(request: Request, app: &Shared) -> Result<Self, ApiError> {
        let caller = *request.extensions().get().expect("the connection has added the caller");
        // The replacement data of a dead letter is an event, which isn't parsed into a tree. Neither
        // is a request to a group.
        let is_parsed = !matches!(request.uri().path().split('/').nth(5), Some("dead" | "groups"));
        let mut memory =
            body::BodyMemory::new(app, "", caller).decompressing(Encoded::of(request.headers())?);
        let body = memory.read(request.into_body(), MAX_PAYLOAD_BYTES).await?;
        let body =
            body.ok_or_else(|| ApiError::new(StatusCode::PAYLOAD_TOO_LARGE, "the request exceeds 2 MiB"))?;
        if is_parsed {
            let nodes = body.iter().filter(|byte| NODE_MARKS.contains(byte)).count();
            memory.reserve(memory.bytes() + nodes * NODE_BYTES).await?;
        }
        Ok(Self(memory.attach_to(body)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_reference_in_the_openapi_document_has_a_schema() {
        let text = openapi();
        let document: serde_json::Value = serde_json::from_str(&text).expect("JSON");
        for reference in text.split("\"$ref\": \"#").skip(1).filter_map(|rest| rest.split('"').next()) {
            assert!(document.pointer(reference).is_some(), "{reference}");
        }
    }

    /// Regenerate the file with `UPDATE=1 cargo test -p disruptor-server --lib openapi`.
    #[test]
    fn openapi_document_in_the_repository_is_current() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/openapi.json");
        if std::env::var_os("UPDATE").is_some() {
            std::fs::write(path, openapi()).expect("written");
        }
        let committed = std::fs::read_to_string(path).unwrap_or_default();
        assert!(
            committed == openapi(),
            "run `UPDATE=1 cargo test -p disruptor-server --lib openapi`, and look at the changes"
        );
    }
}
