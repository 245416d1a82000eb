//! An account in PostgreSQL, behind the fence of `docs/fencing.md`. Python's `SqlFence` can share the fence.
//!
//! The holder of the lease reads the balance once, and then deposits each number of its input. Copies on one machine take turns.
//!
//! ```sh
//! echo 50 | cargo run --features postgres --example fenced_sql -- postgresql://app@localhost/bank
//! ```
//!
//! It refuses a database without the table `fence`, and prints the statement that creates it.
//!
//! Your own program needs the crate `tokio-postgres`, and no feature of leasehold.

#![allow(
    clippy::print_stdout,
    clippy::disallowed_methods,
    reason = "an example prints what it does, and runs in real time"
)]

use std::{env, error::Error};

use leasehold::{Lease, local::Local};
use tokio::io::{AsyncBufReadExt as _, BufReader, stdin};
use tokio_postgres::{Client, IsolationLevel, NoTls, Transaction, error::SqlState};

type Result<T> = std::result::Result<T, Box<dyn Error>>;

const CREATE_TABLE: &str = "CREATE TABLE IF NOT EXISTS fence (name TEXT NOT NULL PRIMARY KEY, token BIGINT NOT NULL, writes BIGINT NOT NULL)";
const ADD_ROW: &str =
    "INSERT INTO fence (name, token, writes) VALUES ($1, 0, 0) ON CONFLICT (name) DO NOTHING";
const OPEN: &str = "UPDATE fence SET token = $2, writes = writes + 1 WHERE name = $1 AND token <= $2";
const ADMIT: &str = "UPDATE fence SET writes = writes + 1 WHERE name = $1 AND token = $2";
const EVICT: &str = "SELECT pg_terminate_backend(pid) FROM pg_locks WHERE mode = 'ExclusiveLock'
    AND transactionid = (SELECT xmax FROM fence WHERE name = $1 AND token < $2)";
/// They free the fence's row if this machine dies inside a transaction.
const LIMITS: &str = "SET idle_in_transaction_session_timeout = '10s'; SET tcp_user_timeout = '10s';
    SET tcp_keepalives_idle = '5s'; SET tcp_keepalives_interval = '1s'";

/// A fence whose token is committed, so that no earlier holder can write any more.
struct SqlFence {
    name: String,
    token: i64,
}

impl SqlFence {
    /// Call it before the first read. It fences one name, which isn't enough for a set.
    async fn open(database: &mut Client, lease: &Lease) -> Result<Self> {
        let fence = Self { name: lease.name().as_str().to_owned(), token: lease.token().get().try_into()? };

        // A new table would admit every token, and the real one may be in another schema, or was dropped.
        if !has_table(database, "fence").await? {
            let remedy = format!("add its schema to `search_path`, or run `{CREATE_TABLE}` in a migration");
            return Err(format!(
                "this connection finds no table `fence`; all writers need the same one, so {remedy}"
            )
            .into());
        }

        loop {
            lease.check()?;
            match fence.store_token(database).await {
                Ok(true) => break,
                Ok(false) => return Err(fence.stale()),
                // No limit ends the session of a holder that is paused inside `COPY`.
                Err(error) if error.code() == Some(&SqlState::LOCK_NOT_AVAILABLE) => {
                    database.execute(EVICT, &[&fence.name, &fence.token]).await?;
                }
                Err(error) => return Err(error.into()),
            }
        }

        // The row may have been deleted, with the token of a successor. A lease that is still valid has had none.
        lease.check()?;
        Ok(fence)
    }

    async fn store_token(&self, database: &mut Client) -> std::result::Result<bool, tokio_postgres::Error> {
        // At a higher level, each commit of a busy earlier holder would fail the opening.
        let transaction =
            database.build_transaction().isolation_level(IsolationLevel::ReadCommitted).start().await?;
        transaction.batch_execute("SET LOCAL lock_timeout = '10s'").await?;

        transaction.execute(ADD_ROW, &[&self.name]).await?;
        let changed = transaction.execute(OPEN, &[&self.name, &self.token]).await?;
        transaction.commit().await?;
        Ok(changed == 1)
    }

    /// Begins a transaction, for whose end the next holder's opening waits. Dropping it rolls back.
    async fn transaction<'a>(&self, database: &'a mut Client) -> Result<Transaction<'a>> {
        let transaction = database.transaction().await?;
        if transaction.execute(ADMIT, &[&self.name, &self.token]).await? == 0 {
            return Err(self.stale());
        }
        Ok(transaction)
    }

    fn stale(&self) -> Box<dyn Error> {
        format!("token {} is stale: the fence has a later holder, or was reset", self.token).into()
    }
}

async fn has_table(database: &Client, table: &str) -> Result<bool> {
    let row = database.query_one("SELECT to_regclass($1) IS NOT NULL", &[&table]).await?;
    Ok(row.try_get(0)?)
}

async fn take_deposits(database: &mut Client, lease: &Lease) -> Result<()> {
    let fence = SqlFence::open(database, lease).await?;

    let has_account = has_table(database, "account").await?;
    let transaction = fence.transaction(database).await?;
    if !has_account {
        let create = "CREATE TABLE account (id INTEGER PRIMARY KEY, balance BIGINT NOT NULL)";
        transaction.batch_execute(create).await?;
    }
    transaction.batch_execute("INSERT INTO account VALUES (1, 0) ON CONFLICT DO NOTHING").await?;
    transaction.commit().await?;

    let row = database.query_one("SELECT balance FROM account WHERE id = 1", &[]).await?;
    let mut balance: i64 = row.try_get(0)?;
    println!("the balance is {balance}");

    let mut lines = BufReader::new(stdin()).lines();
    while let Some(line) = lines.next_line().await? {
        balance = balance.checked_add(line.trim().parse()?).ok_or("the balance is too large")?;

        lease.check()?;
        let transaction = fence.transaction(database).await?;
        transaction.execute("UPDATE account SET balance = $1 WHERE id = 1", &[&balance]).await?;
        transaction.commit().await?;
        println!("the balance is {balance}");
    }
    Ok(())
}

#[tokio::main]
async fn main() -> Result<()> {
    let url = env::args().nth(1).ok_or("usage: fenced_sql DATABASE_URL")?;
    let (mut database, connection) = tokio_postgres::connect(&url, NoTls).await?;
    tokio::spawn(connection);
    database.batch_execute(LIMITS).await?;

    let locks = Local::new().connect("teller").await?;
    let lease = locks.acquire("account").await?;
    let outcome = take_deposits(&mut database, &lease).await;

    drop(lease); // the close waits for this release
    locks.close().await;
    outcome
}
