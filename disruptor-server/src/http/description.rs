//! The parts of the OpenAPI description that can't be derived from the handlers.

use utoipa::openapi::{RefOr, Schema};

use super::LINES;
use super::access::{Reach, Rule};

/// Declares the bearer token, and the parameter `ticket` of the routes that take one.
pub(super) struct Token;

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

/// Adds the new names of renamed keys to the schemas. A renamed field or variant keeps its old name in Rust,
/// and has the new one only as a serde alias, so the derived schemas lack it.
pub(super) struct RenamedKeys;

impl utoipa::Modify for RenamedKeys {
    fn modify(&self, api: &mut utoipa::openapi::OpenApi) {
        let schemas = &mut api.components.get_or_insert_default().schemas;
        for &(type_name, old, new) in disruptor_api::renamed::KEYS {
            if let Some(RefOr::T(schema)) = schemas.get_mut(type_name) {
                add_new_name(schema, old, new);
            }
        }
    }
}

/// Makes a type's schema accept the key `new` as well as `old`, and says so in its description. A struct gets
/// a second property, and an enum a second variant.
fn add_new_name(schema: &mut Schema, old: &str, new: &str) {
    let note = || format!(" Requests accept `{new}` or its old name `{old}`. Responses use `{old}`.");
    match schema {
        Schema::Object(object) => {
            object.properties.insert(new.to_owned(), object.properties[old].clone());
            object.description.get_or_insert_default().push_str(&note());
        }
        Schema::OneOf(variants) => {
            let renamed = variants.items.iter().find_map(|variant| rename_variant(variant, old, new));
            if let Some(renamed) = renamed {
                variants.items.push(renamed);
            }
            variants.description.get_or_insert_default().push_str(&note());
        }
        _ => {}
    }
}

/// Copies the schema of an enum's variant, and renames the variant from `old` to `new`. Returns `None` for
/// any other variant. In JSON, a variant is an object with its name as the only key, as in `{"old": ...}`.
fn rename_variant(variant: &RefOr<Schema>, old: &str, new: &str) -> Option<RefOr<Schema>> {
    let RefOr::T(Schema::Object(mut object)) = variant.clone() else { return None };
    let value = object.properties.remove(old)?;
    object.properties.insert(new.to_owned(), value);
    object.required = vec![new.to_owned()];
    Some(RefOr::T(Schema::Object(object)))
}

/// Declares an `Accept` header on the routes that respond with NDJSON unless a client asks for JSON.
/// Generated clients can parse only JSON, and most of them send only the headers that are declared.
pub(super) struct AcceptJson;

impl utoipa::Modify for AcceptJson {
    fn modify(&self, api: &mut utoipa::openapi::OpenApi) {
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
