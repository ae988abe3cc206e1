//! Describes one service as OpenAPI 3.1.
//!
//! serde's attributes can give a type one schema when the service reads it from clients, and another when the
//! service writes it to them.

use disruptor_service::__private::SchemaFn;
use schemars::SchemaGenerator;
use schemars::generate::SchemaSettings;
use serde_json::{Map, Value, json};

const SCHEMAS_PREFIX: &str = "#/components/schemas/";

/// The prefix of references to written types, until those have their final names.
const TEMPORARY_PREFIX: &str = "#/written/";

/// The types of a service. Any JSON can stand for one that is missing.
pub(crate) struct ClientSchemas {
    pub(super) input: Option<SchemaFn>,
    pub(super) reply: Option<SchemaFn>,
    pub(super) output: Option<SchemaFn>,
    pub(super) message: Option<SchemaFn>,
    pub(super) queries: Vec<ClientQuery>,
}

pub(super) struct ClientQuery {
    pub(super) name: Option<String>,
    pub(super) schemas: Option<QuerySchemas>,
}

#[derive(Clone, Copy)]
pub(super) struct QuerySchemas {
    pub(super) body: SchemaFn,
    pub(super) result: SchemaFn,
}

impl ClientSchemas {
    /// Returns the service's OpenAPI document.
    pub(crate) fn openapi(&self, service: &str, version: u32) -> Value {
        let settings =
            |path: &'static str| SchemaSettings::draft2020_12().with(|it| it.definitions_path = path.into());
        let mut read = settings(SCHEMAS_PREFIX).into_generator();
        // A type that is both written and read may need a second name, which `with_definitions` chooses
        // below. Until then, references use `TEMPORARY_PREFIX`.
        let mut written = settings(TEMPORARY_PREFIX).for_serialize().into_generator();
        let paths = self.paths(service, &mut read, &mut written);
        let named = self.output_and_message_schemas(service, &mut written);
        let document = json!({
            "openapi": "3.1.0",
            "info": {"title": service, "version": version.to_string()},
            "paths": paths,
            "security": [{}, {"token": []}],
            "components": {"schemas": named, "securitySchemes": {"token": {"type": "http", "scheme": "bearer"}}},
        });
        let apply_transforms = true;
        let read = read.take_definitions(apply_transforms);
        let written = written.take_definitions(apply_transforms);
        let mut document = with_definitions(document, &read, &written);
        name_variants(document["components"]["schemas"].as_object_mut().expect("it is an object"));
        document
    }

    /// Describes the route of calls, and that of each query. The types to which they refer are added to the
    /// generators: requests to `read`, and responses to `written`.
    fn paths(
        &self,
        service: &str,
        read: &mut SchemaGenerator,
        written: &mut SchemaGenerator,
    ) -> Map<String, Value> {
        let mut paths = Map::new();
        let base = format!("/api/v1/disruptor/{service}");
        let timeout = parameter("timeout", "query", "number", "How long to wait for the reply, in seconds");
        let key = parameter("Idempotency-Key", "header", "string", "Makes the call safe to retry");
        let input = schema_or_any(self.input, read);
        let reply = schema_or_any(self.reply, written);
        paths.insert(format!("{base}/call"), operation("call", json!([timeout, key]), input, reply));
        let after = parameter("after", "query", "integer", "Wait until the state includes this sequence");
        let stale = parameter("stale", "query", "boolean", "Answer from this server's state, which may lag");
        let linearizable = parameter("linearizable", "query", "boolean", "Ask a majority even with `after`");
        for ClientQuery { name, schemas } in &self.queries {
            let body = schema_or_any(schemas.map(|schemas| schemas.body), read);
            let result = schema_or_any(schemas.map(|schemas| schemas.result), written);
            let path = match name {
                Some(name) => format!("query/{name}"),
                None => "query".to_owned(),
            };
            let id = path.replace('/', "_");
            let parameters = json!([timeout, after, stale, linearizable]);
            paths.insert(format!("{base}/{path}"), operation(&id, parameters, body, result));
        }
        paths
    }

