//! A write lease in etcd (feature `etcd`).
//!
//! The lease is a key that is attached to an etcd lease. A transaction creates the key if it doesn't exist. The revision
//! that created it is the fencing token.
//!
//! - The etcd lease has an id from the 128 random bits of the request. So a request can be repeated after a lost answer.
//! - A heartbeat renews the etcd lease, and then reads the key. Before etcd 3.5.13, a stalled leader that is already
//!   deposed may confirm a renewal (etcd issue 15247). The read is linearizable, so it finds no key if the lease was
//!   revoked. But if the new leader revokes it a moment later, the holder learns of it only at the next heartbeat.
//! - A connection goes to one member, and is kept while it works. A new one goes to the member that first answers a
//!   linearizable read. A member that is dead, silent or cut off from the others can't answer it.

use async_trait::async_trait;
use etcd_client::{
    Client, Compare, CompareOp, Error as EtcdError, KeyValue, LeaseGrantOptions, PutOptions, Txn, TxnOp,
    TxnOpResponse,
};
use futures_util::future::select_ok;

use super::{
    idle_connection::IdleConnection,
    store::{BoxError, Refusal, Store, StoreLease, StoreRequest, refusal},
};
use crate::{
    error::StoreError,
    lease::Result,
    types::{LeaseId, Token},
};

/// gRPC's codes for errors that say what happened to a lease.
const NOT_FOUND: i32 = 5;
const FAILED_PRECONDITION: i32 = 9;
/// gRPC's codes for requests that etcd will refuse again.
const INVALID_ARGUMENT: i32 = 3;
const PERMISSION_DENIED: i32 = 7;
const UNIMPLEMENTED: i32 = 12;
const UNAUTHENTICATED: i32 = 16;

impl StoreLease {
    /// The write lease on this name in an etcd cluster. The endpoints are separated by commas, such as
    /// `http://10.0.0.1:2379,http://10.0.0.2:2379`. Needs the cargo feature `etcd`.
    ///
    /// The key is `leasehold/<name>`. The connection has no TLS and no password. etcd rounds the ttl up to whole
    /// seconds, and has a minimum that follows from its election timeout.
    ///
    /// List all members: the lease uses one that works. The tokens are revisions, so restore a snapshot only with
    /// `--bump-revision`.
    ///
    /// # Errors
    /// [`StoreError::Configuration`] if there is no endpoint, or one with TLS.
    pub fn etcd(endpoints: &str, name: &str) -> Result<Self> {
        let endpoints: Vec<String> =
            endpoints.split(',').map(str::trim).filter(|part| !part.is_empty()).map(str::to_owned).collect();
        let fault = if endpoints.is_empty() {
            Some("there is no endpoint, such as http://127.0.0.1:2379")
        } else if endpoints.iter().any(|endpoint| endpoint.starts_with("https:")) {
            Some("TLS isn't supported; connect to a local `etcd grpc-proxy`")
        } else {
            None
        };
        if let Some(detail) = fault {
            let lease = format!("the write lease {name:?} in etcd");
            return Err(StoreError::Configuration { lease, detail: detail.to_owned() }.into());
        }
        Self::new("etcd", name, EtcdStore { endpoints, idle: IdleConnection::default() })
    }
}

struct EtcdStore {
    endpoints: Vec<String>,
    idle: IdleConnection<Client>,
}

impl EtcdStore {
    async fn client(&self, request: &StoreRequest) -> Result<Client, EtcdError> {
        self.idle.take_or_connect(request.ttl, self.connect(request)).await
    }

    /// The client of the member that answers first. A client with all endpoints would send each request to a random one.
    async fn connect(&self, request: &StoreRequest) -> Result<Client, EtcdError> {
        let mut clients = Vec::new();
        for endpoint in &self.endpoints {
            // This only checks the address. The first request connects.
            clients.push(Client::connect([endpoint], None).await?);
        }
        if let [only] = clients.as_slice() {
            return Ok(only.clone());
        }
        let reads = clients.into_iter().map(|mut client| {
            Box::pin(async move {
                let answer = client.get(key(request), None).await;
                match answer {
                    // A member that refuses has answered, too. The request itself will report it.
                    Err(error) if !is_refused_by_etcd(&error) => Err(error),
                    _ => Ok(client),
                }
            })
        });
        Ok(select_ok(reads).await?.0)
    }
}

fn is_refused_by_etcd(error: &EtcdError) -> bool {
    let EtcdError::GRpcStatus(status) = error else { return false };
    [INVALID_ARGUMENT, PERMISSION_DENIED, UNAUTHENTICATED].contains(&i32::from(status.code()))
}

