//! Bodies as the serializers of other languages write them, and the errors for wrong ones.

use serde_json::json;

use super::*;

const PATHS: [&str; 3] = ["/v1/acquire", "/v1/renew", "/v1/release"];

fn documented_body(path: &str) -> serde_json::Map<String, Value> {
    let body = &document()["paths"][path]["post"]["requestBody"];
    body["content"]["application/json"]["schema"]["properties"].as_object().unwrap().clone()
}

fn valid_body(path: &str) -> Value {
    let mut body = json!({ "agent": "a", "lease_id": "0123456789abcdef0123456789abcdef" });
    if path == "/v1/acquire" {
        body["name"] = "orders".into();
    }
    body
}

async fn refusal(router: &Router, path: &str, content: &str) -> String {
    let answer = request(router, "POST", path, content).await;
    assert!(answer.status().is_client_error(), "{content}: {}", answer.status());
    let bytes = body::to_bytes(answer.into_body(), 100_000).await.unwrap();
    serde_json::from_slice::<Value>(&bytes).unwrap()["detail"].as_str().unwrap().to_owned()
}

#[tokio::test]
async fn every_request_accepts_agent_and_null_in_its_optional_fields() {
    let agent = start_agent().await;
    let router = HttpApi::new(&agent).token(TOKEN).router();

    for path in PATHS {
        let mut body = valid_body(path);
        for (field, schema) in documented_body(path) {
            if body.get(&field).is_none() {
                assert_eq!(schema["type"][1], "null", "{field}");
                body[field] = Value::Null;
            }
        }
        let status = request(&router, "POST", path, &body.to_string()).await.status();
        assert!(status.is_success(), "{body}: {status}");
        assert_eq!(agent.holder("orders").await.unwrap().is_some(), path != "/v1/release");
    }
    agent.shutdown().await;
}

#[tokio::test]
async fn error_names_the_field() {
    let agent = start_agent().await;
    let router = HttpApi::new(&agent).token(TOKEN).router();
    let assert_named = async |path: &str, field: &str, value: Value| {
        let mut body = valid_body(path);
        body[field] = value;
        let detail = refusal(&router, path, &body.to_string()).await;
        assert!(detail.contains(field), "{field}: {detail}");
    };

    for path in PATHS {
        for field in documented_body(path).keys() {
            assert_named(path, field, json!(0.5)).await;
        }
        assert_named(path, "lease_id", Value::Null).await;
        assert_named(path, "lease_id", json!("1")).await;
        let detail = refusal(&router, path, &format!("{} x", valid_body(path))).await;
        assert!(detail.contains("trailing characters"), "{detail}");
    }

    let wrong_values = json!({ "ttl_ms": 1, "wait_ms": -1, "mode": "write", "agent": "", "subtrees": [""] });
    for (field, value) in wrong_values.as_object().unwrap() {
        assert_named("/v1/acquire", field, value.clone()).await;
    }
    agent.shutdown().await;
}
