//! The fenced object on a store in memory. `tests/fences/` has the tests with real servers and faults of the network.

use std::{sync::Arc, time::Duration};

use futures_util::FutureExt as _;
use leasehold::{Error, Token, errors::ObjectError, object_store_0_14::FencedObject};
use object_store::{
    ObjectStore, ObjectStoreExt as _,
    memory::InMemory,
    throttle::{ThrottleConfig, ThrottledStore},
};
use serde_json::Value;

const KEY: &str = "state";

type Store = Arc<dyn ObjectStore>;

async fn open(store: &Store, token: u64) -> Result<FencedObject, ObjectError> {
    FencedObject::open(store.clone(), KEY, Token::new(token)).await
}

async fn store_with(body: &Value) -> Store {
    let store = InMemory::new();
    store.put(&KEY.into(), body.as_str().unwrap().to_owned().into()).await.unwrap();
    Arc::new(store)
}

async fn body(store: &Store) -> String {
    String::from_utf8(store.get(&KEY.into()).await.unwrap().bytes().await.unwrap().into()).unwrap()
}

fn slow(store: &Store, delay_ms: u64) -> Store {
    let config = ThrottleConfig { wait_put_per_call: Duration::from_millis(delay_ms), ..Default::default() };
    Arc::new(ThrottledStore::new(store.clone(), config))
}

fn golden(kind: &str) -> Vec<Value> {
    let file: Value = serde_json::from_str(include_str!("../golden/fenced_object/v1.json")).unwrap();
    file[kind].as_array().unwrap().clone()
}

#[tokio::test]
async fn golden_objects_are_read_and_written() {
    for case in golden("valid") {
        let store = store_with(&case["body"]).await;
        let token: u64 = case["token"].as_str().unwrap().parse().unwrap();
        assert!(matches!(open(&store, token - 1).await, Err(ObjectError::Stale { .. })));
        assert_eq!(open(&store, token).await.unwrap().content(), case["content"].as_str().map(str::as_bytes));

        let written = body(&store).await;
        let (start, rest) = written.split_once("write=").unwrap();
        assert_eq!(format!("{start}write=ID{}", &rest[16..]), case["reopened"]);
    }
}

#[tokio::test]
async fn unreadable_objects_are_not_even_adopted() {
    for case in golden("unreadable") {
        let store = store_with(&case["body"]).await;
        let error = FencedObject::adopt(store.clone(), KEY, Token::new(9)).await.unwrap_err();
        assert!(error.to_string().contains(case["reason"].as_str().unwrap()), "{case}: {error}");
        assert_eq!(body(&store).await, case["body"]);
    }
}

#[tokio::test(start_paused = true)]
async fn cancelled_write_ends_its_handle() {
    let store = slow(&(Arc::new(InMemory::new()) as Store), 10);
    let mut handle = open(&store, 7).await.unwrap();
    assert!(handle.write("cancelled").now_or_never().is_none());

    assert!(matches!(handle.write("next").await, Err(ObjectError::Conflict { .. })));
    assert_eq!(handle.content(), None);
    open(&store, 7).await.unwrap().write("next").await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn opening_gives_up_while_another_writer_is_always_faster() {
    let store: Store = Arc::new(InMemory::new());
    let mut old = open(&slow(&store, 3), 7).await.unwrap();
    let writer = tokio::spawn(async move { while old.write("busy").await.is_ok() {} });

    let error = open(&slow(&store, 10), 9).await.unwrap_err();
    assert!(error.is_retryable() && error.to_string().contains("other writers"), "{error}");

    tokio::spawn(async move { open(&store, 9).await }).await.unwrap().unwrap();
    writer.await.unwrap();
}

#[tokio::test]
async fn converted_errors_keep_their_effect() {
    let store: Store = Arc::new(InMemory::new());
    let mut old = open(&store, 7).await.unwrap();
    let mut new = open(&store, 9).await.unwrap();
    let stale = Error::from(old.write("late").await.unwrap_err());
    assert!(!stale.has_unknown_effect() && !stale.is_retryable());

    store.delete(&KEY.into()).await.unwrap();
    let gone = Error::from(new.write("again").await.unwrap_err());
    assert!(gone.has_unknown_effect() && !gone.is_retryable());
}