    /// Returns the schemas of the service's output events and private messages. No route refers to these two
    /// types, so they are listed under the fixed names `ServiceOutput` and `ServiceMessage`.
    fn output_and_message_schemas(&self, service: &str, written: &mut SchemaGenerator) -> Map<String, Value> {
        let mut schemas = Map::new();
        let mut add = |name: &str, make_schema: SchemaFn, description: &str| {
            let schema = make_schema(written);
            schemas.insert(name.to_owned(), json!({"description": description, "allOf": [schema]}));
        };
        if let Some(output) = self.output {
            add(
                "ServiceOutput",
                output,
                &format!("The data of an event in the pipeline `{service}-outputs`"),
            );
        }
        if let Some(message) = self.message {
            add("ServiceMessage", message, "A private message on the connection");
        }
        schemas
    }
}

/// Returns a type's schema. A type without one gets `{}`, which accepts any JSON.
fn schema_or_any(make_schema: Option<SchemaFn>, generator: &mut SchemaGenerator) -> Value {
    make_schema.map_or_else(|| json!({}), |make_schema| make_schema(generator).to_value())
}

/// Adds the schemas of the types that the service reads from clients, and of those that it writes to them.
/// Returns the document with all its schemas finalized.
fn with_definitions(mut document: Value, read: &Map<String, Value>, written: &Map<String, Value>) -> Value {
    // If `Order` is written differently than it is read, it needs a second schema, `OrderWritten`. So does
    // every type that contains an `Order`. Those types aren't searched for: if any type differs, every type
    // that is both read and written gets a second schema.
    let suffix = if is_any_written_differently(read, written) { "Written" } else { "" };
    let final_name =
        |name: &str| if read.contains_key(name) { format!("{name}{suffix}") } else { name.to_owned() };
    let schemas = document["components"]["schemas"].as_object_mut().expect("it is an object");
    schemas.extend(written.iter().map(|(name, schema)| (final_name(name), schema.clone())));
    // With an empty `suffix`, a read schema replaces the written one of the same name. The two are equal.
    schemas.extend(read.clone());
    schemas.insert("ServiceProblem".to_owned(), problem_schema());
    finalize_schemas(document, &final_name)
}

/// Whether any type has one schema when it is read, and another when it is written.
fn is_any_written_differently(read: &Map<String, Value>, written: &Map<String, Value>) -> bool {
    let keep_name = str::to_owned;
    written.iter().any(|(name, as_written)| {
        let Some(as_read) = read.get(name) else { return false };
        // A `$ref` begins with `TEMPORARY_PREFIX` in `as_written`, but with `SCHEMAS_PREFIX` in `as_read`.
        // That is no real difference, so let `finalize_schemas` replace the prefix before comparing.
        *as_read != finalize_schemas(as_written.clone(), &keep_name)
    })
}

/// Rewrites the schemas in `value` to the form that clients get. Map types use `propertyNames` instead of
/// `patternProperties`, and a reference with `TEMPORARY_PREFIX` is redirected to its type's `final_name`.
fn finalize_schemas(mut value: Value, final_name: &dyn Fn(&str) -> String) -> Value {
    change_recursively(&mut value, &|part: &mut Value| {
        replace_pattern_properties(part);
        if let Some(Value::String(reference)) = part.get("$ref")
            && let Some(name) = reference.strip_prefix(TEMPORARY_PREFIX)
        {
            part["$ref"] = format!("{SCHEMAS_PREFIX}{}", final_name(name)).into();
        }
    });
    value
}

/// Calls `change` for every value that is nested in `value`, and then for `value` itself.
fn change_recursively(value: &mut Value, change: &dyn Fn(&mut Value)) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(|item| change_recursively(item, change)),
        Value::Object(fields) => fields.values_mut().for_each(|field| change_recursively(field, change)),
        _ => {}
    }
    change(value);
}

