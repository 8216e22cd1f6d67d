//! Scenario tests of the HTTP API against the fake backend.

use axum::body::Body as Bytes;
use everlog_api::{
    backend::CallError, checks::dynamic_config::DynamicConfig, grpc::service, proto::POOL,
    testing::Fake,
};
use everlog_engine::workflow::request::Request as WorkflowRequest;
use everlog_state::base::reject::Reject;
use http::{HeaderMap, Request, StatusCode};
use http_body_util::BodyExt as _;
use prost_reflect::{Cardinality, DynamicMessage, Kind, MessageDescriptor, Value};

use super::{
    Http, Style, json,
    request::message,
    response,
    routes::{Body, ROUTES, set},
};

/// A value that needs escaping in both paths and queries.
const HARD: &str = "a/b &c=d%é+";
const HARD_ESCAPED: &str = "a%2Fb%20%26c%3Dd%25%C3%A9%2B";

/// Sets every field that a query can express, in both `into` and `query`: scalars of the message
/// and its direct children.
fn fill_query(
    kind: &MessageDescriptor,
    path: &str,
    into: &mut DynamicMessage,
    query: &mut Vec<String>,
) {
    for field in kind.fields() {
        let name = format!("{path}{}", field.json_name());
        let (value, text) = match field.kind() {
            _ if field.is_map() => continue,
            Kind::String => (Value::String(HARD.to_owned()), HARD_ESCAPED),
            Kind::Bool => (Value::Bool(true), "true"),
            Kind::Int32 => (Value::I32(-7), "-7"),
            Kind::Int64 => (Value::I64(1 << 40), "1099511627776"),
            Kind::Bytes => (Value::Bytes(vec![255, 254].into()), "%2F%2F4%3D"),
            Kind::Enum(kind) => {
                let Some(last) = kind.values().last() else { continue };
                query.push(format!("{name}={}", last.name()));
                let value = Value::EnumNumber(last.number());
                let is_one = field.cardinality() != Cardinality::Repeated;
                set(into, &[field], if is_one { value } else { Value::List(vec![value]) });
                continue;
            }
            Kind::Message(inner) if inner.full_name() == "google.protobuf.Duration" => {
                let text = "1.5s";
                let quoted = format!("\"{text}\"");
                let part = json::first_value(&quoted).expect("JSON").expect("something");
                let read = json::Reader::new(&quoted, false).message(&inner, part);
                (Value::Message(read.expect("a duration")), text)
            }
            // The JSON tests cover payloads.
            Kind::Message(inner) if inner.full_name() == "temporal.api.common.v1.Payload" => {
                continue;
            }
            Kind::Message(inner) if !json::is_well_known(inner.full_name()) && path.is_empty() => {
                if field.cardinality() != Cardinality::Repeated
                    && field.containing_oneof().is_none()
                {
                    let mut nested = DynamicMessage::new(inner.clone());
                    fill_query(&inner, &format!("{name}."), &mut nested, query);
                    into.set_field(&field, Value::Message(nested));
                }
                continue;
            }
            _ => continue,
        };
        query.push(format!("{name}={text}"));
        let value = if field.cardinality() == Cardinality::Repeated {
            query.push(format!("{name}={text}"));
            Value::List(vec![value.clone(), value])
        } else {
            value
        };
        set(into, &[field], value);
    }
}

#[test]
fn every_route_transcodes_all_its_fields() {
    for route in ROUTES.iter() {
        let mut expected = DynamicMessage::new(route.input.clone());
        let mut query = Vec::new();
        fill_query(&route.input, "", &mut expected, &mut query);
        let body = match route.body {
            Body::Whole => json::write(&expected, true).expect("it can be written"),
            _ => String::new(),
        };
        let values: Vec<&str> = route.variables().map(|_| HARD_ESCAPED).collect();
        for fields in route.variables() {
            set(&mut expected, fields, Value::String(HARD.to_owned()));
        }
        let made = message(route, &values, &query.join("&"), &body, true);
        let made = made.unwrap_or_else(|error| panic!("{} {}: {error}", route.verb, route.path));
        let (made, expected) = (json::write(&made, false), json::write(&expected, false));
        assert_eq!(made, expected, "{} {}", route.verb, route.path);
    }
}

struct Caller(Fake);

impl Caller {
    async fn invoke(
        self,
        request: http::request::Builder,
        body: &str,
    ) -> (StatusCode, String, Vec<WorkflowRequest>) {
        let server = self.0.serve();
        let http = Http::new(server.shared.clone());
        let request = request.body(Bytes::from(body.to_owned())).expect("a request");
        let (head, body) = http.serve(request).await.into_parts();
        let body = body.collect().await.expect("a body").to_bytes();
        let requests = std::mem::take(&mut *server.fake.requests.lock());
        (head.status, String::from_utf8_lossy(&body).into_owned(), requests)
    }
}

