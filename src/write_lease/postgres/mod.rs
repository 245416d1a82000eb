//! A write lease in PostgreSQL (feature `postgres`).
//!
//! | file | contents |
//! | --- | --- |
//! | `settings.rs` | the connection string |
//! | `hosts.rs` | its hosts, one by one |
//! | `tables.rs` | which tables have the lease, and why |
//! | `tls.rs` | TLS and channel binding |
//!
//! The lease is a row with holder, expiry and epoch. The clock of the server decides whether the lease has expired. The
//! epoch is the fencing token, and the row is never deleted.
//!
//! Each change is one message with several statements, which the server runs as one transaction. So a writer that is paused
//! or cut off never keeps a row locked. The settings are local to that transaction, because a pooler such as PgBouncer
//! gives the session to another client afterwards. Such a message can't have parameters: the name is written in hexadecimal
//! digits, and the other values are numbers.
//!
//! Rejected: advisory locks. They end with the session, so a connection that breaks frees the lock while its holder still
//! writes, and they have no token.
//!
//! The expiry in a statement may be computed before the statement has waited for a lock on the row. That is safe: the
//! holder counts from a moment that is earlier still.
//!
//! # Commits that wait
//!
//! A commit waits for the disk and for a synchronous standby, and keeps the row locked meanwhile. The server doesn't notice
//! that the writer has closed a connection that waits. So each transaction has a `lock_timeout`, and only one connection for
//! each lease can stay behind: the one whose commit waits. Rejected: cancelling that commit, also by a `statement_timeout`.
//! The server then reports a success, although no standby has the change.
//!
//! An acquire first reads whether another writer holds the lease. Otherwise each refusal would be a commit too, and the
//! holder's heartbeat would wait for those of all other writers.

mod hosts;
mod settings;
mod tables;
#[cfg(feature = "tls")]
mod tls;

use std::time::Duration;

use async_trait::async_trait;
use tokio::sync::oneshot;
use tokio_postgres::{
    Client, Config, NoTls, SimpleQueryMessage, Socket, config::LoadBalanceHosts, error::SqlState,
    tls::MakeTlsConnect,
};

use self::{
    hosts::PostgresHost,
    settings::Settings,
    tables::{TableName, Tables},
};
use super::{
    host_choice::{Chosen, connect_to_any},
    host_names::{Age, HostNames},
    idle_connection::IdleConnection,
    store::{BoxError, Store, StoreLease, StoreRequest, describe, is_tls_refusal, refusal},
};
use crate::{
    error::StoreError,
    lease::Result,
    runtime::{self, Spawner},
    types::Token,
};

/// A statement waits for a lock for this fraction of the ttl. That is a little less than the writer waits for its answer.
const LOCK_TIMEOUTS_PER_TTL: u32 = 5;

/// The start of each transaction. With stricter isolation, concurrent writers get errors. A commit that waits neither for the
/// disk nor for a synchronous replica could be forgotten.
fn settings_for(ttl: Duration) -> String {
    // Zero would mean no limit.
    let lock_timeout_ms = (ttl / LOCK_TIMEOUTS_PER_TTL).as_millis().max(1);
    format!(
        "SET TRANSACTION ISOLATION LEVEL READ COMMITTED; SET LOCAL lock_timeout = {lock_timeout_ms};
        SELECT set_config('synchronous_commit', 'on', true) WHERE current_setting('synchronous_commit') IN ('off', 'local');"
    )
}

