//! [`Tables`]: the tables that have the row of a lease.
//!
//! # The problem
//!
//! Each role may have a `search_path` of its own, so the name `leasehold_leases` can mean several tables in one database.
//! Writers in different tables don't exclude each other. Release 0.1.0 uses the table that its search path finds, and
//! creates one in the first schema of the path if there is none. It may run beside this release during an upgrade.
//!
//! # Why there is only one holder
//!
//! A writer holds the lease only while it has the row in both of these tables. They are usually the same one.
//!
//! - **The shared table** is the oldest table of that name in the database, by its object id. It is the same for all roles,
//!   and a table that is created later doesn't replace it. Tables are created under an advisory lock, so they appear in the
//!   order of their ids.
//! - **The table on the search path** keeps out release 0.1.0. If the path finds none, the writer creates it where that
//!   release would. A comment marks such a second table, so that it doesn't become the shared one when a dump is restored.
//!
//! Rejected: a fixed schema such as `public`. Since PostgreSQL 15 few roles may create a table there, and the writers in
//! other schemas would have to change over all at the same moment. With the oldest table, the writers that already use it
//! go on. Also rejected: a default that depends on the search path alone, for the reason above.
//!
//! # Tables of other roles
//!
//! The owner of a table can attach a trigger, which runs with the privileges of the writer. So a writer uses a table outside
//! its search path only if the owner has these privileges anyway, or owns the database. Otherwise it is refused.

use std::time::Duration;

use tokio_postgres::{Client, Error, Row, error::SqlState, types::Type};

use super::{classify, settings_for};
use crate::write_lease::store::{BoxError, describe, refusal};

/// The name of the table, unless the caller chooses one.
const DEFAULT_NAME: &str = "leasehold_leases";
const COLUMNS: &str =
    "(name text PRIMARY KEY, holder text, expires_at timestamptz NOT NULL, epoch bigint NOT NULL)";
/// The comment on a table that was created when the database had a shared one already. It is stored, so it must not change.
const SECOND_TABLE_COMMENT: &str = "leasehold: repeats leases of the shared table for this search path";
/// The key of the advisory lock for creating a table: "leasehol" in ASCII.
const CREATION_LOCK: i64 = 0x6c65_6173_6568_6f6c;
/// The longest name that PostgreSQL keeps whole.
const IDENTIFIER_BYTES_MAX: usize = 63;

/// Finds the tables with the name `$2`, in the schema `$1` if that isn't null. `own` is the table on the search path or in
/// that schema. The answer has one row, with names that are quoted for SQL.
const FIND: &str = "WITH candidates AS (
        SELECT class.oid, relkind, relowner, nspname, $1 IS NOT NULL OR pg_table_is_visible(class.oid) AS is_own
        FROM pg_catalog.pg_class class JOIN pg_catalog.pg_namespace namespace ON namespace.oid = relnamespace
        WHERE relname = $2::name AND nspname = coalesce($1::name, nspname) AND relpersistence <> 't'
    ), shared AS (
        SELECT * FROM candidates WHERE relkind IN ('r', 'p')
        ORDER BY obj_description(oid, 'pg_class') IS NOT DISTINCT FROM $3, oid LIMIT 1
    )
    SELECT quote_ident(current_user) AS role, quote_ident($2) AS name, current_setting('search_path') AS search_path,
        (SELECT quote_ident(nspname) FROM candidates WHERE is_own) AS own,
        (SELECT quote_ident(nspname) FROM shared) AS shared,
        (SELECT is_own OR nspname = ANY (current_schemas(false)) OR pg_has_role(relowner, current_user, 'MEMBER')
            OR relowner = (SELECT datdba FROM pg_catalog.pg_database WHERE datname = current_database())
            FROM shared) AS is_trusted,
        quote_ident(coalesce($1, current_schema(), 'public')) AS new_schema,
        coalesce(has_schema_privilege(current_schema(), 'CREATE'), false) AS may_create";

/// The name of a table that the caller has chosen.
pub(super) struct TableName {
    schema: String,
    name: String,
}

impl TableName {
    /// Parses `schema.table`. Without the schema, the table would depend on the search path of each role.
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        let parts: Option<Vec<String>> = text.split('.').map(|part| identifier(part.trim())).collect();
        match parts.map(<[String; 2]>::try_from) {
            Some(Ok([schema, name])) => Ok(Self { schema, name }),
            _ => Err(format!(
                "{text:?} is not a table with its schema, such as public.{DEFAULT_NAME}; each part has at most {IDENTIFIER_BYTES_MAX} bytes, and needs double quotes for anything but letters, digits and underscores"
            )),
        }
    }
}

/// The name that an identifier in SQL stands for.
fn identifier(text: &str) -> Option<String> {
    let name = match text.strip_prefix('"').and_then(|rest| rest.strip_suffix('"')) {
        Some(quoted) if !quoted.contains(['"', '\0']) => quoted.to_owned(),
        None if text.chars().all(|c| c.is_alphanumeric() || c == '_') => text.to_ascii_lowercase(),
        _ => return None,
    };
    (1..=IDENTIFIER_BYTES_MAX).contains(&name.len()).then_some(name)
}

/// The answer to [`FIND`].
pub(super) struct Tables {
    role: String,
    name: String,
    search_path: String,
    /// The schema of the table on the search path, or of the chosen one.
    own: Option<String>,
    /// The schema of the shared table.
    shared: Option<String>,
    is_trusted: bool,
    /// The schema for a new table.
    new_schema: String,
    /// Whether the role may create a table on its search path.
    may_create: bool,
}

