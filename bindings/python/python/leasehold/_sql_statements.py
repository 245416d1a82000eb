"""The statements of `SqlFence`. The head of `_sql_fence.py` says why they are safe.

The table `fence` has a row for each lease name: the `name`, the largest `token` that has opened it, and the counter
`writes`, which nothing reads. Other releases and other languages share that table, so its columns never change.

`Connection.execute` runs each statement with any driver, and returns only a number of rows. So keep these rules:

- A query answers by having a row or none, because each connection has its own idea of what a row looks like.
- A query begins with `SELECT` in capitals. For any other statement, the number is that of the changed rows.
- A colon begins a parameter, as in `:name`. So write `CAST(x AS type)`, and never `x::type`.
- Drivers take `%` and `?` for placeholders, so no statement has them.

docs/fencing.md and examples/fenced_sql.rs repeat some statements. tests/fences/test_sql_fence.py and
test_sql_examples.py compare them, and check the last two rules. Run `.ci/full fences` after a change.
"""

from __future__ import annotations

from dataclasses import dataclass

NAME_BYTES_MAX = 512
TOKEN_MAX = 2**63 - 1

# ---- All databases ----
# Each update also counts `writes` up. MySQL's drivers count only the rows that change, and others all that match.

OPEN = "UPDATE fence SET token = :token, writes = writes + 1 WHERE name = :name AND token <= :token"
"""Stores the token. Changes no row if a larger one is stored."""

ADMIT = "UPDATE fence SET writes = writes + 1 WHERE name = :name AND token = :token"
"""Locks the row until the transaction ends. Changes no row if another token is stored, or none."""

HAS_ROW = "SELECT 1 FROM fence WHERE name = :name"

IS_RESET = "UPDATE fence SET writes = writes + 1 WHERE name = :name AND token < :token"
"""Whether a smaller token is stored. A query could answer from a snapshot that is older than the opening."""

# ---- MariaDB and MySQL ----

MARK_SESSION = "SET @leasehold_session = LEAST(COALESCE(CAST(@leasehold_session AS SIGNED), :mark), :mark)"
"""Gives the session a number, unless it has one. Its own id would be no proof, because a restarted server repeats it.

Marks grow, and a session keeps its first. So a nested block can't make a new session look like the outer block's.
"""

IS_SESSION_MARKED = "SELECT 1 FROM dual WHERE @leasehold_session <= :mark"
"""Whether this is still the session that has run `MARK_SESSION` with this mark."""

IS_AUTOCOMMIT_OFF = "SELECT 1 FROM dual WHERE @@autocommit = 0"

FAIL_IN_TRANSACTION = "SET TRANSACTION READ WRITE"
"""Fails inside a transaction, and leaves that intact. MySQL has no variable that tells whether one is open."""

# ---- PostgreSQL ----

AWAIT_TURN = """SELECT pg_advisory_xact_lock(hashtextextended(name, token # CAST(tableoid AS BIGINT)))
    FROM fence WHERE name = :name AND token = :token"""
"""Waits for the holder's other transactions. The lock's key is a hash of the name, the token and the table's id.

`#` is exclusive or. With the token in the key, a successor never waits behind the queue of an earlier holder.
"""

MARK_TRANSACTION = """SELECT
    set_config('leasehold.marks', concat(current_setting('leasehold.marks', true), CAST(:mark AS TEXT)), true)
    WHERE strpos(concat(current_setting('leasehold.marks', true)), CAST(:mark AS TEXT)) = 0"""
"""Appends the mark to a setting, unless it is there. As with the lock of `ADMIT`, the end of the transaction undoes
that, and so does a rollback to an earlier savepoint."""

IS_TRANSACTION_MARKED = "SELECT 1 WHERE strpos(current_setting('leasehold.marks', true), CAST(:mark AS TEXT)) > 0"

READ_COMMITTED = "SET TRANSACTION ISOLATION LEVEL READ COMMITTED"

LIMIT_WAIT = "SELECT set_config('lock_timeout', :limit, true), set_config('statement_timeout', '0', true)"
"""Lets this transaction wait for a lock for `limit` milliseconds. A shorter statement timeout would come first."""

