"""The statements of `SqlFence`. docs/fencing.md gives those that write to other languages, so change both together.

A query answers by having a row or none, because each connection has its own idea of what a row looks like.
"""

from __future__ import annotations

from dataclasses import dataclass

NAME_BYTES_MAX = 512
TOKEN_MAX = 2**63 - 1

# With the counter, a row that matches also changes. So it doesn't matter which of the two a driver counts.
OPEN = "UPDATE fence SET token = :token, writes = writes + 1 WHERE name = :name AND token <= :token"
ADMIT = "UPDATE fence SET writes = writes + 1 WHERE name = :name AND token = :token"
# A query could answer from a snapshot that is older than the opening.
IS_RESET = "UPDATE fence SET writes = writes + 1 WHERE name = :name AND token < :token"
HAS_ROW = "SELECT 1 FROM fence WHERE name = :name"

# For MariaDB and MySQL. The id of a session would be no proof, because a restarted server repeats it.
# Marks grow, and a session keeps its first. So a nested block can't make a new session look like the outer block's.
MARK_SESSION = "SET @leasehold_session = LEAST(COALESCE(CAST(@leasehold_session AS SIGNED), :mark), :mark)"
IS_SESSION_MARKED = "SELECT 1 FROM dual WHERE @leasehold_session <= :mark"

# For PostgreSQL.
AWAIT_TURN = """SELECT pg_advisory_xact_lock(hashtextextended(name, token # CAST(tableoid AS BIGINT)))
    FROM fence WHERE name = :name AND token = :token"""
LIMIT_WAIT = "SELECT set_config('lock_timeout', :limit, true), set_config('statement_timeout', '0', true)"
EVICT = """SELECT pg_terminate_backend(pid) FROM pg_locks WHERE mode = 'ExclusiveLock'
    AND transactionid = (SELECT xmax FROM fence WHERE name = :name AND token < :token)"""
HAS_TABLE_OF_OTHER_ROLE = """SELECT 1 FROM pg_tables JOIN pg_roles ON rolname IN (schemaname, current_schema())
    WHERE tablename = 'fence' AND schemaname <> ALL (current_schemas(false))"""


@dataclass(frozen=True)
class Dialect:
    has_table: str
    # Whether `name` is a unique key. A second row of a name would admit stale tokens.
    has_names: str
    create_table: str = (
        "CREATE TABLE IF NOT EXISTS fence (name TEXT PRIMARY KEY, token BIGINT NOT NULL, writes BIGINT NOT NULL)"
    )
    add_row: str = "INSERT INTO fence (name, token, writes) VALUES (:name, 0, 0) ON CONFLICT (name) DO NOTHING"


POSTGRESQL = Dialect(
    has_table="SELECT 1 WHERE to_regclass('fence') IS NOT NULL",
    has_names="""SELECT 1 FROM pg_index JOIN pg_attribute ON attrelid = indrelid AND attnum = indkey[0]
        WHERE indrelid = to_regclass('fence') AND attname = 'name'
        AND indisunique AND indisvalid AND indnkeyatts = 1 AND indpred IS NULL""",
)
SQLITE = Dialect(
    has_table="SELECT 1 FROM pragma_table_info('fence')",
    has_names="""SELECT 1 FROM pragma_index_list('fence') AS list, pragma_index_info(list.name) AS part
        WHERE list."unique" AND NOT list.partial GROUP BY list.name HAVING count(*) = 1 AND max(part.name) = 'name'""",
)

_IS_FENCE = "table_schema = database() AND table_name = 'fence'"
MYSQL = Dialect(
    has_table=f"SELECT 1 FROM information_schema.tables WHERE {_IS_FENCE}",
    # Text would ignore case, and MyISAM keeps no lock.
    has_names=f"""SELECT 1 FROM information_schema.tables WHERE {_IS_FENCE} AND engine = 'InnoDB'
        AND EXISTS (SELECT 1 FROM information_schema.columns WHERE {_IS_FENCE} AND column_name = 'name'
            AND data_type = 'varbinary' AND character_octet_length >= {NAME_BYTES_MAX})
        AND EXISTS (SELECT 1 FROM information_schema.statistics WHERE {_IS_FENCE} AND non_unique = 0
            GROUP BY index_name HAVING group_concat(column_name) = 'name')""",
    create_table="""CREATE TABLE IF NOT EXISTS fence
        (name VARBINARY(512) PRIMARY KEY, token BIGINT NOT NULL, writes BIGINT NOT NULL) ENGINE = InnoDB""",
    add_row="INSERT INTO fence (name, token, writes) VALUES (:name, 0, 0) ON DUPLICATE KEY UPDATE token = token",
)
