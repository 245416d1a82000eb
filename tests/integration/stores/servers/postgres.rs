//! PostgreSQL with several roles and schemas, beside release 0.1.0, and behind PgBouncer.

use std::{fs, os::unix::fs::MetadataExt as _, path::Path, process::Command, time::Duration};

use leasehold::write_leases::{StoreLease, WriteLeaseProvider as _};
use tokio::sync::MutexGuard;
use tokio_postgres::{Client, NoTls, SimpleQueryMessage, error::SqlState};

use super::{
    ALONE, acquire, assert_held, assert_refused, eventually,
    own_server::{OwnServer, Port},
    use_once, variable,
};

/// No lease expires during a test.
pub(super) const TTL: Duration = Duration::from_secs(600);

const RELEASED_CREATE: &str = "CREATE TABLE IF NOT EXISTS leasehold_leases (
    name text PRIMARY KEY, holder text, expires_at timestamptz NOT NULL, epoch bigint NOT NULL)";
const RELEASED_ACQUIRE: &str = "INSERT INTO leasehold_leases AS lease (name, holder, expires_at, epoch)
    VALUES ($1, $2, clock_timestamp() + $3 * interval '1 millisecond',
        (extract(epoch FROM clock_timestamp()) * 1000000)::bigint)
    ON CONFLICT (name) DO UPDATE SET holder = excluded.holder, expires_at = excluded.expires_at,
        epoch = CASE WHEN lease.holder = excluded.holder AND lease.expires_at > clock_timestamp()
            THEN lease.epoch ELSE greatest(lease.epoch + 1, excluded.epoch) END
    WHERE lease.holder IS NULL OR lease.holder = excluded.holder OR lease.expires_at <= clock_timestamp()
    RETURNING epoch";
/// Quotes, a backslash and more than ASCII: both releases must store the same text.
const NAME: &str = "it's \\ \"größer\" $1; --";

/// A writer of release 0.1.0, with its statements.
struct ReleasedWriter(Client);

impl ReleasedWriter {
    async fn acquire(&self) -> Option<u64> {
        let ttl_ms = TTL.as_secs_f64() * 1000.0;
        let acquire = async || self.0.query_opt(RELEASED_ACQUIRE, &[&NAME, &"released", &ttl_ms]).await;
        let row = match acquire().await {
            Err(error) if error.code() == Some(&SqlState::UNDEFINED_TABLE) => {
                self.0.batch_execute(RELEASED_CREATE).await.unwrap();
                acquire().await
            }
            row => row,
        };
        row.unwrap().map(|row| row.get::<_, i64>(0).try_into().unwrap())
    }

    async fn release(&self) {
        self.0
            .batch_execute("UPDATE leasehold_leases SET holder = NULL WHERE holder = 'released'")
            .await
            .unwrap();
    }
}

pub(super) async fn connect(config: &str) -> Client {
    let (client, connection) = eventually(async || tokio_postgres::connect(config, NoTls).await).await;
    tokio::spawn(connection);
    client
}

/// The first column of the rows that the statements return.
pub(super) async fn values(client: &Client, statements: &str) -> Vec<String> {
    let messages = client.simple_query(statements).await.unwrap();
    let value = |message: &SimpleQueryMessage| match message {
        SimpleQueryMessage::Row(row) => row.get(0).map(str::to_owned),
        _ => None,
    };
    messages.iter().filter_map(value).collect()
}

/// A command for a server that refuses to run as root. The folder is given to its user.
pub(super) fn without_root(program: &str, folder: &Path) -> Command {
    if fs::metadata(variable("SERVERS")).unwrap().uid() != 0 {
        return Command::new(program);
    }
    assert!(Command::new("chown").args(["-R", "postgres"]).arg(folder).status().unwrap().success());
    let mut command = Command::new("setpriv");
    command.args(["--reuid", "postgres", "--regid", "postgres", "--clear-groups", program]);
    command
}

/// A new database, and the roles `alice` and `bob`, who have no privileges in it.
struct Database {
    name: String,
    admin: Client,
    _alone: MutexGuard<'static, ()>,
}

