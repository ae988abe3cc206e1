//! Sends spans to a collector for OpenTelemetry: one for each request, each event that a stage handles, and
//! each message that an agent of this process handles.

use std::num::NonZeroU32;
use std::path::Path;
use std::time::Duration;

use axum::body::{Body, HttpBody};
use bytes::Bytes;
use http_body_util::BodyExt;
use opentelemetry::propagation::TextMapPropagator;
use opentelemetry::trace::TracerProvider;
use opentelemetry::{Key, KeyValue, Value};
use opentelemetry_http::{HeaderExtractor, HttpClient, HttpError, Request, Response};
use opentelemetry_otlp::{Protocol, SpanExporter, WithExportConfig, WithHttpConfig};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::propagation::TraceContextPropagator;
use opentelemetry_sdk::resource::{EnvResourceDetector, ResourceDetector};
use opentelemetry_sdk::trace::SdkTracerProvider;
use percent_encoding::percent_decode_str;
use tracing::Span;
use tracing::field::Empty;
use tracing_opentelemetry::OpenTelemetrySpanExt;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;

use crate::Error;
use crate::outgoing::{http_config, read_certificates};
use crate::util::log;

/// The timeout for the collector's response. Spans that the collector doesn't accept are dropped, and the
/// server never blocks on the collector.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns an environment variable. OpenTelemetry treats an empty variable as unset.
fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().map(|value| value.trim().to_owned()).filter(|value| !value.is_empty())
}

/// Returns an exporter setting from the trace-specific variable. Falls back to the general variable for all
/// signals.
fn exporter_variable(name: &str) -> Option<String> {
    variable(&format!("OTEL_EXPORTER_OTLP_TRACES_{name}"))
        .or_else(|| variable(&format!("OTEL_EXPORTER_OTLP_{name}")))
}

/// Returns true if the environment variable has this value, whatever its case.
fn is_set_to(name: &str, wanted: &str) -> bool {
    variable(name).is_some_and(|value| value.eq_ignore_ascii_case(wanted))
}

/// Returns the URL to which the spans are sent.
fn traces_url(collector: &str) -> String {
    // This variable overrides a `collector` from the environment, but not one from a flag or the program. The
    // origin of `collector` isn't known here, so compare it with the variables' values.
    if let Some(url) = variable("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT")
        && (url == collector || is_set_to("OTEL_EXPORTER_OTLP_ENDPOINT", collector))
    {
        // This URL is complete, so no path is appended to it.
        return url;
    }
    format!("{}/v1/traces", collector.trim_end_matches('/'))
}

/// Builds the exporter that sends spans to `collector`, with the environment's settings. An error is the
/// reason why that has failed.
fn build_exporter(collector: &str) -> Result<SpanExporter, String> {
    if let Some(protocol) = exporter_variable("PROTOCOL").filter(|protocol| protocol != "http/protobuf") {
        log(format_args!("warning: traces are sent as http/protobuf; `{protocol}` isn't supported"));
    }
    let endpoint = traces_url(collector);
    let timeout = match exporter_variable("TIMEOUT").and_then(|text| text.parse::<NonZeroU32>().ok()) {
        Some(millis) => Duration::from_millis(millis.get().into()),
        None => DEFAULT_TIMEOUT,
    };
    let certificates = match exporter_variable("CERTIFICATE") {
        Some(path) => read_certificates(Path::new(&path))
            .map_err(|error| format!("cannot use the certificates in {path}: {error}"))?,
        None => Vec::new(),
    };
    SpanExporter::builder()
        .with_http()
        .with_protocol(Protocol::HttpBinary)
        .with_http_client(Client(http_config(&certificates, timeout).build().into()))
        .with_timeout(timeout)
        .with_endpoint(endpoint)
        .build()
        .map_err(|error| error.to_string())
}