/// Turns an error that stays into a refusal.
fn classify(error: EtcdError) -> BoxError {
    let advice = match &error {
        _ if is_refused_by_etcd(&error) => {
            "this client has no password; if etcd needs one, use a cluster without authentication"
        }
        EtcdError::InvalidArgs(_) | EtcdError::InvalidUri(_) => {
            "write each endpoint like http://127.0.0.1:2379"
        }
        EtcdError::GRpcStatus(status) if i32::from(status.code()) == UNIMPLEMENTED => {
            "check that the endpoints are the client URLs of etcd"
        }
        EtcdError::GRpcStatus(status) if status.message().contains("database space exceeded") => {
            let detail = format!("{error}; compact and defragment etcd, then run `etcdctl alarm disarm`");
            // The write that fills the database is applied all the same.
            return Box::new(Refusal { detail, has_unknown_effect: true });
        }
        _ => return error.into(),
    };
    refusal(format!("{error}; {advice}"))
}

fn key(request: &StoreRequest) -> String {
    format!("leasehold/{}", request.name)
}

/// The id of the etcd lease: positive, and not 0, for which etcd would choose an id.
fn etcd_lease(id: LeaseId) -> i64 {
    i64::try_from(id.to_bits() & 0x7fff_ffff_ffff_ffff).unwrap_or(i64::MAX).max(1)
}

/// The token of the key, if this id has created it.
fn token_if_held(request: &StoreRequest, key: &KeyValue) -> Option<Token> {
    let is_held = key.value() == request.id.reveal().as_bytes();
    u64::try_from(key.create_revision()).ok().filter(|_| is_held).map(Token::new)
}

fn has_code<T>(result: &Result<T, EtcdError>, code: i32) -> bool {
    matches!(result, Err(EtcdError::GRpcStatus(status)) if i32::from(status.code()) == code)
}

#[async_trait]
impl Store for EtcdStore {
    async fn acquire(&self, request: &StoreRequest) -> Result<Option<Token>, BoxError> {
        self.create_key(request).await.map_err(classify)
    }

    async fn renew(&self, request: &StoreRequest, token: Token) -> Result<bool, BoxError> {
        self.keep_alive(request, token).await.map_err(classify)
    }

    async fn release(&self, request: &StoreRequest, _: Token) -> Result<(), BoxError> {
        self.revoke(request).await.map_err(classify)
    }
}

impl EtcdStore {
    async fn create_key(&self, request: &StoreRequest) -> Result<Option<Token>, EtcdError> {
        let mut client = self.client(request).await?;
        let key = key(request);
        // Most refused requests end here, without a new etcd lease.
        if let Some(found) = client.get(key.as_str(), None).await?.kvs().first() {
            let token = token_if_held(request, found);
            self.idle.put(client);
            return Ok(token);
        }
        let lease = etcd_lease(request.id);
        let ttl_seconds = i64::try_from(request.ttl.as_millis().div_ceil(1000)).unwrap_or(i64::MAX);
        let granted = client.lease_grant(ttl_seconds, Some(LeaseGrantOptions::new().with_id(lease))).await;
        // This code says that the lease exists: from the first attempt, whose answer was lost.
        if !has_code(&granted, FAILED_PRECONDITION) {
            granted?;
        }
        let put = TxnOp::put(key.as_str(), request.id.reveal(), Some(PutOptions::new().with_lease(lease)));
        let transaction = Txn::new()
            .when([Compare::create_revision(key.as_str(), CompareOp::Equal, 0)])
            .and_then([put, TxnOp::get(key.as_str(), None)])
            .or_else([TxnOp::get(key.as_str(), None)]);
        let answer = client.txn(transaction).await?;
        let token = answer.op_responses().iter().find_map(|response| match response {
            TxnOpResponse::Get(found) => token_if_held(request, found.kvs().first()?),
            _ => None,
        });
        if token.is_none() {
            client.lease_revoke(lease).await?;
        }
        self.idle.put(client);
        Ok(token)
    }

    async fn keep_alive(&self, request: &StoreRequest, token: Token) -> Result<bool, EtcdError> {
        let mut client = self.client(request).await?;
        match client.lease_keep_alive(etcd_lease(request.id)).await {
            // The lease doesn't exist.
            Err(EtcdError::LeaseKeepAliveError(_)) => return Ok(false),
            renewed => drop(renewed?),
        }
        let answer = client.get(key(request), None).await?;
        self.idle.put(client);
        Ok(answer.kvs().first().and_then(|found| token_if_held(request, found)) == Some(token))
    }

    async fn revoke(&self, request: &StoreRequest) -> Result<(), EtcdError> {
        let mut client = self.client(request).await?;
        // Revoking the lease deletes its key.
        let revoked = client.lease_revoke(etcd_lease(request.id)).await;
        if !has_code(&revoked, NOT_FOUND) {
            revoked?;
        }
        self.idle.put(client);
        Ok(())
    }
}
