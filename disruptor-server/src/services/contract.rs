//! Describes one service as OpenAPI 3.1.
//!
//! A type is *read* if the service deserializes it from clients, and *written* if the service serializes it
//! for them. serde's attributes can give one type different schemas in the two directions.

use disruptor_service::__private::SchemaFn;
use schemars::SchemaGenerator;
use schemars::generate::SchemaSettings;
use serde_json::{Map, Value, json};

const SCHEMAS: &str = "#/components/schemas/";

/// Where the schemas of results are, until they have their final names.
const WRITTEN: &str = "#/written/";

/// The types of a service. Any JSON can stand for one that is missing.
pub(crate) struct Published {
    pub(super) input: Option<SchemaFn>,
    pub(super) reply: Option<SchemaFn>,
    pub(super) output: Option<SchemaFn>,
    pub(super) message: Option<SchemaFn>,
    pub(super) queries: Vec<PublishedQuery>,
}

pub(super) struct PublishedQuery {
    pub(super) name: Option<String>,
    pub(super) schemas: Option<QuerySchemas>,
}

#[derive(Clone, Copy)]
pub(super) struct QuerySchemas {
    pub(super) body: SchemaFn,
    pub(super) result: SchemaFn,
}

impl Published {
    /// Returns the service's OpenAPI document.
    pub(crate) fn openapi(&self, service: &str, version: u32) -> Value {
        let settings =
            |path: &'static str| SchemaSettings::draft2020_12().with(|it| it.definitions_path = path.into());
        // These collect the types that the service reads from clients, and those that it writes to them.
        // References to written types get the temporary prefix `WRITTEN`, because a type that is both read
        // and written may need a second name. `with_definitions` decides that, and replaces the prefix.
        let mut read = settings(SCHEMAS).into_generator();
        let mut written = settings(WRITTEN).for_serialize().into_generator();
        let paths = self.paths(service, &mut read, &mut written);
        let others = self.other_schemas(service, &mut written);
        let document = json!({
            "openapi": "3.1.0",
            "info": {"title": service, "version": version.to_string()},
            "paths": paths,
            "security": [{}, {"token": []}],
            "components": {"schemas": others, "securitySchemes": {"token": {"type": "http", "scheme": "bearer"}}},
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
        // A type without a schema gets `{}`, which accepts any JSON.
        let schema = |of: Option<SchemaFn>, generator: &mut SchemaGenerator| {
            of.map_or(json!({}), |of| of(generator).to_value())
        };
        let mut paths = Map::new();
        let base = format!("/api/v1/disruptor/{service}");
        let timeout = parameter("timeout", "query", "number", "How long to wait for the reply, in seconds");
        let key = parameter("Idempotency-Key", "header", "string", "Makes the call safe to retry");
        let input = schema(self.input, read);
        let reply = schema(self.reply, written);
        paths.insert(format!("{base}/call"), operation("call", json!([timeout, key]), input, reply));
        let after = parameter("after", "query", "integer", "Wait until the state includes this sequence");
        let linearizable =
            parameter("linearizable", "query", "boolean", "See every call that was answered before");
        for PublishedQuery { name, schemas } in &self.queries {
            let body = schema(schemas.map(|it| it.body), read);
            let result = schema(schemas.map(|it| it.result), written);
            let path = name.as_ref().map_or("query".to_owned(), |name| format!("query/{name}"));
            let id = path.replace('/', "_");
            let parameters = json!([timeout, after, linearizable]);
            paths.insert(format!("{base}/{path}"), operation(&id, parameters, body, result));
        }
        paths
    }

    /// Returns the schemas of outputs and private messages. No route has them as its body, so they get names
    /// of their own.
    fn other_schemas(&self, service: &str, written: &mut SchemaGenerator) -> Map<String, Value> {
        let mut schemas = Map::new();
        let mut add = |name: &str, of: SchemaFn, description: &str| {
            schemas.insert(name.to_owned(), json!({"description": description, "allOf": [of(written)]}));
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

/// Adds the schemas of the types that the service reads from clients, and of those that it writes to them.
/// Returns the document in its published form.
fn with_definitions(mut document: Value, read: &Map<String, Value>, written: &Map<String, Value>) -> Value {
    // If one type is written differently than it is read, all types that are both read and written get a
    // second schema, `NAMEWritten`. That also covers the types that contain the differing one.
    let suffix = if is_any_written_differently(read, written) { "Written" } else { "" };
    let written_name =
        |name: &str| if read.contains_key(name) { format!("{name}{suffix}") } else { name.to_owned() };
    let schemas = document["components"]["schemas"].as_object_mut().expect("it is an object");
    schemas.extend(written.iter().map(|(name, schema)| (written_name(name), schema.clone())));
    // Without a suffix, this overwrites the written schemas of the same names, which are equal.
    schemas.extend(read.clone());
    schemas.insert("ServiceProblem".to_owned(), problem());
    published_form(document, &written_name)
}

/// Whether any type has one schema when it is read, and another when it is written.
fn is_any_written_differently(read: &Map<String, Value>, written: &Map<String, Value>) -> bool {
    let keep_name = str::to_owned;
    written.iter().any(|(name, as_written)| {
        let Some(as_read) = read.get(name) else { return false };
        // References begin with `WRITTEN` in a written schema, and with `SCHEMAS` in a read one. Convert
        // them, so that this alone is no difference.
        *as_read != published_form(as_written.clone(), &keep_name)
    })
}

/// Rewrites the schemas in `value` to the form that clients get. Map types use `propertyNames` instead of
/// `patternProperties`, and references to written types point to their final names, which `written_name`
/// returns.
fn published_form(mut value: Value, written_name: &dyn Fn(&str) -> String) -> Value {
    change_recursively(&mut value, &|part: &mut Value| {
        replace_pattern_properties(part);
        replace_written_reference(part, written_name);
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

/// Rewrites a reference from `#/written/NAME` to `#/components/schemas/` and the type's final name. Leaves
/// any other value alone.
fn replace_written_reference(value: &mut Value, written_name: &dyn Fn(&str) -> String) {
    if let Some(name) = value.get("$ref").and_then(|it| it.as_str()?.strip_prefix(WRITTEN)) {
        value["$ref"] = format!("{SCHEMAS}{}", written_name(name)).into();
    }
}

/// Rewrites a map's schema from `patternProperties` to `propertyNames`, and leaves any other value alone.
/// Client generators ignore `patternProperties`, and would read a map with integer keys as empty.
fn replace_pattern_properties(schema: &mut Value) {
    let Some(patterns) = schema.get("patternProperties").and_then(Value::as_object) else { return };
    // The two forms mean the same only if every key must match a single pattern.
    let has_other_keys = schema["additionalProperties"] != false || schema.get("properties").is_some();
    if patterns.len() != 1 || has_other_keys {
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
    for (name, mut schema) in schemas.clone() {
        for variant in schema.get_mut("oneOf").and_then(Value::as_array_mut).into_iter().flatten() {
            if let Some(variant_name) = name_of_variant(&name, variant)
                && !schemas.contains_key(&variant_name)
            {
                let reference = json!({"$ref": format!("{SCHEMAS}{variant_name}")});
                schemas.insert(variant_name, std::mem::replace(variant, reference));
            }
        }
        schemas.insert(name, schema);
    }
}

/// Returns the enum's name followed by the variant's name in camel case, such as `CommandPlaceBid` for the
/// variant `place_bid` of `Command`. Returns `None` if the variant has no fields, or if the result isn't an
/// identifier.
fn name_of_variant(enum_name: &str, variant: &Value) -> Option<String> {
    let fields = variant["properties"].as_object()?;
    // The variant's name is the constant in its tag field, as in `{"type": "Bid", ...}`. Without such a
    // field, the name is the only key, as in `{"Bid": {...}}`.
    let constant = fields.values().find_map(|field| field["const"].as_str());
    let tag = constant.or(fields.keys().next().map(String::as_str)).unwrap_or_default();
    let mut name = enum_name.to_owned();
    for word in tag.split(|sign: char| !sign.is_ascii_alphanumeric()).filter(|word| !word.is_empty()) {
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
    let problem = json!({"$ref": format!("{SCHEMAS}ServiceProblem")});
    let mut operation = json!({
        "operationId": id,
        "parameters": parameters,
        "responses": {
            "200": {"description": "The reply", "content": {"application/json": {"schema": response}}},
            "default": {"description": "An error", "content": {"application/problem+json": {"schema": problem}}},
        },
    });
    // A query that takes `()` needs no body.
    let is_unit_query = id != "call" && body["type"] == "null";
    if !is_unit_query {
        operation["requestBody"] =
            json!({"required": true, "content": {"application/json": {"schema": body}}});
    }
    json!({"post": operation})
}

/// Returns the schema of an error response.
fn problem() -> Value {
    let text = json!({"type": "string"});
    json!({
        "type": "object",
        "required": ["status", "code", "title", "detail"],
        "properties": {"status": {"type": "integer"}, "code": text, "title": text, "detail": text, "help": text},
    })
}