/// Describes this process to the collector.
fn resource() -> Resource {
    let service_name = |name| KeyValue::new("service.name", name);
    // The SDK doesn't percent-decode the values of `OTEL_RESOURCE_ATTRIBUTES`. Add decoded copies, which
    // override the SDK's values.
    let decode = |(key, value): (&Key, &Value)| {
        KeyValue::new(key.clone(), percent_decode_str(&value.as_str()).decode_utf8_lossy().into_owned())
    };
    // Later attributes override earlier ones, so `disruptor` is only the default name.
    Resource::builder()
        .with_attribute(service_name("disruptor".to_owned()))
        .with_attributes(EnvResourceDetector::new().detect().iter().map(decode))
        .with_attributes(variable("OTEL_SERVICE_NAME").map(service_name))
        .build()
}

/// Sends spans until it is dropped.
#[derive(Debug)]
pub(crate) struct Traces(SdkTracerProvider);

impl Traces {
    /// Starts to collect spans from the whole process, unless the environment switches that off. The SDK
    /// reads the variables for headers, compression, sampling, batching and the resource by itself.
    pub(crate) fn start(collector: &str) -> Result<Option<Self>, Error> {
        if is_set_to("OTEL_SDK_DISABLED", "true") || is_set_to("OTEL_TRACES_EXPORTER", "none") {
            return Ok(None);
        }
        let failed = |reason: String| Error::Traces { collector: collector.to_owned(), reason };
        let exporter = build_exporter(collector).map_err(failed)?;
        let provider =
            SdkTracerProvider::builder().with_batch_exporter(exporter).with_resource(resource()).build();
        let spans = tracing_opentelemetry::layer().with_tracer(provider.tracer("disruptor"));
        let subscriber =
            tracing_subscriber::registry().with(tracing_subscriber::filter::LevelFilter::INFO).with(spans);
        // Install the subscriber for the whole process. This fails if the program has installed one already.
        subscriber.try_init().map_err(|error| failed(error.to_string()))?;
        Ok(Some(Self(provider)))
    }
}

impl Drop for Traces {
    fn drop(&mut self) {
        // The last spans are lost if the collector doesn't answer.
        let _ = self.0.shutdown_with_timeout(DEFAULT_TIMEOUT);
    }
}

/// Starts the span of a request. If the headers carry a W3C Trace Context, the span joins the client's trace.
pub(crate) fn request_span<B>(request: &Request<B>) -> Span {
    // `end_with` fills in the `Empty` fields. A span can record only fields that it was created with.
    let span = tracing::info_span!(
        "request",
        method = request.method().as_str(),
        path = request.uri().path(),
        status = Empty,
        otel.kind = "server",
        otel.status_code = Empty,
    );
    if !span.is_disabled() && request.headers().contains_key("traceparent") {
        // An error only means that tracing is disabled.
        let _ = span.set_parent(TraceContextPropagator::new().extract(&HeaderExtractor(request.headers())));
    }
    span
}

/// Records the response's status in a request's span, and ends the span. If the response is streamed, the
/// span ends only with the body.
pub(crate) fn end_with(span: Span, response: Response<Body>) -> Response<Body> {
    if span.is_disabled() {
        return response;
    }
    span.record("status", response.status().as_u16());
    if response.status().is_server_error() {
        span.record("otel.status_code", "error");
    }
    if response.body().size_hint().exact().is_some() {
        return response;
    }
    // A span ends when it is dropped. The closure changes no frame, and only makes the body own the span.
    response.map(|body| {
        Body::new(body.map_frame(move |frame| {
            let _kept_alive = &span;
            frame
        }))
    })
}

/// The HTTP client for the exporter, which runs on its own thread. Webhooks use the same kind of client.
#[derive(Debug)]
struct Client(ureq::Agent);

#[async_trait::async_trait]
impl HttpClient for Client {
    async fn send_bytes(&self, request: Request<Bytes>) -> Result<Response<Bytes>, HttpError> {
        let (parts, body) = request.into_parts();
        // This blocks in an async function, which holds up only the exporter's own thread.
        let answer = self.0.run(Request::from_parts(parts, body.to_vec()))?;
        let (parts, mut body) = answer.into_parts();
        Ok(Response::from_parts(parts, body.read_to_vec()?.into()))
    }
}
