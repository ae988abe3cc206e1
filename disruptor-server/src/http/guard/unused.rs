//! Finds the parts of a request that its route doesn't use.
//!
//! Clients and proxies add harmless things, such as a parameter that defeats caches, so an unused part
//! normally gets a warning. A request is rejected only if it would otherwise do what its sender didn't mean.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use axum::http::header::{CONTENT_LENGTH, CONTENT_TYPE, TRANSFER_ENCODING};
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, Request};
use percent_encoding::percent_decode_str;
use serde::Deserialize;
use serde::de::IgnoredAny;

use crate::http::DESCRIPTION;
use crate::http::headers::{
    CLOUD_EVENT_PREFIX, DRY_RUN, IDEMPOTENCY_KEY, IDEMPOTENCY_PART, LAST_EVENT_ID, is_structured,
};
use crate::http::problem::{ApiError, Result};
use crate::http::target::is_events_route;

/// Parameters with which a client means to prevent a change, in lower case and without `_` or `-`.
const SAFEGUARDS: [&str; 4] = ["dryrun", "expect", "lease", "revision"];

const MAX_WARNINGS: usize = 8;

/// How much of a name a message quotes.
const MAX_NAME_CHARS: usize = 40;

/// What a route takes, according to the OpenAPI description.
#[derive(Deserialize)]
struct Operation {
    #[serde(default)]
    parameters: Vec<Parameter>,
    #[serde(rename = "requestBody")]
    body: Option<IgnoredAny>,
}

#[derive(Deserialize)]
struct Parameter {
    name: String,
    #[serde(rename = "in")]
    place: String,
}

/// The operations by path, and by method in lower case.
static OPERATIONS: LazyLock<matchit::Router<BTreeMap<String, Operation>>> = LazyLock::new(|| {
    #[derive(Deserialize)]
    struct Description {
        paths: BTreeMap<String, BTreeMap<String, Operation>>,
    }
    let description: Description = serde_json::from_str(DESCRIPTION).expect("it is generated");
    let mut router = matchit::Router::new();
    for (path, methods) in description.paths {
        router.insert(path, methods).expect("the router accepts the same paths");
    }
    router
});

impl Operation {
    /// Returns the description of a request's route. `HEAD` takes the same parameters and headers as `GET`.
    fn find(method: &Method, path: &str) -> Option<&'static Self> {
        let method = if method == Method::HEAD { "get" } else { method.as_str() };
        let mut methods = OPERATIONS.at(path).ok()?.value.iter();
        methods.find(|(name, _)| name.eq_ignore_ascii_case(method)).map(|(_, operation)| operation)
    }
}

/// Puts a name from the request in backticks, shortened and escaped so that it can go into a header.
fn quote(name: &str) -> String {
    format!("`{}`", name.chars().take(MAX_NAME_CHARS).flat_map(char::escape_default).collect::<String>())
}

/// Returns warnings about the parts of a request that will have no effect, or none if the route is unknown.
/// Fails for a part that is unsafe to ignore, such as an unsupported `Transfer-Encoding`, or `dry_run` on a
/// route that would make its change anyway.
pub(super) fn check<B>(request: &Request<B>) -> Result<Vec<HeaderValue>> {
    let method = request.method();
    let path = request.uri().path();
    let headers = request.headers();
    check_transfer_coding(headers)?;
    let Some(operation) = Operation::find(method, path) else { return Ok(Vec::new()) };
    let publishes = method == Method::POST && is_events_route(path);
    let mut warnings = Warnings::default();
    if let Some(query) = request.uri().query() {
        check_parameters(operation, method, query, publishes, &mut warnings)?;
    }
    for name in headers.keys() {
        if !may_have_effect(operation, name, headers, publishes) {
            warnings.add(format!("the header {} has no effect on this request", quote(name.as_str())));
        }
    }
    if operation.body.is_none()
        && (headers.get(CONTENT_LENGTH).is_some_and(|it| it != "0")
            || headers.contains_key(TRANSFER_ENCODING))
    {
        warnings.add("this route takes no body".to_owned());
    }
    Ok(warnings.0)
}

/// The first [`MAX_WARNINGS`] warnings of a request.
#[derive(Default)]
struct Warnings(Vec<HeaderValue>);

