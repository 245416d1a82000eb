//! A write lease in DynamoDB (feature `dynamodb`).
//!
//! The lease is one item with holder, token and revision. Each change is conditional and gives the item a new random
//! revision. The item is marked as released, never deleted, so that tokens go on.
//!
//! # Why there is only one holder
//!
//! DynamoDB has no clock for its callers, and the clocks of the writers don't agree on the time. So nobody compares
//! times of different machines:
//!
//! - A writer takes over a lease only after it has seen the same revision for a whole ttl by its own clock, and only if
//!   the item still has that revision. The ttl is the holder's, which is in the item.
//! - The holder has sent its last heartbeat before that revision was written, and its guard ends a ttl after that.
//! - Only the holder can tell that its lease has expired. So heartbeats must come from the process that has acquired it.
//!
//! It follows that a writer must ask for at least a ttl before it can take over from one that has died.

mod resolver;
mod sdk;

use std::{
    collections::BTreeMap,
    fmt::Display,
    sync::{Mutex, PoisonError},
    time::Duration,
};

use async_trait::async_trait;
use aws_sdk_dynamodb::{
    Client,
    operation::update_item::{UpdateItemError, builders::UpdateItemFluentBuilder},
    types::AttributeValue,
};
use tokio::sync::OnceCell;

use super::{
    background_load::BackgroundLoad,
    local_expiry::LocalExpiry,
    store::{BoxError, Store, StoreLease, StoreRequest, next_token, refusal},
};
use crate::{
    config::Timing,
    lease::Result,
    runtime::{
        self,
        clock::{Clock as _, SystemClock},
    },
    types::{Moment, Token},
};

/// The partition key of the table.
const KEY: &str = "name";
/// The name behind [`WriteLease::DynamoDB`](crate::write_leases::WriteLease::DynamoDB).
const DEFAULT_NAME: &str = "leasehold.write";

impl StoreLease {
    /// The write lease on this name in a DynamoDB table. The table must have the partition key `name`, a string, and no
    /// sort key. Allow `dynamodb:GetItem` and `dynamodb:UpdateItem` on it. Needs the cargo feature `dynamodb`.
    ///
    /// The region, the credentials and the endpoint come from the usual places of the AWS SDK, such as the environment
    /// variables `AWS_REGION` and `AWS_ENDPOINT_URL`, or a profile with `credential_process`. The client follows
    /// `HTTPS_PROXY`, `HTTP_PROXY` and `NO_PROXY`. For single sign-on, use [`dynamodb_with`](Self::dynamodb_with).
    ///
    /// A `credential_process` may take up to a minute. Until it has ended, requests fail with a retryable error. If you set
    /// `HTTP_PROXY` on EC2 or ECS, put the address of the metadata service into `NO_PROXY`. Missing credentials look the same as
    /// a metadata service that doesn't answer, so they are retryable unless `AWS_EC2_METADATA_DISABLED` is `true`.
    ///
    /// A writer takes over from one that has died only after it has watched the lease for a whole ttl. So call `acquire`
    /// again and again, on the same value or a clone. Only the value that has granted a guard, or a clone, can renew it.
    ///
    /// # Errors
    /// [`AcquireError::Name`](crate::errors::AcquireError::Name) if the name is invalid.
    pub fn dynamodb(table: &str, name: &str) -> Result<Self> {
        Self::new("dynamodb", name, DynamoDbStore::new(table, OnceCell::new()))
    }

    /// The same as [`dynamodb`](Self::dynamodb), with a client that you have configured. That client does its own DNS lookups.
    ///
    /// # Errors
    /// [`AcquireError::Name`](crate::errors::AcquireError::Name) if the name is invalid.
    pub fn dynamodb_with(client: Client, table: &str, name: &str) -> Result<Self> {
        Self::new("dynamodb", name, DynamoDbStore::new(table, OnceCell::new_with(Some(client))))
    }
}

/// The write lease behind [`WriteLease::DynamoDB`](crate::write_leases::WriteLease::DynamoDB). A process has one for each table, until
/// it ends: the lease must remember what it has seen.
pub(super) fn lease_of_table(table: &str) -> Result<&'static StoreLease> {
    static LEASES: Mutex<BTreeMap<String, &'static StoreLease>> = Mutex::new(BTreeMap::new());
    let mut leases = LEASES.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some(lease) = leases.get(table) {
        return Ok(lease);
    }
    let lease: &StoreLease = Box::leak(Box::new(StoreLease::dynamodb(table, DEFAULT_NAME)?));
    leases.insert(table.to_owned(), lease);
    Ok(lease)
}

struct DynamoDbStore {
    table: String,
    client: OnceCell<Client>,
    /// The search for the region may take longer than one request has.
    new_client: BackgroundLoad<Result<Client, BoxError>>,
    /// The last revision that was seen while another writer held the lease, and when it was first seen.
    observed: Mutex<Option<(String, Moment)>>,
    held: LocalExpiry<()>,
}

/// The item of a lease.
struct Item {
    revision: String,
    token: Token,
    holder: Option<String>,
    ttl: Duration,
}

impl DynamoDbStore {
    fn new(table: &str, client: OnceCell<Client>) -> Self {
        Self {
            table: table.to_owned(),
            client,
            new_client: BackgroundLoad::default(),
            observed: Mutex::default(),
            held: LocalExpiry::default(),
        }
    }

    async fn client(&self) -> Result<&Client, BoxError> {
        self.client.get_or_try_init(|| async { self.new_client.finish_or_start(sdk::client).await? }).await
    }