/// Rewrites a map's schema from `patternProperties` to `propertyNames`, and leaves any other value alone.
/// Client generators ignore `patternProperties`, and would read a map with integer keys as empty.
fn replace_pattern_properties(schema: &mut Value) {
    let Some(patterns) = schema.get("patternProperties").and_then(Value::as_object) else { return };
    // The two forms mean the same only if every key must match a single pattern.
    let forbids_unmatched_keys = schema["additionalProperties"].as_bool() == Some(false);
    let has_named_keys = schema.get("properties").is_some();
    if patterns.len() != 1 || !forbids_unmatched_keys || has_named_keys {
        return;
    }
    let Some((pattern, values)) = patterns.clone().into_iter().next() else { return };
    schema.as_object_mut().expect("it has fields").remove("patternProperties");
    schema["propertyNames"] = json!({"pattern": pattern});
    schema["additionalProperties"] = values;
}

/// Gives each enum variant with fields a named schema of its own, such as `CommandBid` for `Command::Bid`.
/// Client generators would give unnamed variants numbers instead, and some fail on them.
fn name_variants(schemas: &mut Map<String, Value>) {
    for (enum_name, mut schema) in schemas.clone() {
        let Some(Value::Array(variants)) = schema.get_mut("oneOf") else { continue };
        for variant in variants {
            if let Some(variant_name) = name_of_variant(&enum_name, variant)
                && !schemas.contains_key(&variant_name)
            {
                let reference = json!({"$ref": format!("{SCHEMAS_PREFIX}{variant_name}")});
                schemas.insert(variant_name, variant.take());
                *variant = reference;
            }
        }
        schemas.insert(enum_name, schema);
    }
}

/// Returns the enum's name followed by the variant's name in camel case, such as `CommandPlaceBid` for the
/// variant `place_bid` of `Command`. Returns `None` if the variant has no fields, or if the result isn't an
/// identifier.
fn name_of_variant(enum_name: &str, variant: &Value) -> Option<String> {
    let fields = variant["properties"].as_object()?;
    let tag = fields.values().find_map(|field| field["const"].as_str());
    // The name is the constant in the tag field, as in `{"type": "Bid", ...}`, or else the only key,
    // as in `{"Bid": {...}}`.
    let variant_name = tag.or(fields.keys().next().map(String::as_str)).unwrap_or_default();
    let words = variant_name.split(|sign: char| !sign.is_ascii_alphanumeric());
    let mut name = enum_name.to_owned();
    for word in words.filter(|word| !word.is_empty()) {
        name.push_str(&word[..1].to_uppercase());
        name.push_str(&word[1..]);
    }
    let is_identifier = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_');
    is_identifier.then_some(name)
}

fn parameter(name: &str, location: &str, kind: &str, description: &str) -> Value {
    json!({"name": name, "in": location, "description": description, "schema": {"type": kind}})
}

/// Describes the POST route of the call or of a query. `id` is `call`, `query` or `query_NAME`.
fn operation(id: &str, parameters: Value, body: Value, reply: Value) -> Value {
    let properties = json!({"sequence": {"type": "integer", "format": "int64"}, "reply": reply});
    let response = json!({"type": "object", "required": ["sequence", "reply"], "properties": properties});
    let problem = json!({"$ref": format!("{SCHEMAS_PREFIX}ServiceProblem")});
    let mut operation = json!({
        "operationId": id,
        "parameters": parameters,
        "responses": {
            "200": {"description": "The reply", "content": {"application/json": {"schema": response}}},
            "default": {"description": "An error", "content": {"application/problem+json": {"schema": problem}}},
        },
    });
    // A query that takes `()` needs no body.
    if id == "call" || body["type"] != "null" {
        operation["requestBody"] =
            json!({"required": true, "content": {"application/json": {"schema": body}}});
    }
    json!({"post": operation})
}

/// Returns the schema of an error response.
fn problem_schema() -> Value {
    let text = json!({"type": "string"});
    json!({
        "type": "object",
        "required": ["status", "code", "title", "detail"],
        "properties": {"status": {"type": "integer"}, "code": text, "title": text, "detail": text, "help": text},
    })
}
