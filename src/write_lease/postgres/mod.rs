//! A write lease in PostgreSQL (feature `postgres`).
//!
//! | file | contents |
//! | --- | --- |
//! | `settings.rs` | the connection string |
//! | `tables.rs` | which tables have the lease, and why |
//! | `tls.rs` | TLS and channel binding |
//! | `certificate_verifier.rs` | which certificates of a server are accepted |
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

#[cfg(feature = "tls")]
mod certificate_verifier;
mod settings;
mod tables;
#[cfg(feature = "tls")]
mod tls;

use async_trait::async_trait;
use tokio::sync::oneshot;
use tokio_postgres::{Client, NoTls, SimpleQueryMessage, Socket, error::SqlState, tls::MakeTlsConnect};

use self::{
    settings::Settings,
    tables::{TableName, Tables},
};
use super::{
    idle_connection::IdleConnection,
    store::{BoxError, Store, StoreLease, StoreRequest, describe, is_tls_refusal, refusal},
};
use crate::{
    error::StoreError,
    lease::Result,
    runtime::{self, Spawner},
    types::Token,
};

/// The start of each transaction. With stricter isolation, concurrent writers get errors. A commit that waits neither for the
/// disk nor for a synchronous replica could be forgotten.
const SETTINGS: &str = "SET TRANSACTION ISOLATION LEVEL READ COMMITTED;
    SELECT set_config('synchronous_commit', 'on', true) WHERE current_setting('synchronous_commit') IN ('off', 'local');";

impl StoreLease {
    /// The write lease on this name in a PostgreSQL database, such as `host=localhost user=app dbname=app` or
    /// `postgresql://app@localhost/app`. Needs the cargo feature `postgres`. The address may be that of a pooler in
    /// transaction mode, such as PgBouncer.
    ///
    /// The lease is a row of the table `leasehold_leases`, which is created when it doesn't exist. All roles of a database
    /// share the first table of that name, in whichever schema it is. A role that can't use or create it is
    /// [refused](StoreError::Refused), and the error has the statements for an administrator. Don't delete the row or the
    /// table.
    ///
    /// With the cargo feature `tls`, the settings `sslmode`, `sslrootcert`, `sslcert`, `sslkey` and `channel_binding` give a
    /// connection with TLS 1.3. The certificate of the server is always verified: with the authorities in `sslrootcert`, or
    /// else with those of the system or in the file `SSL_CERT_FILE`. This call reads the files. Each file in the settings may
    /// have 1 MiB. Without these settings, the connection has no TLS.
    ///
    /// The wall clock of the server decides when a lease expires. If a replica takes over, it must be a synchronous one.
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
        Self::new("postgres", name, PostgresStore { settings, table, idle: IdleConnection::default() })
    }
}

struct PostgresStore {
    settings: Settings,
    /// The table, if the caller has chosen one.
    table: Option<TableName>,
    idle: IdleConnection<Connection>,
}

struct Connection {
    client: Client,
    /// Ends the connection's task, which could otherwise wait for a lost answer.
    _open: oneshot::Sender<()>,
}

/// The result of a transaction.
struct Answer {
    /// The column `epoch` of all returned rows.
    epochs: Vec<u64>,
    /// The number of tables that have the lease.
    tables: usize,
}

impl PostgresStore {
    async fn connect(&self) -> Result<Connection, BoxError> {
        #[cfg(feature = "tls")]
        if let Some(tls) = &self.settings.tls {
            return self.connect_with(tls.clone()).await;
        }
        self.connect_with(NoTls).await
    }

    async fn connect_with<T>(&self, tls: T) -> Result<Connection, BoxError>
    where
        T: MakeTlsConnect<Socket, Stream: Send + 'static>,
    {
        let (client, connection) = self.settings.config.connect(tls).await.map_err(classify)?;
        let (open, closed) = oneshot::channel();
        Spawner::current().spawn(async move {
            runtime::select2(connection, closed).await;
        });
        Ok(Connection { client, _open: open })
    }

    /// Runs the statements for the tables of the lease, as one transaction.
    async fn run(
        &self,
        request: &StoreRequest,
        statements: impl FnOnce(&[String]) -> String,
    ) -> Result<Answer, BoxError> {
        let connection = self.idle.take_or_connect(request.ttl, self.connect()).await?;
        let tables = Tables::find_or_create(&connection.client, self.table.as_ref()).await?;
        let names = tables.names();
        let transaction = format!("{SETTINGS} {}", statements(&names));
        let answer =
            connection.client.simple_query(&transaction).await.map_err(|error| tables.classify(error))?;
        self.idle.put(connection);
        let epochs = answer.iter().filter_map(|message| match message {
            SimpleQueryMessage::Row(row) => row.try_get("epoch").ok().flatten(),
            _ => None,
        });
        Ok(Answer { epochs: epochs.map(str::parse).collect::<Result<_, _>>()?, tables: names.len() })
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
            "check the settings of the connection, and that the role and the table are as the guide describes them"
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
        "" if says(&["channel binding"]) => {
            "channel_binding=require needs TLS, and the method scram-sha-256 in the server's pg_hba.conf"
        }
        "" if says(&["authentication error", "invalid configuration"]) => "correct the connection string",
        "" if says(&["server does not support TLS"]) => "set ssl=on on the server, or change sslmode",
        "" if is_tls_refusal(&text) => {
            "the server needs TLS 1.3, and a certificate (X.509 version 3) from an authority in sslrootcert, with the host as a subject alternative name; also check sslcert"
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
        let answer = self.run(request, |tables| acquire(request, tables)).await?;
        Ok(answer.epochs.first().copied().map(Token::new))
    }

    async fn renew(&self, request: &StoreRequest, token: Token) -> Result<bool, BoxError> {
        let statements =
            |tables: &[String]| tables.iter().map(|table| renew(request, token, table)).collect();
        let answer = self.run(request, statements).await?;
        Ok(answer.epochs.len() == answer.tables)
    }

    async fn release(&self, request: &StoreRequest, token: Token) -> Result<(), BoxError> {
        let statements =
            |tables: &[String]| tables.iter().map(|table| release(request, token, table)).collect();
        self.run(request, statements).await.map(drop)
    }
}
