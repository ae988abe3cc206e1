//! Sends spans to a collector for OpenTelemetry: one for each request, each event that a stage handles, and
//! each message that an agent of this process handles.

use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use opentelemetry::propagation::TextMapPropagator;
use opentelemetry::trace::TracerProvider;
use opentelemetry_http::{HeaderExtractor, HttpClient, HttpError, Request, Response};
use opentelemetry_otlp::{Protocol, SpanExporter, WithExportConfig, WithHttpConfig};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::propagation::TraceContextPropagator;
use opentelemetry_sdk::trace::SdkTracerProvider;
use tracing::Span;
use tracing::field::Empty;
use tracing_opentelemetry::OpenTelemetrySpanExt;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;

use crate::Error;
use crate::outgoing::http_config;

/// How long the collector may take for an answer. Spans that it doesn't take are lost, and nothing waits.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Sends spans until it is dropped.
#[derive(Debug)]
pub(crate) struct Traces(SdkTracerProvider);

impl Traces {
    /// Starts to collect spans from the whole process.
    pub(crate) fn start(collector: &str) -> Result<Self, Error> {
        let failed = |error: &dyn std::fmt::Display| Error::Traces {
            collector: collector.to_owned(),
            reason: error.to_string(),
        };
        let exporter = SpanExporter::builder()
            .with_http()
            .with_protocol(Protocol::HttpBinary)
            .with_http_client(Client(http_config(&[], TIMEOUT).build().into()))
            .with_timeout(TIMEOUT)
            .with_endpoint(format!("{}/v1/traces", collector.trim_end_matches('/')))
            .build()
            .map_err(|error| failed(&error))?;
        let resource = Resource::builder().with_service_name("disruptor").build();
        let provider =
            SdkTracerProvider::builder().with_batch_exporter(exporter).with_resource(resource).build();
        let spans = tracing_opentelemetry::layer().with_tracer(provider.tracer("disruptor"));
        let subscriber =
            tracing_subscriber::registry().with(tracing_subscriber::filter::LevelFilter::INFO).with(spans);
        subscriber.try_init().map_err(|error| failed(&error))?;
        Ok(Self(provider))
    }
}

impl Drop for Traces {
    fn drop(&mut self) {
        // The last spans are lost if the collector doesn't answer.
        let _ = self.0.shutdown_with_timeout(TIMEOUT);
    }
}

/// Begins the span of a request, within its client's trace if the headers name one (W3C Trace Context).
pub(crate) fn request_span<B>(request: &Request<B>) -> Span {
    let span = tracing::info_span!(
        "request",
        method = request.method().as_str(),
        path = request.uri().path(),
        status = Empty,
    );
    if !span.is_disabled() && request.headers().contains_key("traceparent") {
        // An error means that nobody collects spans.
        let _ = span.set_parent(TraceContextPropagator::new().extract(&HeaderExtractor(request.headers())));
    }
    span
}

/// Ends the span of a request with its response.
pub(crate) fn end_with(span: Span, response: Response<Body>) -> Response<Body> {
    span.record("status", response.status().as_u16());
    response
}

/// The same HTTP client as that of webhooks, on the exporter's own thread.
#[derive(Debug)]
struct Client(ureq::Agent);

#[async_trait::async_trait]
impl HttpClient for Client {
    async fn send_bytes(&self, request: Request<Bytes>) -> Result<Response<Bytes>, HttpError> {
        let (parts, body) = request.into_parts();
        let answer = self.0.run(Request::from_parts(parts, body.to_vec()))?;
        let (parts, mut body) = answer.into_parts();
        Ok(Response::from_parts(parts, body.read_to_vec()?.into()))
    }
}