impl StoreLease {
    /// The write lease on this name in a PostgreSQL database, such as `host=localhost user=app dbname=app` or
    /// `postgresql://app@localhost/app`. Needs the cargo feature `postgres`. The address may be that of a pooler in
    /// transaction mode, such as PgBouncer. Of several hosts, the lease uses the first one that answers and accepts writes.
    ///
    /// The wall clock of the server decides when a lease expires. If a replica takes over, it must be a synchronous replica.
    /// While a synchronous standby is down, no lease is granted or renewed. Each writer keeps one connection, and one more for
    /// each lease waits for the standby.
    ///
    /// # The table
    ///
    /// The lease is a row of the table `leasehold_leases`. The first writer creates the table in the first schema of its search
    /// path. Since PostgreSQL 15, an ordinary role may not do that in `public`, so an administrator creates it:
    ///
    /// ```sql
    /// CREATE TABLE public.leasehold_leases (name text PRIMARY KEY, holder text, expires_at timestamptz NOT NULL, epoch bigint NOT NULL);
    /// GRANT USAGE ON SCHEMA public TO app;
    /// GRANT SELECT, INSERT, UPDATE ON public.leasehold_leases TO app;
    /// ```
    ///
    /// Don't delete the row or the table while a writer may be active. For separate tenants, use `postgres_with_table`.
    ///
    /// All roles of a database share the oldest table of that name, in whichever schema it is. A role that can't use or create it
    /// is [refused](StoreError::Refused), and the error has the statements for an administrator. If the table belongs to another
    /// ordinary role, its schema must also be on the writer's search path, because that role's triggers would run with the
    /// writer's privileges.
    ///
    /// If a writer's search path doesn't lead to the shared table, the writer also takes the lease in a second table on that
    /// path. It creates the second table if its role may.
    ///
    /// Each change is one transaction with its own settings: `read committed`, a `lock_timeout` of a fifth of the ttl, and
    /// `synchronous_commit = on` if the session has `off` or `local`. The session stays as it was.
    ///
    /// # TLS
    ///
    /// TLS needs the cargo feature `tls`, and a server with TLS 1.2 or 1.3. A connection with TLS always verifies the server:
    /// with the authorities in `sslrootcert`, or else with those of the system or in the file `SSL_CERT_FILE`.
    ///
    /// | setting | effect |
    /// | --- | --- |
    /// | `sslmode=disable` | no TLS |
    /// | `sslmode=prefer` (default), `allow` | no TLS, unless one of the files is set; then TLS if the server offers it |
    /// | `sslmode=require`, `verify-ca` | TLS; the host in the certificate is checked unless `sslrootcert` is a file |
    /// | `sslmode=verify-full` | TLS; the host must be a subject alternative name of the certificate |
    /// | `sslrootcert=FILE` | trusts these certificate authorities, or this self-signed certificate, instead of the system's authorities |
    /// | `sslrootcert=system` | TLS, with the system's authorities |
    /// | `sslcert=FILE`, `sslkey=FILE` | the client's certificate, and its key without a password |
    /// | `channel_binding=require` | TLS; the server must prove with SCRAM that it knows the password |
    ///
    /// The files are in PEM, and each may have 1 MiB. This call reads them, and each new connection reads them again, so you can
    /// renew them. The `PG…` variables and `~/.postgresql` aren't read.
    ///
    /// # Errors
    /// [`StoreError::Configuration`] if the configuration or one of its files is invalid.
    pub fn postgres(config: &str, name: &str) -> Result<Self> {
        Self::open_postgres(config, None, name)
    }

    /// The same as [`postgres`](Self::postgres), in a table of your choice, such as `orders.leases`. Write it as in SQL, with
    /// its schema.
    ///
    /// Only writers with the same table exclude each other. To go on with the leases of running writers, choose their table.
    ///
    /// # Errors
    /// [`StoreError::Configuration`] if the configuration, one of its files, or the name of the table is invalid.
    pub fn postgres_with_table(config: &str, table: &str, name: &str) -> Result<Self> {
        Self::open_postgres(config, Some(table), name)
    }

    fn open_postgres(config: &str, table: Option<&str>, name: &str) -> Result<Self> {
        let invalid = |detail| StoreError::Configuration {
            lease: format!("the write lease {name:?} in PostgreSQL"),
            detail,
        };
        let settings = Settings::parse(config).map_err(invalid)?;
        let table = table.map(TableName::parse).transpose().map_err(invalid)?;
        let (names, idle) = Default::default();
        Self::new("postgres", name, PostgresStore { settings, table, names, idle })
    }
}

struct PostgresStore {
    settings: Settings,
    /// The table, if the caller has chosen one.
    table: Option<TableName>,
    names: HostNames,
    idle: IdleConnection<Chosen<Connection>>,
}

struct Connection {
    client: Client,
    /// Ends the connection's task, which could otherwise wait for a lost answer.
    _open: oneshot::Sender<()>,
}

/// A connection that one request uses, and the tables of the lease.
struct Session<'a> {
    store: &'a PostgresStore,
    connection: Chosen<Connection>,
    tables: Tables,
    ttl: Duration,
}

impl PostgresStore {
    async fn connect(&self, age: Age, ttl: Duration) -> Result<Chosen<Connection>, BoxError> {
        #[cfg(feature = "tls")]
        if let Some(tls) = &self.settings.tls {
            tls.reload(ttl).await;
        }
        let all = &self.settings.config;
        let mut hosts = PostgresHost::all(all).map_err(|fault| {
            refusal(format!("invalid configuration: {fault}; correct the connection string"))
        })?;
        if all.get_load_balance_hosts() == LoadBalanceHosts::Random {
            hosts.sort_by_cached_key(|_| runtime::random_u64());
        }
        connect_to_any(&self.names, &hosts, age, ttl, |host| self.connect_to(hosts::config_for(&host, all)))
            .await
    }