impl Database {
    async fn create(statements: &str) -> Self {
        // Another test restarts the server.
        let _alone = ALONE.lock().await;
        let (address, name) = (variable("POSTGRES"), format!("test_{}", rand::random::<u32>()));
        let server = connect(&format!("postgresql://test@{address}/postgres")).await;
        server.batch_execute(&format!("CREATE DATABASE {name}")).await.unwrap();
        for role in ["alice", "bob"] {
            if values(&server, &format!("SELECT 1 FROM pg_roles WHERE rolname = '{role}'")).await.is_empty() {
                server.batch_execute(&format!("CREATE ROLE {role} LOGIN PASSWORD 'secret'")).await.unwrap();
            }
            server.batch_execute(&format!("ALTER ROLE {role} RESET ALL")).await.unwrap();
        }
        let admin = connect(&format!("postgresql://test@{address}/{name}")).await;
        // The default since PostgreSQL 15.
        admin
            .batch_execute(&format!("REVOKE CREATE ON SCHEMA public FROM PUBLIC; {statements}"))
            .await
            .unwrap();
        Self { name, admin, _alone }
    }

    /// The user is a role, or `role/schema` for a role with this search path.
    fn url(&self, user: &str) -> String {
        let (role, schema) = user.split_once('/').unwrap_or((user, ""));
        let options =
            if schema.is_empty() { String::new() } else { format!("?options=-csearch_path%3D{schema}") };
        format!("postgresql://{role}:secret@{}/{}{options}", variable("POSTGRES"), self.name)
    }

    fn lease(&self, user: &str) -> StoreLease {
        StoreLease::postgres(&self.url(user), NAME).unwrap().ttl(TTL)
    }

    async fn released_writer(&self, user: &str) -> ReleasedWriter {
        ReleasedWriter(connect(&self.url(user)).await)
    }

    /// Checks that the lease is refused with this cause, and runs the statements in the message.
    async fn follow_advice(&self, lease: &StoreLease, cause: &str) {
        let message = assert_refused(lease, cause).await;
        let (_, statements) = message.split_once("let an administrator run: ").unwrap();
        self.admin.batch_execute(statements).await.unwrap();
    }

    async fn schemas_with_a_table(&self) -> Vec<String> {
        values(
            &self.admin,
            "SELECT schemaname FROM pg_tables WHERE tablename = 'leasehold_leases' ORDER BY 1",
        )
        .await
    }
}

const OWN_SCHEMAS: &str = "CREATE SCHEMA AUTHORIZATION alice; CREATE SCHEMA AUTHORIZATION bob;";

/// Each writer in turn keeps the other one out, with a larger token.
async fn assert_exclusive(a: &StoreLease, b: &StoreLease) {
    let mut last = None;
    for (holder, other) in [(a, b), (b, a), (a, b)] {
        let guard = acquire(holder).await;
        assert!(holder.token(&guard) > last);
        last = holder.token(&guard);
        assert_held(other).await;
        holder.heartbeat(&guard).await.unwrap();
        holder.release(guard).await.unwrap();
    }
}

/// The same for this release and the released one.
async fn assert_exclusive_with_release(new: &StoreLease, old: &ReleasedWriter) {
    let guard = acquire(new).await;
    let token = new.token(&guard).unwrap().get();
    assert_eq!(old.acquire().await, None);
    new.release(guard).await.unwrap();
    let old_token = old.acquire().await.unwrap();
    assert!(old_token > token);
    assert_held(new).await;
    old.release().await;
    assert!(use_once(new).await > old_token);
}