EVICT = """SELECT pg_terminate_backend(pid) FROM pg_locks WHERE mode = 'ExclusiveLock'
    AND transactionid = (SELECT xmax FROM fence WHERE name = :name AND token < :token)"""
"""Ends the session that locks the row under a smaller token, and has a row if there was one.

`xmax` is the id of the transaction that has updated the row. While that runs, it has an exclusive lock on its own id.
"""

# ---- The table ----


@dataclass(frozen=True)
class Dialect:
    """The statements that differ between the databases. Compare dialects with `is`."""

    has_table: str
    """Whether the connection finds a table `fence`."""
    has_safe_key: str
    """Whether `name` alone is a unique key of all its rows. A second row of a name would admit stale tokens."""
    create_table: str
    """For the user's migration. The fence never runs it."""
    add_row: str
    """Adds the row of a name with token 0. It must never change a row that exists."""


# SQLite allows NULL in a primary key, which Alembic would try to change.
_CREATE_TABLE = """CREATE TABLE IF NOT EXISTS fence
    (name TEXT NOT NULL PRIMARY KEY, token BIGINT NOT NULL, writes BIGINT NOT NULL)"""
_INSERT_ROW = "INSERT INTO fence (name, token, writes) VALUES (:name, 0, 0)"

POSTGRESQL = Dialect(
    # `to_regclass` follows the search path, as the other statements do.
    has_table="SELECT 1 WHERE to_regclass('fence') IS NOT NULL",
    has_safe_key="""SELECT 1 FROM pg_index AS i
        JOIN pg_attribute AS first_column ON first_column.attrelid = i.indrelid AND first_column.attnum = i.indkey[0]
        WHERE i.indrelid = to_regclass('fence')
        AND first_column.attname = 'name' AND i.indnkeyatts = 1
        AND i.indisunique AND i.indisvalid
        AND i.indpred IS NULL""",  # An index with a predicate covers only some rows.
    create_table=_CREATE_TABLE,
    add_row=f"{_INSERT_ROW} ON CONFLICT (name) DO NOTHING",
)

SQLITE = Dialect(
    has_table="SELECT 1 FROM pragma_table_info('fence')",
    has_safe_key="""SELECT 1 FROM pragma_index_list('fence') AS i, pragma_index_info(i.name) AS key_column
        WHERE i."unique" AND NOT i.partial
        GROUP BY i.name HAVING count(*) = 1 AND max(key_column.name) = 'name'""",
    create_table=_CREATE_TABLE,
    add_row=f"{_INSERT_ROW} ON CONFLICT (name) DO NOTHING",
)

_IS_FENCE = "table_schema = database() AND table_name = 'fence'"
# MyISAM keeps no lock until the commit.
_IS_INNODB = f"SELECT 1 FROM information_schema.tables WHERE {_IS_FENCE} AND engine = 'InnoDB'"
# Text would ignore case, and a shorter column could cut a name.
_HAS_BINARY_NAME = f"""SELECT 1 FROM information_schema.columns WHERE {_IS_FENCE}
    AND column_name = 'name' AND data_type = 'varbinary' AND character_octet_length >= {NAME_BYTES_MAX}"""
_HAS_UNIQUE_NAME = f"""SELECT 1 FROM information_schema.statistics WHERE {_IS_FENCE}
    AND non_unique = 0 GROUP BY index_name HAVING group_concat(column_name) = 'name'"""

MYSQL = Dialect(
    has_table=f"SELECT 1 FROM information_schema.tables WHERE {_IS_FENCE}",
    has_safe_key=f"{_IS_INNODB} AND EXISTS ({_HAS_BINARY_NAME}) AND EXISTS ({_HAS_UNIQUE_NAME})",
    create_table=f"""CREATE TABLE IF NOT EXISTS fence
        (name VARBINARY({NAME_BYTES_MAX}) PRIMARY KEY, token BIGINT NOT NULL, writes BIGINT NOT NULL)
        ENGINE = InnoDB""",
    # `INSERT IGNORE` would also hide other errors.
    add_row=f"{_INSERT_ROW} ON DUPLICATE KEY UPDATE token = token",
)
"""Also for MariaDB."""
