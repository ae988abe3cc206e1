//! The parts of the OpenAPI description that can't be derived from the handlers.

use utoipa::openapi::path::{ParameterBuilder, ParameterIn};
use utoipa::openapi::security::{HttpAuthScheme, HttpBuilder, SecurityScheme};
use utoipa::openapi::{OpenApi, RefOr, Required};
use utoipa::{IntoResponses, Modify, PartialSchema};

use super::LINES;
use super::access::{Reach, Rule};
use super::problem::OtherResponses;

fn text_parameter(name: &str, place: ParameterIn, description: &str) -> ParameterBuilder {
    let parameter = ParameterBuilder::new().name(name).parameter_in(place);
    parameter.description(Some(description)).schema(Some(String::schema()))
}

/// Declares what all routes have: the default response, and the names in the path. A handler can describe
/// such a name itself.
pub(super) struct Common;

impl Modify for Common {
    fn modify(&self, api: &mut OpenApi) {
        for (path, item) in &mut api.paths.paths {
            for operation in
                [&mut item.get, &mut item.put, &mut item.post, &mut item.delete].into_iter().flatten()
            {
                operation.responses.responses.extend(OtherResponses::responses());
                let is_service = operation.tags.iter().flatten().any(|tag| tag == "services");
                let pipeline = if is_service { "service" } else { "pipeline" };
                // Each name goes to the front. `pipeline` is the first in every path, so it is the last here.
                let names = [
                    ("agent", "agent"),
                    ("group", "group"),
                    ("name", "query"),
                    ("node", "server"),
                    ("pipeline", pipeline),
                ];
                for (name, noun) in
                    names.into_iter().filter(|(name, _)| path.contains(&format!("{{{name}}}")))
                {
                    let parameters = operation.parameters.get_or_insert_default();
                    if !parameters.iter().any(|it| matches!(it, RefOr::T(it) if it.name == name)) {
                        let parameter =
                            text_parameter(name, ParameterIn::Path, &format!("The name of the {noun}"));
                        parameters.insert(0, parameter.required(Required::True).build().into());
                    }
                }
            }
        }
    }
}

/// Declares the bearer token, and the parameter `ticket` of the routes that take one.
pub(super) struct Token;

impl Modify for Token {
    fn modify(&self, api: &mut OpenApi) {
        let token = SecurityScheme::Http(HttpBuilder::new().scheme(HttpAuthScheme::Bearer).build());
        api.components.get_or_insert_default().add_security_scheme("token", token);
        let description = "A ticket for this pipeline, in place of a token.";
        let ticket = text_parameter("ticket", ParameterIn::Query, description).build();
        // Add the parameter to each GET route that accepts a ticket. `LINES` is the table of all routes.
        let takes_ticket = |rule: &Rule| matches!(rule.reach, Reach::PipelineOrTicket | Reach::Service);
        for route in LINES.iter().filter(|route| route.method == "get" && takes_ticket(&route.rule)) {
            let operation = api.paths.paths.get_mut(route.path).and_then(|path| path.get.as_mut());
            operation
                .expect("the route has this method")
                .parameters
                .get_or_insert_default()
                .push(ticket.clone().into());
        }
    }
}

/// Declares an `Accept` header on the routes that respond with NDJSON unless a client asks for JSON.
/// Generated clients can parse only JSON, and most of them send only the headers that are declared.
pub(super) struct AcceptJson;

impl Modify for AcceptJson {
    fn modify(&self, api: &mut OpenApi) {
        // `default` is the value that a generated client should send. The server's own default is NDJSON.
        let header = serde_json::json!({
            "name": "Accept",
            "in": "header",
            "required": false,
            "description": "The format of the response. Without this header, the response is NDJSON.",
            "schema": {"type": "string", "default": "application/json"},
        });
        for operation in api.paths.paths.values_mut().filter_map(|path| path.get.as_mut()) {
            // `content` has a key for each media type of the 200 response. The responses are converted to
            // JSON first, because indexing JSON with a missing key simply gives `null`.
            let content = &serde_json::json!(operation.responses)["200"]["content"];
            let offers = |media: &str| content.get(media).is_some();
            if offers("application/json") && offers("application/x-ndjson") {
                let header = serde_json::from_value(header.clone()).expect("a parameter");
                operation.parameters.get_or_insert_default().push(header);
            }
        }
    }
}
