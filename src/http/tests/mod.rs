//! The OpenAPI document describes exactly the routes, and the fields that they return.

mod jobs;
mod request_body;
mod tls;

use std::collections::BTreeSet;

use axum::{
    body::{self, Body},
    http::{Request, StatusCode},
};
use hyper::service::Service as _;
use hyper_util::service::TowerToHyperService;
use serde_json::Value;

use super::*;
use crate::transport::InProcessNetwork;

const TOKEN: &str = "0123456789abcdef0123";

fn document() -> Value {
    serde_json::from_str(include_str!("../openapi.json")).unwrap()
}

async fn start_agent() -> Agent {
    let builder = Agent::builder("agent-a").listen("127.0.0.1:7101").founders(["127.0.0.1:7101"]);
    builder.network(&InProcessNetwork::new(1)).start().await.unwrap()
}

async fn request(router: &Router, method: &str, path: &str, content: &str) -> axum::http::Response<Body> {
    let request =
        Request::builder().method(method).uri(path).header("authorization", format!("Bearer {TOKEN}"));
    let request = request.body(Body::from(content.to_owned())).unwrap();
    TowerToHyperService::new(router.clone()).call(request).await.unwrap()
}

#[tokio::test]
async fn openapi_document_has_exactly_the_routes() {
    let agent = start_agent().await;
    let router = HttpApi::new(&agent).token(TOKEN).metrics(String::new).router();
    let paths = document()["paths"].as_object().unwrap().clone();
    let routes = checked_routes().into_iter().chain(open_routes());
    let routes: BTreeSet<&str> = routes.map(|(path, _)| path).collect();
    assert_eq!(paths.keys().map(String::as_str).collect::<BTreeSet<_>>(), routes);
    for (path, operations) in &paths {
        for method in ["get", "post", "put", "delete"] {
            let status = request(&router, &method.to_uppercase(), path, "").await.status();
            let is_route = status != StatusCode::METHOD_NOT_ALLOWED;
            assert_eq!(operations.get(method).is_some(), is_route, "{method} {path}: {status}");
        }
    }
    agent.shutdown().await;
}

/// The fields that the schema with this name describes.
fn documented_fields(schema: &str) -> BTreeSet<String> {
    let document = document();
    let properties = document["components"]["schemas"][schema]["properties"].as_object();
    properties.unwrap_or_else(|| panic!("no schema {schema}")).keys().cloned().collect()
}

