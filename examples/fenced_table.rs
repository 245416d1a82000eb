//! A table of many objects in S3, behind one fenced manifest. Three agents take turns to append rows.
//!
//! The rows are in *parts*: plain objects whose keys are never used twice. A part belongs to the table once the manifest names
//! it, so only the manifest needs a fence. `bindings/python/examples/fenced_table.py` works on the same table.
//!
//! ```sh
//! export AWS_ENDPOINT_URL=http://127.0.0.1:9000 AWS_ACCESS_KEY_ID=… AWS_SECRET_ACCESS_KEY=…
//! cargo run --example fenced_table -- demo BUCKET
//! ```
//!
//! | command | does |
//! | --- | --- |
//! | `demo` | runs three agents in this process, and cuts each holder off |
//! | `replica` | runs one agent with the settings of the environment, and appends a row each second while it has the lease |
//! | `print` | prints the rows, without a lease |
//!
//! The bucket must exist. Your own program needs the feature `aws` of `object_store`.

#![allow(
    clippy::print_stdout,
    clippy::print_stderr,
    clippy::disallowed_methods,
    clippy::disallowed_macros,
    reason = "an example prints what it does, and runs in real time"
)]

use std::{env, error::Error, io, sync::Arc, time::Duration};

use leasehold::{
    Agent, Lease, Token, errors::ObjectError, object_store_0_14::FencedObject, settings::AgentBuilder,
    test_cluster::TestCluster,
};
use object_store::{ObjectStore, ObjectStoreExt as _, aws::AmazonS3Builder};

type Result<T> = std::result::Result<T, Box<dyn Error>>;
type Store = Arc<dyn ObjectStore>;

const USAGE: &str = "usage: fenced_table demo|replica|print BUCKET";
const LEASE: &str = "table";
const MANIFEST: &str = "table/manifest";
const PARTS_MAX: usize = 8;
const INTERVAL: Duration = Duration::from_secs(1);

/// The table, for the holder of one lease.
struct Writer {
    store: Store,
    token: Token,
    manifest: FencedObject,
}

impl Writer {
    async fn open(store: &Store, token: Token) -> Result<Self> {
        let manifest = FencedObject::open(store.clone(), MANIFEST, token).await?;
        Ok(Self { store: store.clone(), token, manifest })
    }

    async fn append(&mut self, row: &str) -> Result<()> {
        let mut parts = parts_of(self.manifest.content())?;
        parts.push(self.put_part(format!("{row}\n").into()).await?);
        self.commit(&parts.join("\n")).await
    }

    /// Merges the parts, if there are many.
    async fn compact(&mut self) -> Result<()> {
        let parts = parts_of(self.manifest.content())?;
        if parts.len() < PARTS_MAX {
            return Ok(());
        }
        let merged = self.put_part(read_parts(&self.store, &parts).await?).await?;
        self.commit(&merged).await?;

        // No fence stops a late delete. These are harmless, because no later manifest names these parts.
        for part in parts {
            self.store.delete(&part.into()).await?;
        }
        Ok(())
    }

    async fn put_part(&self, rows: Vec<u8>) -> Result<String> {
        let key = format!("table/parts/{}-{:032x}", self.token, rand::random::<u128>());
        self.store.put(&key.as_str().into(), rows.into()).await?;
        Ok(key)
    }

    async fn commit(&mut self, manifest: &str) -> Result<()> {
        match self.manifest.write(manifest.to_owned()).await {
            // After a new opening, the write is either in the content or never applied.
            Err(unknown @ ObjectError::Unknown { .. }) => {
                // A failed opening says nothing about the write, even if it is stale.
                let opening = FencedObject::open(self.store.clone(), MANIFEST, self.token).await;
                self.manifest = opening.map_err(|_| unknown)?;
                if self.manifest.content() != Some(manifest.as_bytes()) {
                    return Err("the manifest was not written".into());
                }
                Ok(())
            }
            result => Ok(result?),
        }
    }
}

fn parts_of(manifest: Option<&[u8]>) -> Result<Vec<String>> {
    Ok(str::from_utf8(manifest.unwrap_or_default())?.lines().map(str::to_owned).collect())
}

async fn read_parts(store: &Store, parts: &[String]) -> object_store::Result<Vec<u8>> {
    let mut rows = Vec::new();
    for part in parts {
        rows.extend(store.get(&part.as_str().into()).await?.bytes().await?);
    }
    Ok(rows)
}