impl Tables {
    /// Finds the tables for this session, at least one. They aren't remembered, because an administrator can change them.
    pub(super) async fn find_or_create(
        client: &Client,
        chosen: Option<&TableName>,
        ttl: Duration,
    ) -> Result<Self, BoxError> {
        let before = Self::find(client, chosen).await?;
        if !before.lacks_table() {
            return Ok(before);
        }
        let created = client.batch_execute(&format!("{} {}", settings_for(ttl), before.create())).await;
        let after = Self::find(client, chosen).await?;
        match created {
            // Another writer may have created it at the same moment.
            _ if !after.lacks_table() => Ok(after),
            Ok(()) => Err("the new table is not on the search path".into()),
            Err(error) => Err(before.classify_creation(error)),
        }
    }

    async fn find(client: &Client, chosen: Option<&TableName>) -> Result<Self, BoxError> {
        let schema = chosen.map(|table| table.schema.as_str());
        let name = chosen.map_or(DEFAULT_NAME, |table| table.name.as_str());
        let rows = client
            .query_typed(
                FIND,
                &[(&schema, Type::TEXT), (&name, Type::TEXT), (&SECOND_TABLE_COMMENT, Type::TEXT)],
            )
            .await
            .map_err(classify)?;
        let tables = Self::from_row(rows.first().ok_or("the search for the table returned no row")?)?;
        match &tables.shared {
            Some(shared) if !tables.is_trusted => Err(tables.refuse_foreign(shared)),
            _ => Ok(tables),
        }
    }

    fn from_row(row: &Row) -> Result<Self, Error> {
        Ok(Self {
            role: row.try_get("role")?,
            name: row.try_get("name")?,
            search_path: row.try_get("search_path")?,
            own: row.try_get("own")?,
            shared: row.try_get("shared")?,
            is_trusted: row.try_get::<_, Option<bool>>("is_trusted")?.unwrap_or(false),
            new_schema: row.try_get("new_schema")?,
            may_create: row.try_get("may_create")?,
        })
    }

    /// A role that may not create a second table needs none: release 0.1.0 can't create it with this role either.
    fn lacks_table(&self) -> bool {
        self.own.is_none() && (self.shared.is_none() || self.may_create)
    }

    /// The shared table comes first, so that all writers lock their rows in the same order.
    fn schemas(&self) -> impl Iterator<Item = &String> {
        self.shared.iter().chain(self.own.iter().filter(|own| Some(*own) != self.shared.as_ref()))
    }

    /// The names of the tables for SQL, with their schemas.
    pub(super) fn names(&self) -> Vec<String> {
        self.schemas().map(|schema| format!("{schema}.{}", self.name)).collect()
    }

    fn create(&self) -> String {
        let table = format!("{}.{}", self.new_schema, self.name);
        let mut statements =
            format!("SELECT pg_advisory_xact_lock({CREATION_LOCK}); CREATE TABLE {table} {COLUMNS};");
        if self.shared.is_some() {
            statements += &format!("COMMENT ON TABLE {table} IS '{SECOND_TABLE_COMMENT}';");
        }
        statements
    }

    /// The statements that let the role use the table in this schema.
    fn grants(&self, schema: &str) -> String {
        let Self { role, name, .. } = self;
        format!(
            "GRANT USAGE ON SCHEMA {schema} TO {role}; GRANT SELECT, INSERT, UPDATE ON {schema}.{name} TO {role};"
        )
    }

    fn refuse_foreign(&self, shared: &str) -> BoxError {
        let Self { role, name, search_path, .. } = self;
        let search_path = match search_path.trim() {
            "" | "\"\"" => shared.to_owned(),
            path => format!("{path}, {shared}"),
        };
        refusal(format!(
            "the leases of this database are in {shared}.{name}, which belongs to another role and is not on the search path of {role}; for separate leases, use `StoreLease::postgres_with_table`; to share them, let an administrator run: {} ALTER ROLE {role} SET search_path = {search_path};",
            self.grants(shared)
        ))
    }

    fn classify_creation(&self, error: Error) -> BoxError {
        let Self { role, name, new_schema, .. } = self;
        let create_schema = match error.code() {
            Some(&SqlState::INSUFFICIENT_PRIVILEGE) => String::new(),
            Some(&SqlState::INVALID_SCHEMA_NAME) => format!("CREATE SCHEMA {new_schema}; "),
            _ => return classify(error),
        };
        refusal(format!(
            "the table for leases is missing, and {role} can't create it ({}); let an administrator run: {create_schema}CREATE TABLE {new_schema}.{name} {COLUMNS}; {}",
            describe(&error),
            self.grants(new_schema)
        ))
    }

    /// Turns an error of a statement on these tables into a refusal, if it stays.
    pub(super) fn classify(&self, error: Error) -> BoxError {
        let advice = match error.code() {
            Some(&SqlState::INSUFFICIENT_PRIVILEGE) => {
                let grants: Vec<String> = self.schemas().map(|schema| self.grants(schema)).collect();
                format!("let an administrator run: {}", grants.join(" "))
            }
            Some(
                &SqlState::UNDEFINED_COLUMN
                | &SqlState::INVALID_COLUMN_REFERENCE
                | &SqlState::DATATYPE_MISMATCH
                | &SqlState::NOT_NULL_VIOLATION
                | &SqlState::CHECK_VIOLATION,
            ) => format!("{} must have the columns {COLUMNS}", self.names().join(" and ")),
            _ => return classify(error),
        };
        refusal(format!("{}; {advice}", describe(&error)))
    }
}