#[tokio::test]
async fn roles_with_their_own_schemas_share_one_table() {
    let database = Database::create(OWN_SCHEMAS).await;
    let (alice, bob) = (database.lease("alice"), database.lease("bob"));
    use_once(&alice).await;
    database.follow_advice(&bob, "alice.leasehold_leases").await;
    assert_exclusive(&alice, &bob).await;
    assert_eq!(database.schemas_with_a_table().await, ["alice"]);
    assert_exclusive_with_release(&alice, &database.released_writer("alice").await).await;
    assert_exclusive_with_release(&bob, &database.released_writer("bob").await).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn first_writers_of_a_database_get_one_lease_between_them() {
    for users in [["alice", "bob"], ["test/alice", "test/bob"], ["alice", "alice"]] {
        let database = Database::create(OWN_SCHEMAS).await;
        let leases: Vec<StoreLease> = users.iter().cycle().take(6).map(|user| database.lease(user)).collect();
        let answers = futures_util::future::join_all(leases.iter().map(super::answer)).await;
        assert_eq!(answers.iter().filter(|answer| answer.is_ok()).count(), 1, "{users:?}: {answers:?}");
    }
}

#[tokio::test]
async fn tables_that_release_0_1_0_has_left_in_two_schemas_keep_everybody_out() {
    let database = Database::create(OWN_SCHEMAS).await;
    let (old_alice, old_bob) =
        (database.released_writer("alice").await, database.released_writer("bob").await);
    for old in [&old_alice, &old_bob] {
        old.acquire().await.unwrap();
    }
    // A later table in `public` replaces neither of them.
    let statements = format!("{RELEASED_CREATE}; GRANT ALL ON leasehold_leases TO PUBLIC");
    database.admin.batch_execute(&statements).await.unwrap();
    database
        .admin
        .batch_execute("UPDATE bob.leasehold_leases SET epoch = 9000000000000000000")
        .await
        .unwrap();
    let (alice, bob) = (database.lease("alice"), database.lease("bob"));
    assert_held(&alice).await;
    old_alice.release().await;
    database.follow_advice(&bob, "alice.leasehold_leases").await;
    assert_held(&bob).await;
    // The refused writer has left nothing in the shared table.
    use_once(&alice).await;
    old_bob.release().await;
    assert_eq!(use_once(&bob).await, 9_000_000_000_000_000_001);
    assert_exclusive(&alice, &bob).await;
    assert_exclusive_with_release(&alice, &old_alice).await;
    assert_exclusive_with_release(&bob, &old_bob).await;
}

#[tokio::test]
async fn search_path_without_the_shared_table_also_keeps_out_release_0_1_0() {
    let shared = format!(
        "{OWN_SCHEMAS} {RELEASED_CREATE}; GRANT SELECT, INSERT, UPDATE ON leasehold_leases TO PUBLIC"
    );
    let database = Database::create(&shared).await;
    let (alice, bob) = (database.lease("alice/alice"), database.lease("bob/bob"));
    assert_exclusive_with_release(&alice, &database.released_writer("alice/alice").await).await;
    assert_exclusive(&alice, &bob).await;
    // A role that may create no table uses the shared one alone.
    assert_exclusive(&alice, &database.lease("bob/missing")).await;

    // A restored dump creates the tables in another order.
    let restore =
        format!("DROP TABLE leasehold_leases; {RELEASED_CREATE}; GRANT ALL ON leasehold_leases TO PUBLIC");
    database.admin.batch_execute(&restore).await.unwrap();
    assert_exclusive(&alice, &bob).await;

    for schema in ["public", "alice"] {
        let guard = acquire(&alice).await;
        let expire = format!("UPDATE {schema}.leasehold_leases SET expires_at = now()");
        database.admin.batch_execute(&expire).await.unwrap();
        alice.heartbeat(&guard).await.unwrap_err();
        alice.release(guard).await.unwrap();
    }
}

#[tokio::test]
async fn table_of_another_role_is_not_used_outside_of_the_search_path() {
    let database = Database::create(OWN_SCHEMAS).await;
    use_once(&database.lease("alice")).await;
    assert_refused(&database.lease("test"), "belongs to another role").await;
    assert_exclusive(&database.lease("alice"), &database.lease("test/alice")).await;
}

#[tokio::test]
async fn errors_have_the_statements_that_an_administrator_needs() {
    let database = Database::create("").await;
    let (alice, bob) = (database.lease("alice"), database.lease("bob"));
    database.follow_advice(&alice, "CREATE TABLE public.leasehold_leases").await;
    database.follow_advice(&bob, "GRANT SELECT, INSERT, UPDATE ON public.leasehold_leases TO bob").await;
    assert_exclusive(&alice, &bob).await;
}

#[tokio::test]
async fn chosen_table_is_separate_from_all_others() {
    let database = Database::create(OWN_SCHEMAS).await;
    let in_table = |user, table| StoreLease::postgres_with_table(&database.url(user), table, NAME);
    let lease = |user, table| in_table(user, table).unwrap().ttl(TTL);
    let _held = acquire(&database.lease("alice")).await;
    assert_held(&lease("alice", "Alice.Leasehold_Leases")).await;
    use_once(&lease("bob", "bob.leasehold_leases")).await;

    let table = r#""My Schema"."it's; here""#;
    let (alice, bob) = (lease("alice", table), lease("bob", table));
    database.follow_advice(&alice, "CREATE SCHEMA \"My Schema\"").await;
    database.follow_advice(&bob, "GRANT USAGE").await;
    assert_exclusive(&alice, &bob).await;

    database.admin.batch_execute("CREATE TABLE other (id int); GRANT ALL ON other TO bob").await.unwrap();
    assert_refused(&lease("bob", "public.other"), "must have the columns").await;
    let too_long = format!("a.{}", "b".repeat(64));
    for invalid in ["", "leases", "a.b.c", "a.", "a.b c", "a.b;", "a.\"b\"c\"", &too_long] {
        let error = in_table("bob", invalid).unwrap_err();
        assert!(error.to_string().contains("not a table with its schema"), "{error}");
    }
}

#[tokio::test]
async fn wrong_settings_are_not_retryable() {
    let database = Database::create("").await;
    let url = database.url("alice");
    for (wrong, cause) in [
        (url.replace("secret", "guess"), "password authentication failed"),
        (url.replace(":secret", ""), "password missing"),
        (url.replace("alice", "nobody"), "password authentication failed"),
        (format!("{url}_missing"), "does not exist"),
        (format!("{url}?options=-cunknown%3D1"), "unrecognized configuration parameter"),
    ] {
        let lease = StoreLease::postgres(&wrong, NAME).unwrap().ttl(TTL);
        assert!(!assert_refused(&lease, cause).await.contains("guess"));
        assert!(!lease.acquire().await.unwrap_err().has_unknown_effect());
    }
    // A replica is like this until it takes over.
    let read_only = format!("{}?options=-cdefault_transaction_read_only%3Don", database.url("test"));
    let error = StoreLease::postgres(&read_only, NAME).unwrap().ttl(TTL).acquire().await.unwrap_err();
    assert!(error.is_retryable() && error.to_string().contains("read-only"), "{error}");
}

/// PgBouncer in transaction mode, with one session that all clients share.
async fn start_pgbouncer(database: &str) -> OwnServer {
    let (folder, port, server) = (tempfile::tempdir().unwrap(), Port::reserve(), variable("POSTGRES"));
    let settings = format!(
        "[databases]\napp = host=127.0.0.1 port={} dbname={database}\n[pgbouncer]\nlisten_addr = 127.0.0.1\n\
         listen_port = {}\nunix_socket_dir =\nauth_type = md5\nauth_file = users\npool_mode = transaction\n\
         default_pool_size = 1\n",
        server.split_once(':').unwrap().1,
        port.number
    );
    fs::write(folder.path().join("pgbouncer.ini"), settings).unwrap();
    fs::write(folder.path().join("users"), "\"test\" \"secret\"\n").unwrap();
    OwnServer::start(without_root("pgbouncer", folder.path()).arg("pgbouncer.ini"), folder, port).await
}

#[tokio::test]
async fn settings_behind_pgbouncer_apply_to_each_change_and_to_nothing_else() {
    let database = Database::create(&format!(
        "{RELEASED_CREATE}; CREATE TABLE seen (settings text);
        CREATE FUNCTION record() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
            INSERT INTO seen SELECT current_setting('synchronous_commit') || ', ' || current_setting('transaction_isolation');
            RETURN NULL; END $$;
        CREATE CONSTRAINT TRIGGER at_commit AFTER INSERT OR UPDATE ON leasehold_leases INITIALLY DEFERRED
            FOR EACH ROW EXECUTE FUNCTION record()"
    ))
    .await;
    let pgbouncer = start_pgbouncer(&database.name).await;
    let url = format!("postgresql://test:secret@{}/app", pgbouncer.address());
    let lease = |url: &str| StoreLease::postgres(url, NAME).unwrap().ttl(TTL);
    let (application, first) = (connect(&url).await, lease(&url));
    for (of_application, of_lease) in [("off", "on"), ("local", "on"), ("remote_apply", "remote_apply")] {
        let set = format!(
            "SET synchronous_commit = {of_application}; SET default_transaction_isolation = serializable"
        );
        application.batch_execute(&format!("TRUNCATE seen; {set}")).await.unwrap();
        assert_exclusive(&first, &lease(&url)).await;
        assert_eq!(
            values(&application, "SELECT DISTINCT * FROM seen").await,
            [format!("{of_lease}, read committed")]
        );
        let settings =
            values(&application, "SHOW synchronous_commit; SHOW default_transaction_isolation").await;
        assert_eq!(settings, [of_application, "serializable"]);
    }
    assert_refused(&lease(&url.replace("secret", "guess")), "authentication failed").await;
    assert_refused(&lease(&url.replace("/app", "/missing")), "no such database").await;
}