    async fn connect_to(&self, config: Config) -> Result<Connection, BoxError> {
        #[cfg(feature = "tls")]
        if let Some(tls) = &self.settings.tls {
            return connect_with(config, tls.current()).await;
        }
        connect_with(config, NoTls).await
    }

    async fn session(&self, request: &StoreRequest, age: Age) -> Result<Session<'_>, BoxError> {
        let ttl = request.ttl;
        let connection = self.idle.take_or_connect(ttl, self.connect(age, ttl)).await?;
        let tables = Tables::find_or_create(&connection.connection.client, self.table.as_ref(), ttl).await?;
        Ok(Session { store: self, connection, tables, ttl })
    }
}

async fn connect_with<T>(config: Config, tls: T) -> Result<Connection, BoxError>
where
    T: MakeTlsConnect<Socket, Stream: Send + 'static>,
{
    let (client, connection) = config.connect(tls).await.map_err(classify)?;
    let (open, closed) = oneshot::channel();
    Spawner::current().spawn(async move {
        runtime::select2(connection, closed).await;
    });
    Ok(Connection { client, _open: open })
}

impl Session<'_> {
    /// Runs the statements as one transaction. Returns the column `epoch` of all returned rows.
    async fn run(self, statements: &str) -> Result<(Self, Vec<u64>), BoxError> {
        let transaction = format!("{} {statements}", settings_for(self.ttl));
        let answer = match self.connection.connection.client.simple_query(&transaction).await {
            Ok(answer) => answer,
            Err(error) if error.code() == Some(&SqlState::LOCK_NOT_AVAILABLE) => {
                self.end();
                let cause = "another transaction locks the lease, such as a commit that waits for a synchronous standby";
                return Err(format!("{cause} ({})", describe(&error)).into());
            }
            Err(error) => return Err(self.tables.classify(error)),
        };
        let epochs = answer.iter().filter_map(|message| match message {
            SimpleQueryMessage::Row(row) => row.try_get("epoch").ok().flatten(),
            _ => None,
        });
        Ok((self, epochs.map(str::parse).collect::<Result<_, _>>()?))
    }

    /// Runs the last transaction of the request.
    async fn finish(self, statements: &str) -> Result<Vec<u64>, BoxError> {
        let (session, epochs) = self.run(statements).await?;
        session.end();
        Ok(epochs)
    }

    /// Keeps the connection for the next request.
    fn end(self) {
        if self.connection.is_reusable {
            self.store.idle.put(self.connection);
        }
    }
}

/// Turns an error that stays into a refusal.
fn classify(error: tokio_postgres::Error) -> BoxError {
    let text = describe(&error);
    let says = |parts: &[&str]| parts.iter().any(|part| text.contains(part));
    let code = error.code().map(SqlState::code).unwrap_or_default();
    let advice = match code.get(..2).unwrap_or_default() {
        // Somebody has created or dropped the table at the same moment.
        _ if ["42P01", "42P07", "42710"].contains(&code) => return error.into(),
        "28" => "check the user, the password, sslmode and the server's pg_hba.conf",
        "3D" => "create the database, or correct its name",
        "0A" | "22" | "3F" | "42" | "54" => {
            "check the settings of the connection, and that the role and the table are as the documentation of StoreLease::postgres has them"
        }
        // PgBouncer has one code for all its errors.
        "08" if says(&[
            "authentication failed",
            "no such",
            "unsupported startup",
            "SSL required",
            "login rejected",
        ]) =>
        {
            "check the user, the password, the database and the other settings for the pooler"
        }
        // The client tells its own errors apart only by their texts.
        "" if says(&["does not allow writes"]) => {
            return format!("{text}: it is read-only, as a replica is").into();
        }
        "" if says(&["channel binding"]) => {
            "channel_binding=require needs TLS, and the method scram-sha-256 in the server's pg_hba.conf"
        }
        "" if says(&["authentication error", "invalid configuration"]) => "correct the connection string",
        "" if says(&["server does not support TLS"]) => "set ssl=on on the server, or change sslmode",
        "" if is_tls_refusal(&text) => {
            "the server needs TLS 1.2 or 1.3, and a certificate (X.509 version 3) from an authority in sslrootcert, with the host as a subject alternative name; also check sslcert"
        }
        _ => return error.into(),
    };
    refusal(format!("{text}; {advice}"))
}

