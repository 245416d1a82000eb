//! The HTTP interface for clients, and the requests between peers.

use std::{sync::Arc, time::Duration};

use axum::{
    Json, Router,
    body::{Body, to_bytes},
    extract::{DefaultBodyLimit, Path, State},
    http::{self, StatusCode, header::CONTENT_TYPE},
    routing::{get, post},
};
use hyper_util::{
    client::legacy::{Client, connect::HttpConnector},
    rt::TokioExecutor,
};
use tokio::time::timeout;

use crate::{
    Result,
    database::{Answer, Request, Task},
    writer::{Inbox, Network, WriterClient},
};

/// How long a client waits for a writer.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(5);
const INPUT_BYTES_MAX: usize = 64 * 1024;
/// Enough for the JSON of a task with its result.
const MESSAGE_BYTES_MAX: usize = 2 * 1024 * 1024;

type Writer = Arc<WriterClient<Http>>;
type Response = (StatusCode, String);

pub fn router(writer: Writer, inbox: Arc<Inbox>) -> Router {
    let tasks = get(get_task).put(add_task).layer(DefaultBodyLimit::max(INPUT_BYTES_MAX));
    let requests = post(deliver).layer(DefaultBodyLimit::max(MESSAGE_BYTES_MAX));
    Router::new().route("/tasks/{key}", tasks.with_state(writer)).route("/writer", requests.with_state(inbox))
}

async fn add_task(State(writer): State<Writer>, Path(key): Path<String>, input: String) -> Response {
    match ask(&writer, Request::Add { key, input: input.clone() }).await {
        Some(Answer::Task(task)) if task.input != input => {
            (StatusCode::CONFLICT, "a task with another input has this key; choose a new key\n".into())
        }
        answer => describe(answer),
    }
}

async fn get_task(State(writer): State<Writer>, Path(key): Path<String>) -> Response {
    describe(ask(&writer, Request::Get { key }).await)
}

async fn ask(writer: &Writer, request: Request) -> Option<Answer> {
    timeout(CLIENT_TIMEOUT, writer.ask(request)).await.ok()
}

fn describe(answer: Option<Answer>) -> Response {
    match answer {
        Some(Answer::Task(Task { result: Some(result), .. })) => (StatusCode::OK, format!("{result}\n")),
        Some(Answer::Task(_)) => (StatusCode::ACCEPTED, "the task is in the queue\n".into()),
        Some(_) => (StatusCode::NOT_FOUND, "no task has this key\n".into()),
        None => (StatusCode::SERVICE_UNAVAILABLE, "no writer has answered; repeat the request\n".into()),
    }
}

async fn deliver(
    State(inbox): State<Arc<Inbox>>,
    Json(request): Json<Request>,
) -> Result<Json<Answer>, StatusCode> {
    inbox.deliver(request).await.map(Json).ok_or(StatusCode::SERVICE_UNAVAILABLE)
}

pub struct Http(Client<HttpConnector, Body>);

impl Http {
    pub fn new() -> Self {
        Self(Client::builder(TokioExecutor::new()).build_http())
    }
}

impl Network for Http {
    async fn send(&self, address: &str, request: Request) -> Result<Answer> {
        let request = http::Request::post(format!("http://{address}/writer"))
            .header(CONTENT_TYPE, "application/json")
            .body(serde_json::to_vec(&request)?.into())?;
        let response = self.0.request(request).await?;
        if response.status() != StatusCode::OK {
            return Err(format!("{address} has answered with {}", response.status()).into());
        }

        let body = to_bytes(Body::new(response.into_body()), MESSAGE_BYTES_MAX).await?;
        Ok(serde_json::from_slice(&body)?)
    }
}
