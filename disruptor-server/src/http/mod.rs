//! The REST API.
//!
//! A request passes through these modules:
//!
//! | step | module | what happens |
//! |---|---|---|
//! | 1 | `listen` | accepts the connection |
//! | 2 | `quick`, or hyper | parses the request; `quick` is the fast path for small requests |
//! | 3 | `answer` | runs the next steps, and then counts and logs the response |
//! | 4 | `guard` | decides whether the request may proceed |
//! | 5 | `forward` | sends the request to the leader, if its route is served there |
//! | 6 | a handler | serves the route; the table `routes!` below names its module |
//!
//! **A check for every request belongs in `guard.rs`.** Repeated calls and a WebSocket's frames skip `answer`
//! and the router, so a check in any other place would miss them.
//!
//! A new route needs a handler and a line in the table. Handlers read a request with `extract` and `body`,
//! find its pipeline with `lookup`, and fail with `problem`.

mod access;
mod agents;
mod answer;
mod backup;
mod blocking;
mod body;
mod change;
mod cluster;
mod commits;
mod conditions;
mod connection;
mod dead;
mod description;
mod encoding;
mod extract;
mod forward;
pub(crate) mod groups;
mod guard;
mod headers;
mod health;
mod idempotency;
mod last_event;
mod listen;
mod lookup;
mod manage;
mod object;
mod ownership;
mod page;
mod problem;
mod publish;
pub(crate) mod quick;
mod reachability;
mod read;
mod rebalance;
mod service;
mod socket;
mod target;
mod tickets;
mod upgrade;
mod watch;

use std::sync::{Arc, LazyLock};

use axum::Router;
use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use axum::routing::get;
use disruptor_api::Code;
use utoipa::OpenApi;

use crate::app::App;
use access::{Line, Reach, Rule, Rules, ServedBy};
use description::{AcceptJson, Common, Token};
use problem::ApiError;

pub(crate) use listen::serve;

type Shared = Arc<App>;

/// Tells a connection that its request has its place in the log, so that the next request may start.
type OnLogged<'a> = &'a (dyn Fn() + Sync);

/// The callback for requests outside the fast path. Only that path needs to know when a request is logged.
const IGNORE_LOGGED: OnLogged<'static> = &|| ();

/// The OpenAPI description, which is generated from the routes.
const DESCRIPTION: &str = include_str!("../../openapi.json");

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
            modifiers(&Common, &Token, &AcceptJson),
        )]
        struct Api;

        const LINES: &[Line] = &[
            $(Line {
                method: stringify!($method),
                path: $path,
                rule: Rule { role: crate::Role::$role, reach: Reach::$reach, served_by: ServedBy::$by },
            },)*
            Line {
                method: "get",
                path: "/api/v1/openapi.json",
                rule: Rule { role: crate::Role::Read, reach: Reach::Filtered, served_by: ServedBy::Any },
            },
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
    get "/api/v1/disruptor/{pipeline}/partitions" => service::list_partitions [Read, Service, Any],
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
    delete "/api/v1/cluster/members/{node}" => cluster::remove_member [Admin, Server, Any],
    get "/api/v1/cluster/rebalance" => rebalance::plan_rebalance [Admin, Server, Any],
    post "/api/v1/cluster/rebalance" => rebalance::rebalance [Admin, Server, Any],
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
    get "/health/ready" => health::ready [Read, Public, Any],
    get "/metrics" => health::metrics [Read, Filtered, Any],
    get "/api/v1/version" => health::version [Read, Filtered, Any],
}

static RULES: LazyLock<Rules> = LazyLock::new(|| Rules::new(LINES));

/// Returns the description of the API as OpenAPI 3.1.
#[must_use]
pub fn openapi() -> String {
    Api::openapi().to_pretty_json().expect("it has only texts as keys") + "\n"
}

/// Returns the router for the whole server: the routes of the table `routes!`, the OpenAPI description, and
/// the dashboard's files.
pub(crate) fn routes(app: Shared) -> Router {
    let description = async || ([(CONTENT_TYPE, "application/json")], DESCRIPTION);
    let router = operations().route("/api/v1/openapi.json", get(description)).merge(page::routes());
    router
        .fallback(async || unknown_route())
        .method_not_allowed_fallback(async || wrong_method())
        .with_state(app)
}

fn unknown_route() -> ApiError {
    ApiError::not_found("no such route")
        .code(Code::RouteNotFound)
        .help("GET /api/v1/disruptor lists the pipelines, and docs/reference/rest.md lists all routes")
}

fn wrong_method() -> ApiError {
    ApiError::new(StatusCode::METHOD_NOT_ALLOWED, "this route doesn't accept this method")
        .help("the Allow header lists the methods that it accepts")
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
