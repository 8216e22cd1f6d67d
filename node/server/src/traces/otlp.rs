//! OpenTelemetry traces of calls. Unless the environment names a collector, they cost one check of a flag.
//!
//! A call has a span on each node that it passes through. Its child covers the time in the shard; that one's child, the
//! commit of the entry; and that one's children, the write to each node's log.

use std::{collections::BTreeMap, sync::OnceLock, time::SystemTime};

use futures::FutureExt as _;
use http::HeaderMap;
use opentelemetry::{
    Context, KeyValue,
    context::FutureExt as _,
    propagation::TextMapPropagator as _,
    trace::{SpanBuilder, SpanKind, Status, TraceContextExt as _, TracerProvider as _},
};
use opentelemetry_sdk::{
    Resource,
    propagation::TraceContextPropagator,
    trace::{SdkTracer, SdkTracerProvider},
};

const ENDPOINTS: [&str; 2] = ["OTEL_EXPORTER_OTLP_ENDPOINT", "OTEL_EXPORTER_OTLP_TRACES_ENDPOINT"];
/// The headers of W3C Trace Context.
const HEADERS: [&str; 2] = ["traceparent", "tracestate"];

static TRACER: OnceLock<SdkTracer> = OnceLock::new();

type Carrier = std::collections::HashMap<String, String>;

/// Starts exporting if the environment names a collector. Shut the provider down to flush the last spans.
pub fn start(node: u64) -> anyhow::Result<Option<SdkTracerProvider>> {
    let variable = |name: &str| std::env::var(name).unwrap_or_default();
    let is_off = variable("OTEL_SDK_DISABLED") == "true" || variable("OTEL_TRACES_EXPORTER") == "none";
    if is_off || ENDPOINTS.iter().all(|name| variable(name).is_empty()) {
        return Ok(None);
    }
    super::tls::prepare();
    let mut resource =
        Resource::builder().with_attribute(KeyValue::new("service.instance.id", node.to_string()));
    if variable("OTEL_SERVICE_NAME").is_empty() {
        resource = resource.with_service_name("everlog");
    }
    let exporter = opentelemetry_otlp::SpanExporter::builder().build()?;
    let provider =
        SdkTracerProvider::builder().with_resource(resource.build()).with_batch_exporter(exporter).build();
    TRACER.get_or_init(|| provider.tracer("everlog"));
    Ok(Some(provider))
}

/// Returns the timestamp for a span. Only the collector reads it, so it does not come from the cluster clock.
#[expect(clippy::disallowed_methods, reason = "OpenTelemetry stamps the other spans with this clock")]
pub fn now() -> SystemTime {
    SystemTime::now()
}

fn child(parent: &Context, span: SpanBuilder) -> Option<Context> {
    Some(parent.with_span(span.start_with_context(TRACER.get()?, parent)))
}

/// Traces a call of the API, as a child of the caller's span if the headers name one.
pub fn call<T, Call: Future<Output = Result<T, tonic::Status>>>(
    path: &'static str,
    headers: &HeaderMap,
    call: Call,
) -> impl Future<Output = Call::Output> + use<T, Call> {
    let context = TRACER.get().and_then(|_| {
        let header = |name: &str| Some((name.to_owned(), headers.get(name)?.to_str().ok()?.to_owned()));
        let parent = TraceContextPropagator::new()
            .extract(&HEADERS.into_iter().filter_map(header).collect::<Carrier>());
        let span = SpanBuilder::from_name(path.trim_start_matches('/')).with_kind(SpanKind::Server);
        child(&parent, span.with_attributes([KeyValue::new("rpc.system", "grpc")]))
    });
    let Some(context) = context else { return call.left_future() };
    let call = call.with_context(context.clone()).inspect(move |answer| {
        let code = answer.as_ref().map_or_else(tonic::Status::code, |_| tonic::Code::Ok);
        context.span().set_attribute(KeyValue::new("rpc.grpc.status_code", code as i64));
        if answer.is_err() {
            context.span().set_status(Status::error(code.description()));
        }
        context.span().end();
    });
    call.right_future()
}

/// Injects the current span into the metadata of a forwarded call.
pub fn propagate(metadata: &mut tonic::metadata::MetadataMap) {
    if TRACER.get().is_some() {
        let mut carrier = Carrier::new();
        TraceContextPropagator::new().inject(&mut carrier);
        for (name, value) in
            HEADERS.into_iter().filter_map(|name| Some((name, carrier.get(name)?.parse().ok()?)))
        {
            metadata.insert(name, value);
        }
    }
}

/// The span of a request in its shard. It ends on drop.
pub struct ShardSpan {
    context: Context,
    began: SystemTime,
}

/// The timing of an entry's commit.
pub struct Commit {
    pub index: u64,
    pub proposed: SystemTime,
    /// By node: the time at which the leader learned that the entry was durable there.
    pub durable: BTreeMap<u64, SystemTime>,
}

impl ShardSpan {
    /// Starts the span. Returns `None` unless the current call is sampled.
    pub fn begin(shard: u16) -> Option<Box<ShardSpan>> {
        let parent =
            TRACER.get().map(|_| Context::current()).filter(|parent| parent.span().is_recording())?;
        let span = SpanBuilder::from_name("shard")
            .with_attributes([KeyValue::new("everlog.shard", i64::from(shard))]);
        Some(Box::new(ShardSpan { context: child(&parent, span)?, began: now() }))
    }

    /// Adds the spans of the commit that the request waited for.
    pub fn waited_for(&self, commit: &Commit, me: u64) {
        let span = |name: &'static str, key: &'static str, value: u64| {
            let span = SpanBuilder::from_name(name).with_start_time(commit.proposed.max(self.began));
            span.with_attributes([KeyValue::new(key, value as i64)])
        };
        let Some(entry) = child(&self.context, span("commit", "everlog.index", commit.index)) else { return };
        for (node, at) in &commit.durable {
            if let Some(log) =
                child(&entry, span(if *node == me { "log" } else { "replica" }, "everlog.node", *node))
            {
                log.span().end_with_timestamp(self.began.max(*at));
            }
        }
    }
}