async fn print_table(store: &Store) -> Result<()> {
    loop {
        let manifest = FencedObject::read(store.clone(), MANIFEST).await?;
        match read_parts(store, &parts_of(manifest.as_deref())?).await {
            Ok(rows) => {
                print!("{}", String::from_utf8(rows)?);
                return Ok(());
            }
            // The writer may have merged the parts meanwhile.
            Err(_) if FencedObject::read(store.clone(), MANIFEST).await? != manifest => {}
            Err(error) => return Err(error.into()),
        }
    }
}

async fn demo(store: &Store) -> Result<()> {
    let cluster = TestCluster::start(3).await?;
    let mut previous: Option<(Lease, Writer)> = None;
    for index in 0..3 {
        let lease = cluster.agent(index)?.lease(LEASE).ttl(Duration::from_secs(2)).acquire().await?;
        cluster.heal();
        let mut writer = Writer::open(store, lease.token()).await?;

        // The last holder writes as if it had been paused after the check of its lease.
        if let Some((_, old_writer)) = &mut previous {
            let refusal = old_writer.append("too late").await.err().ok_or("a late row was admitted")?;
            println!("refused: {refusal}");
        }
        for number in 0..4 {
            lease.check()?;
            writer.append(&format!("{} {number}", lease.token())).await?;
            lease.check()?;
            writer.compact().await?;
        }

        println!("agent {index} has appended 4 rows, and is cut off");
        cluster.partition(&[index])?;
        previous = Some((lease, writer));
    }

    cluster.heal();
    drop(previous);
    cluster.shutdown().await;
    print_table(store).await
}

async fn replica(store: &Store) -> Result<()> {
    let agent = AgentBuilder::from_env()?.start_in_background().await?;
    let result = tokio::select! {
        result = take_turns(&agent, store) => result,
        reason = agent.stopped() => Err(reason.into()),
        signal = wait_for_signal() => signal.map_err(Into::into),
    };
    agent.shutdown().await;
    result
}

async fn take_turns(agent: &Agent, store: &Store) -> Result<()> {
    agent.ready().await?;
    loop {
        if let Err(error) = append_while_held(agent, store).await {
            eprintln!("{error}");
            tokio::time::sleep(INTERVAL).await;
        }
    }
}

async fn append_while_held(agent: &Agent, store: &Store) -> Result<()> {
    let lease = agent.acquire(LEASE).await?;
    let mut writer = Writer::open(store, lease.token()).await?;
    for number in 0..u64::MAX {
        tokio::time::sleep(INTERVAL).await;
        // Before each write. An old holder that goes on writing can keep its successor from opening the manifest.
        lease.check()?;

        let row = format!("{} {number}", lease.token());
        writer.append(&row).await?;
        println!("{row}");

        lease.check()?;
        writer.compact().await?;
    }
    Ok(())
}

#[cfg(unix)]
async fn wait_for_signal() -> io::Result<()> {
    use tokio::signal::unix::{SignalKind, signal};
    let mut terminate = signal(SignalKind::terminate())?;
    tokio::select! {
        result = tokio::signal::ctrl_c() => result,
        _ = terminate.recv() => Ok(()),
    }
}

#[cfg(not(unix))]
async fn wait_for_signal() -> io::Result<()> {
    tokio::signal::ctrl_c().await
}

#[tokio::main]
async fn main() -> Result<()> {
    let arguments: Vec<String> = env::args().skip(1).collect();
    let [command, bucket] = &arguments[..] else { return Err(USAGE.into()) };
    for variable in ["AWS_ENDPOINT_URL", "AWS_ACCESS_KEY_ID"] {
        env::var_os(variable).ok_or_else(|| format!("{variable} is missing; set it for your S3 server"))?;
    }

    // A program with the feature `aws` of object_store doesn't need this line.
    #[allow(deprecated, reason = "ring lacks post-quantum algorithms, but aws-lc-rs is much larger")]
    rustls::crypto::ring::default_provider().install_default().map_err(|_| "rustls has a provider")?;
    let store: Store =
        Arc::new(AmazonS3Builder::from_env().with_allow_http(true).with_bucket_name(bucket).build()?);
    match command.as_str() {
        "demo" => demo(&store).await,
        "replica" => replica(&store).await,
        "print" => print_table(&store).await,
        _ => Err(USAGE.into()),
    }
}