/// The name of the lease, as an expression.
fn name(request: &StoreRequest) -> String {
    let digits: String = request.name.as_str().bytes().map(|byte| format!("{byte:02x}")).collect();
    format!("convert_from(decode('{digits}', 'hex'), 'UTF8')")
}

/// The end of a ttl that begins now, as an expression.
fn expiry(request: &StoreRequest) -> String {
    format!("clock_timestamp() + {} * interval '1 microsecond'", request.ttl.as_micros())
}

/// The condition that the row belongs to this id and token.
fn is_held(request: &StoreRequest, token: Token) -> String {
    format!("name = {} AND holder = '{}' AND epoch = {token}", name(request), request.id.reveal())
}

/// Returns the epoch if another id holds the lease. Locks no row and writes nothing.
fn other_holder(request: &StoreRequest, table: &str) -> String {
    format!(
        "SELECT epoch FROM {table} WHERE name = {} AND holder <> '{}' AND expires_at > clock_timestamp();",
        name(request),
        request.id.reveal()
    )
}

/// Locks the row in each table, and takes all rows or none. Returns the epoch, or no row if another id holds the lease.
///
/// The epoch is at least the number of microseconds since 1970, so it also increases if a table was lost.
fn acquire(request: &StoreRequest, tables: &[String]) -> String {
    let (name, id, expiry) = (name(request), request.id.reveal(), expiry(request));
    let (mut locks, mut rows, mut updates) = (String::new(), Vec::new(), String::new());
    for (number, table) in tables.iter().enumerate() {
        // A conflict locks the row even if the condition is false.
        locks += &format!(
            "INSERT INTO {table} (name, holder, expires_at, epoch) VALUES ({name}, NULL, clock_timestamp(), 0)
            ON CONFLICT (name) DO UPDATE SET holder = NULL WHERE false;"
        );
        rows.push(format!(
            "SELECT CASE WHEN expires_at > clock_timestamp() THEN holder END AS holder, epoch FROM {table}
            WHERE name = {name}"
        ));
        updates += &format!(
            ", update_{number} AS (UPDATE {table} SET holder = '{id}', expires_at = {expiry}, epoch = granted.epoch
            FROM granted WHERE name = {name})"
        );
    }
    let rows = rows.join(" UNION ALL ");
    format!(
        "{locks} WITH leases AS ({rows}), granted AS (
            SELECT CASE WHEN count(holder) = count(*) AND min(epoch) = max(epoch) THEN max(epoch)
                ELSE greatest(max(epoch) + 1, (extract(epoch FROM clock_timestamp()) * 1000000)::bigint) END AS epoch
            FROM leases HAVING bool_and(holder IS NULL OR holder = '{id}')
        ){updates} SELECT epoch FROM granted"
    )
}

/// Returns the epoch if it has renewed the row.
fn renew(request: &StoreRequest, token: Token, table: &str) -> String {
    format!(
        "UPDATE {table} SET expires_at = {} WHERE {} AND expires_at > clock_timestamp() RETURNING epoch;",
        expiry(request),
        is_held(request, token)
    )
}

fn release(request: &StoreRequest, token: Token, table: &str) -> String {
    format!("UPDATE {table} SET holder = NULL WHERE {};", is_held(request, token))
}

#[async_trait]
impl Store for PostgresStore {
    async fn acquire(&self, request: &StoreRequest) -> Result<Option<Token>, BoxError> {
        let session = self.session(request, Age::Recent).await?;
        let tables = session.tables.names();
        let reads: String = tables.iter().map(|table| other_holder(request, table)).collect();
        let (session, other_holders) = session.run(&reads).await?;
        if !other_holders.is_empty() {
            session.end();
            return Ok(None);
        }
        Ok(session.finish(&acquire(request, &tables)).await?.first().copied().map(Token::new))
    }

    async fn renew(&self, request: &StoreRequest, token: Token) -> Result<bool, BoxError> {
        let session = self.session(request, Age::Any).await?;
        let tables = session.tables.names();
        let statements: String = tables.iter().map(|table| renew(request, token, table)).collect();
        Ok(session.finish(&statements).await?.len() == tables.len())
    }

    async fn release(&self, request: &StoreRequest, token: Token) -> Result<(), BoxError> {
        let session = self.session(request, Age::Any).await?;
        let statements: String =
            session.tables.names().iter().map(|table| release(request, token, table)).collect();
        session.finish(&statements).await.map(drop)
    }
}