impl Warnings {
    fn add(&mut self, text: String) {
        if self.0.len() < MAX_WARNINGS {
            self.0.push(HeaderValue::try_from(text).expect("names are escaped"));
        }
    }
}

/// Warns of the unused parameters in a query, and rejects those that are unsafe to ignore. `publishes` says
/// whether the request posts events to one pipeline.
fn check_parameters(
    operation: &Operation,
    method: &Method,
    query: &str,
    publishes: bool,
    warnings: &mut Warnings,
) -> Result {
    for (name, value) in split_query(query) {
        let name = percent_decode_str(name).decode_utf8_lossy();
        if !operation.parameters.iter().any(|it| it.place == "query" && it.name == name) {
            // The client meant it to prevent a change, as with `dry_run`, which would be made anyway.
            if !method.is_safe() && SAFEGUARDS.contains(&name.to_lowercase().replace(['_', '-'], "").as_str())
            {
                let detail = format!("this route has no parameter {}, so nothing was changed", quote(&name));
                let help = "correct the parameter's name, or remove the parameter";
                return Err(ApiError::invalid_parameter(detail).help(help));
            }

            warnings.add(format!("this route has no parameter {}", quote(&name)));
            continue;
        }
        // The query's parser would replace the invalid bytes, which would make different keys equal.
        if percent_decode_str(value).decode_utf8().is_err() {
            let detail = format!("the parameter {} isn't UTF-8", quote(&name));
            let help = "percent-encode the UTF-8 bytes of the value";
            return Err(ApiError::invalid_parameter(detail).help(help));
        }

        // `until` delays the response until a stage has handled the event, and `timeout` limits that wait.
        if publishes && name == "timeout" && !split_query(query).any(|(name, _)| name == "until") {
            warnings.add("the parameter `timeout` has no effect without `until`".to_owned());
        }
    }
    Ok(())
}

/// Returns the name and the value of each parameter, both still percent-encoded.
fn split_query(query: &str) -> impl Iterator<Item = (&str, &str)> {
    query.split('&').filter(|it| !it.is_empty()).map(|it| it.split_once('=').unwrap_or((it, "")))
}

/// Whether a header may have an effect on this request. `publishes` says whether the request posts events to
/// one pipeline.
#[inline]
fn may_have_effect(operation: &Operation, name: &HeaderName, headers: &HeaderMap, publishes: bool) -> bool {
    if name.as_str().starts_with(CLOUD_EVENT_PREFIX) {
        return publishes && is_used_attribute(name, headers);
    }
    if name == DRY_RUN {
        // A dry run only asks whether the idempotency key would be accepted, so it needs such a key.
        return publishes && headers.contains_key(IDEMPOTENCY_KEY);
    }
    if name == IDEMPOTENCY_KEY || name == IDEMPOTENCY_PART || name == LAST_EVENT_ID {
        return operation
            .parameters
            .iter()
            .any(|it| it.place == "header" && it.name.eq_ignore_ascii_case(name.as_str()));
    }
    // No other header gets a warning.
    true
}

/// Whether a publish request takes an attribute of its CloudEvent from this `ce-` header.
fn is_used_attribute(name: &HeaderName, headers: &HeaderMap) -> bool {
    // Only in binary mode are the attributes in the headers. In structured mode, they are in the body.
    let is_binary_mode = headers.contains_key("ce-specversion") && !is_structured(headers);
    // In binary mode, `Content-Type` gives the attribute `datacontenttype`.
    let is_overridden = name == "ce-datacontenttype" && headers.contains_key(CONTENT_TYPE);
    is_binary_mode && !is_overridden
}

/// Rejects a `Transfer-Encoding` that compresses. Hyper removes only the coding `chunked`, and would pass on
/// a body that is still compressed.
fn check_transfer_coding(headers: &HeaderMap) -> Result {
    let values = headers.get_all(TRANSFER_ENCODING).iter().filter_map(|value| value.to_str().ok());
    let is_supported =
        |coding: &str| ["", "chunked", "identity"].iter().any(|name| coding.eq_ignore_ascii_case(name));
    for coding in values.flat_map(|value| value.split(',')).map(str::trim) {
        if !is_supported(coding) {
            let detail = format!("the server doesn't support the Transfer-Encoding {}", quote(coding));
            return Err(ApiError::invalid_parameter(detail).help("declare compression in Content-Encoding"));
        }
    }
    Ok(())
}
