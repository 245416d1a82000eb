//! The queue, in a SQLite file. Only the writer opens the file, so any embedded database could take its place.

use std::path::Path;

use leasehold::Token;
use rusqlite::{Connection, OptionalExtension as _, Params, params};
use serde::{Deserialize, Serialize};

/// How many tasks a worker chooses from. With fewer than there are workers, some would be idle.
const CANDIDATES: i64 = 64;

const TABLES: &str = "
    PRAGMA journal_mode = WAL;
    CREATE TABLE IF NOT EXISTS task (
        id INTEGER PRIMARY KEY,
        key TEXT NOT NULL UNIQUE,
        input TEXT NOT NULL,
        result TEXT,
        attempts INTEGER NOT NULL DEFAULT 0,
        worker_token INTEGER NOT NULL DEFAULT 0, -- of the last attempt
        writer_token INTEGER NOT NULL            -- of the writer that has added the task, for the tests
    );
    CREATE INDEX IF NOT EXISTS unfinished ON task (id) WHERE result IS NULL;";

/// A request may arrive twice, or late. Neither does harm.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum Request {
    /// Returns the task with this key, which may be an earlier one.
    Add {
        key: String,
        input: String,
    },
    Get {
        key: String,
    },
    /// Returns the ids of the oldest tasks without a result.
    Unfinished,
    /// Stores the token of a task's lease. Returns the task, unless it has a result or a larger token.
    Start {
        id: i64,
        token: u64,
    },
    /// Stores the result. Returns the task, unless another worker has started it since.
    Finish {
        id: i64,
        token: u64,
        result: String,
    },
}

#[derive(Debug, Serialize, Deserialize)]
pub enum Answer {
    Ids(Vec<i64>),
    Task(Task),
    NoTask,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct Task {
    pub input: String,
    pub result: Option<String>,
}

pub struct Database {
    connection: Connection,
    writer_token: Token,
}

impl Database {
    /// SQLite waits up to 5 s for the locks of the last writer, whose process may still be dying.
    pub fn open(file: &Path, writer_token: Token) -> rusqlite::Result<Self> {
        let connection = Connection::open(file)?;
        connection.execute_batch(TABLES)?;
        Ok(Self { connection, writer_token })
    }

    /// A change is on the disk when this returns.
    pub fn execute(&self, request: Request) -> rusqlite::Result<Answer> {
        match request {
            Request::Add { key, input } => {
                self.connection.execute(
                    "INSERT INTO task (key, input, writer_token) VALUES (?1, ?2, ?3) ON CONFLICT (key) DO NOTHING",
                    params![key, input, self.writer_token.get()],
                )?;
                self.find("key = ?1", [key])
            }
            Request::Get { key } => self.find("key = ?1", [key]),
            Request::Unfinished => {
                let mut ids = self
                    .connection
                    .prepare("SELECT id FROM task WHERE result IS NULL ORDER BY id LIMIT ?1")?;
                let ids = ids.query_map([CANDIDATES], |row| row.get(0))?;
                Ok(Answer::Ids(ids.collect::<Result<_, _>>()?))
            }
            Request::Start { id, token } => {
                self.connection.execute(
                    "UPDATE task SET worker_token = ?2, attempts = attempts + 1
                     WHERE id = ?1 AND worker_token < ?2 AND result IS NULL",
                    params![id, token],
                )?;
                self.find("id = ?1 AND worker_token = ?2 AND result IS NULL", params![id, token])
            }
            Request::Finish { id, token, result } => {
                self.connection.execute(
                    "UPDATE task SET result = ?3 WHERE id = ?1 AND worker_token = ?2",
                    params![id, token, result],
                )?;
                self.find("id = ?1 AND worker_token = ?2", params![id, token])
            }
        }
    }

    fn find(&self, condition: &'static str, values: impl Params) -> rusqlite::Result<Answer> {
        let query = format!("SELECT input, result FROM task WHERE {condition}");
        let task = self
            .connection
            .query_row(&query, values, |row| Ok(Task { input: row.get(0)?, result: row.get(1)? }));
        Ok(task.optional()?.map_or(Answer::NoTask, Answer::Task))
    }
}