#[tokio::test]
async fn openapi_document_has_exactly_the_fields_of_the_answers() {
    let agent = start_agent().await;
    let router = HttpApi::new(&agent).token(TOKEN).router();
    let acquire = |id: &str, wait_ms: u64| {
        format!(r#"{{"name": "orders", "agent": "a", "lease_id": "{id}", "wait_ms": {wait_ms}}}"#)
    };
    let [one, other] = ["0123456789abcdef0123456789abcdef", "1123456789abcdef0123456789abcdef"];
    let subtree = r#"{"subtrees": ["src"], "agent": "a", "lease_id": "3123456789abcdef0123456789abcdef"}"#;
    let job = |digit: u8| {
        let id = format!("{digit}123456789abcdef0123456789abcdef");
        format!(r#"{{"name": "x", "agent": "a", "lease_id": "{id}", "cron": "0 0 1 1 *"}}"#)
    };
    for (method, path, content, pointer, schema) in [
        ("GET", "/v1/status", String::new(), "", "Status"),
        ("GET", "/v1/members", String::new(), "/members/0", "Member"),
        ("POST", "/v1/acquire", acquire(one, 0), "", "Held"),
        ("POST", "/v1/acquire", acquire(other, 1), "", "Waiting"),
        ("POST", "/v1/acquire", acquire("2123456789abcdef0123456789abcdef", 0), "", "Problem"),
        ("GET", "/v1/leases", String::new(), "/leases/0", "Lease"),
        ("GET", "/v1/history?name=orders", String::new(), "/events/0", "PastEvent"),
        ("GET", "/v1/holder?name=orders", String::new(), "", "Name"),
        ("GET", "/v1/holder?name=orders", String::new(), "/queue/0", "Waiter"),
        ("GET", "/v1/waiters", String::new(), "/waiters/0", "Waiter"),
        ("POST", "/v1/acquire", subtree.to_owned(), "/set", "Set"),
        ("POST", "/v1/acquire", job(4), "", "Held"),
        ("POST", "/v1/acquire", job(5), "/last_run", "Run"),
        ("GET", "/v1/jobs", String::new(), "/jobs/0", "Job"),
    ] {
        let answer = request(&router, method, path, &content).await;
        let bytes = body::to_bytes(answer.into_body(), 100_000).await.unwrap();
        let json: Value = serde_json::from_slice(&bytes).unwrap();
        let object = json.pointer(pointer).and_then(Value::as_object);
        let fields: BTreeSet<String> =
            object.unwrap_or_else(|| panic!("{path}: {json}")).keys().cloned().collect();
        // Generated clients refuse a field that the document lacks. Each kind of event has only some of the fields.
        let mut documented = documented_fields(schema);
        if schema == "PastEvent" {
            documented.retain(|field| {
                !["how", "cause", "by", "reason", "exit_code", "delay_ms"].contains(&&**field)
            });
        }
        if schema == "Problem" {
            assert!(documented.remove("last_run"), "only the problem `already-ran` has it");
        }
        assert_eq!(fields, documented, "{path} {schema}");
    }
    agent.shutdown().await;
}

/// Generators make a number of 32 bits of a plain integer, and Go that doesn't compile of the other two forms.
#[test]
fn openapi_document_suits_generators_of_clients() {
    let mut nodes = vec![document()];
    while let Some(node) = nodes.pop() {
        let has = |key: &str, item: Value| node[key].as_array().is_some_and(|items| items.contains(&item));
        if node["type"] == "integer" || has("type", "integer".into()) {
            assert_eq!(node["format"], "int64", "{node}");
        }
        assert!(node.get("default").is_none() || !has("enum", Value::Null), "{node}");
        for property in node["properties"].as_object().into_iter().flat_map(|all| all.values()) {
            assert_ne!(property["type"], "null", "{node}");
        }

        // Generators ignore the conditions in `allOf`.
        match node {
            Value::Array(items) => nodes.extend(items),
            Value::Object(members) => {
                nodes.extend(members.into_iter().filter(|(key, _)| key != "allOf").map(|(_, value)| value));
            }
            _ => {}
        }
    }
}

#[tokio::test]
async fn application_can_mount_the_router_under_a_path() {
    let agent = start_agent().await;
    let application = Router::new()
        .route("/orders", axum::routing::get(async || "none"))
        .nest("/leasehold", HttpApi::new(&agent).token(TOKEN).router());
    for path in ["/orders", "/leasehold/livez", "/leasehold/v1/leases"] {
        assert_eq!(request(&application, "GET", path, "").await.status(), StatusCode::OK, "{path}");
    }
    let without_token = Request::post("/leasehold/v1/acquire").body(Body::empty()).unwrap();
    let answer = TowerToHyperService::new(application).call(without_token).await.unwrap();
    assert_eq!(answer.status(), StatusCode::UNAUTHORIZED);
    agent.shutdown().await;
}

#[tokio::test]
async fn time_until_an_expiry_shrinks_until_the_next_renewal() {
    let agent = start_agent().await;
    let router = HttpApi::new(&agent).token(TOKEN).router();
    let expires_in_ms = async || {
        let answer = request(&router, "GET", "/v1/leases", "").await;
        let json: Value =
            serde_json::from_slice(&body::to_bytes(answer.into_body(), 100_000).await.unwrap()).unwrap();
        json["leases"][0]["expires_in_ms"].as_u64().unwrap()
    };
    let lease = agent.lease("orders").without_renewal().acquire().await.unwrap();
    let short = agent.lease("short").ttl(std::time::Duration::from_secs(2)).without_renewal();
    short.acquire().await.unwrap().lost().await;
    let before = expires_in_ms().await;
    assert!(before < 8_200, "{before}");
    lease.renew().await.unwrap();
    assert!(expires_in_ms().await > before);
    agent.shutdown().await;
}