const SIGNAL: &str = "/api/v1/namespaces/default/workflows/a%2Fb/signal/go";

#[tokio::test]
async fn a_signal_reaches_the_workflow_that_the_path_names() {
    let body =
        r#"{"input":["x"],"signalName":"not this","workflowExecution":{"workflowId":"nor this"}}"#;
    let (status, response, requests) =
        Caller(Fake::default()).invoke(Request::post(SIGNAL), body).await;
    assert_eq!(status, StatusCode::OK, "{response}");
    let [WorkflowRequest::Signal(signal)] = requests.as_slice() else { panic!("{requests:?}") };
    assert_eq!(signal.signal_name, "go");
}

#[tokio::test]
async fn a_rejection_has_its_code_and_its_details() {
    let rejecting = Fake {
        replies: Box::new(|_| Err(CallError::Reject(Reject::NotFound("missing".into())))),
        ..Fake::default()
    };
    let (status, body, _) = Caller(rejecting).invoke(Request::post(SIGNAL), "{}").await;
    assert_eq!(status, StatusCode::NOT_FOUND);
    let detail = r#"{"@type":"type.googleapis.com/temporal.api.errordetails.v1.NotFoundFailure"}"#;
    assert_eq!(body, format!(r#"{{"code":5,"message":"missing","details":[{detail}]}}"#));
}

#[tokio::test]
async fn an_unknown_method_is_not_implemented() {
    let shared = Fake::default().serve().shared;
    let path = "/temporal.api.workflowservice.v1.WorkflowService/Nothing";
    let requests = service::invoke(
        shared,
        everlog_api::auth::Caller::Trusted(None),
        everlog_common::remote::Remote::default(),
        path,
        &HeaderMap::new(),
        Vec::new().into(),
    )
    .await;
    let rejection =
        response::rejection(&requests.expect_err("there is no such method"), Style::PLAIN);
    assert_eq!(rejection.status(), StatusCode::NOT_IMPLEMENTED);
}

#[tokio::test]
async fn a_body_has_a_limit() {
    let body = format!("{{\"identity\":\"{}\"}}", "x".repeat(4 << 20));
    let (status, body, _) = Caller(Fake::default()).invoke(Request::post(SIGNAL), &body).await;
    assert_eq!(
        (status, body.as_str()),
        (StatusCode::BAD_REQUEST, r#"{"code":3,"message":"http: request body too large"}"#)
    );
}

#[test]
fn every_detail_of_an_error_is_known() {
    for kind in
        POOL.all_messages().filter(|kind| kind.package_name() == "temporal.api.errordetails.v1")
    {
        let any = format!("{{\"@type\":\"type.googleapis.com/{}\"}}", kind.full_name());
        let text = format!("{{\"code\":5,\"details\":[{any}]}}");
        let status = POOL.get_message_by_name("google.rpc.Status").expect("it is there");
        let part = json::first_value(&text).expect("JSON").expect("something");
        let read = json::Reader::new(&text, false).message(&status, part).expect("it is read");
        assert_eq!(json::write(&read, true).as_deref(), Ok(text.as_str()));
    }
}

#[tokio::test]
async fn http_is_served_only_for_the_allowed_hosts() {
    let (dynamic, _) =
        DynamicConfig::read([("frontend.httpAllowedHosts", r#"["*.shop:7243"]"#)]).unwrap();
    let api = Http::new(Fake::default().serve_with(dynamic).shared);
    for (host, expected) in [("eu.shop:7243", 200), ("eu.shop", 403), ("", 403)] {
        let request = http::Request::get("/api/v1/system-info").header("host", host);
        let response = api.clone().serve(request.body(axum::body::Body::empty()).unwrap()).await;
        assert_eq!(response.status().as_u16(), expected, "{host}");
    }
}

#[tokio::test]
async fn deep_nesting_is_rejected() {
    let json = (0..99).fold("{}".to_owned(), |json, _| format!("{{\"cause\":{json}}}"));
    let text = "the request has more than 88 messages nested inside each other";

    let http = Http::new(Fake::default().serve().shared);
    let body = format!("{{\"continuedFailure\":{json}}}");
    let request =
        http::Request::post("/api/v1/namespaces/default/workflows/w").body(body.into()).unwrap();
    let response = http.serve(request).await.into_body().collect().await.unwrap().to_bytes();
    assert_eq!(response, format!("{{\"code\":3,\"message\":\"{text}\"}}"));
}