    async fn read(&self, request: &StoreRequest) -> Result<Option<Item>, BoxError> {
        let get = self.client().await?.get_item().table_name(&self.table).consistent_read(true);
        let answer = get.key(KEY, text(&request.name)).send().await;
        let Some(item) = answer.map_err(|error| sdk::classify(error, &self.table))?.item else {
            return Ok(None);
        };
        let invalid = |name: &str, kind: &str| {
            refusal(format!(
                "the item in the table {:?} is no lease: its attribute {name:?} is missing or not a {kind}; use another name or table",
                self.table
            ))
        };
        let string = |name| item.get(name).and_then(|value| value.as_s().ok()).cloned();
        let number = |name| {
            let value = item.get(name).and_then(|value| value.as_n().ok()?.parse().ok());
            value.ok_or_else(|| invalid(name, "number"))
        };
        Ok(Some(Item {
            revision: string("revision").ok_or_else(|| invalid("revision", "string"))?,
            token: Token::new(number("fencing_token")?),
            holder: string("holder"),
            ttl: Duration::from_millis(number("ttl_ms")?),
        }))
    }

    /// Whether the lease has not changed for a whole ttl by this process's clock. `asked` is before the item was read.
    fn has_expired(&self, item: &Item, asked: Moment) -> bool {
        let mut observed = self.observed.lock().unwrap_or_else(PoisonError::into_inner);
        match &*observed {
            Some((revision, since)) if *revision == item.revision => {
                asked.since(*since) > Timing::default().clock_drift_max.lengthen(item.ttl)
            }
            _ => {
                *observed = Some((item.revision.clone(), SystemClock.now()));
                false
            }
        }
    }

    /// An update that gives the item a new revision.
    async fn update(&self, request: &StoreRequest) -> Result<UpdateItemFluentBuilder, BoxError> {
        let revision = format!("{:032x}", runtime::random_u128());
        let update = self.client().await?.update_item().table_name(&self.table).key(KEY, text(&request.name));
        Ok(update.expression_attribute_values(":new_revision", AttributeValue::S(revision)))
    }

    /// The same, on the condition that this id and token hold the lease.
    async fn update_held(
        &self,
        request: &StoreRequest,
        token: Token,
    ) -> Result<UpdateItemFluentBuilder, BoxError> {
        let update =
            self.update(request).await?.condition_expression("holder = :id AND fencing_token = :token");
        Ok(update
            .expression_attribute_values(":id", text(request.id.reveal()))
            .expression_attribute_values(":token", number(token)))
    }

    /// Sends a conditional update. `false` if its condition is not met.
    async fn send(&self, update: UpdateItemFluentBuilder) -> Result<bool, BoxError> {
        match update.send().await {
            Ok(_) => Ok(true),
            Err(error) => match error.as_service_error() {
                Some(UpdateItemError::ConditionalCheckFailedException(_)) => Ok(false),
                _ => Err(sdk::classify(error, &self.table)),
            },
        }
    }
}

fn text(value: impl Display) -> AttributeValue {
    AttributeValue::S(value.to_string())
}

fn number(value: impl Display) -> AttributeValue {
    AttributeValue::N(value.to_string())
}

#[async_trait]
impl Store for DynamoDbStore {
    async fn acquire(&self, request: &StoreRequest) -> Result<Option<Token>, BoxError> {
        let deadline = SystemClock.now() + request.ttl;
        let id = request.id.reveal();
        // The second round finds out whether this id holds the lease after all: a client that you have configured may repeat
        // an update whose answer was lost, and then the condition fails.
        for _ in 0..2 {
            let asked = SystemClock.now();
            let item = self.read(request).await?;
            let update = self.update(request).await?;
            let update = match &item {
                Some(item) if item.holder.as_ref() == Some(&id) => {
                    self.held.insert(request.id, deadline, ());
                    return Ok(Some(item.token));
                }
                Some(item) if item.holder.is_some() && !self.has_expired(item, asked) => return Ok(None),
                Some(item) => update
                    .condition_expression("revision = :revision")
                    .expression_attribute_values(":revision", text(&item.revision)),
                None => update.condition_expression("attribute_not_exists(revision)"),
            };
            let token = next_token(item.map(|item| item.token));
            let change = "SET holder = :id, fencing_token = :token, ttl_ms = :ttl, revision = :new_revision";
            let update = update
                .update_expression(change)
                .expression_attribute_values(":id", text(&id))
                .expression_attribute_values(":token", number(token))
                .expression_attribute_values(":ttl", number(request.ttl.as_millis()));
            if self.send(update).await? {
                self.held.insert(request.id, deadline, ());
                return Ok(Some(token));
            }
        }
        Ok(None)
    }

    async fn renew(&self, request: &StoreRequest, token: Token) -> Result<bool, BoxError> {
        let deadline = SystemClock.now() + request.ttl;
        if self.held.find(request.id).is_none() {
            return Ok(false);
        }
        let change = "SET revision = :new_revision, ttl_ms = :ttl";
        let update = self.update_held(request, token).await?.update_expression(change);
        let update = update.expression_attribute_values(":ttl", number(request.ttl.as_millis()));
        // The lease may have expired before the answer came.
        Ok(self.send(update).await? && self.held.renew(request.id, deadline))
    }

    async fn release(&self, request: &StoreRequest, token: Token) -> Result<(), BoxError> {
        let change = "SET revision = :new_revision REMOVE holder";
        self.send(self.update_held(request, token).await?.update_expression(change)).await?;
        self.held.remove(request.id);
        Ok(())
    }
}
