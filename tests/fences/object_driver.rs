//! Lets the tests in this folder drive the Rust `FencedObject`. It answers each line of its input with one line.
//!
//! ```text
//! open|adopt HANDLE URL BUCKET KEY TOKEN
//! content HANDLE
//! write HANDLE HEX
//! read URL BUCKET KEY
//! ```
//!
//! The answer is `ok` with the content in hexadecimal or `none`, or else the kind of the error with its message. The only
//! argument is the number of the SDK's own retries, by default 2.

#![allow(clippy::print_stdout, reason = "it prints its answers")]

use std::{collections::BTreeMap, env, error::Error, fs, io, sync::Arc, time::Duration};

use leasehold::{Token, errors::ObjectError, object_store_0_14::FencedObject};
use object_store::{
    BackoffConfig, Certificate, ClientOptions, ObjectStore, RetryConfig, aws::AmazonS3Builder, path::Path,
};

type Result<T> = std::result::Result<T, Box<dyn Error>>;

#[derive(Default)]
struct Driver {
    stores: BTreeMap<String, Arc<dyn ObjectStore>>,
    handles: BTreeMap<String, FencedObject>,
}

impl Driver {
    async fn run(&mut self, words: &[&str]) -> Result<String> {
        match *words {
            [verb @ ("open" | "adopt"), name, url, bucket, key, token] => {
                let store = self.store(url, bucket)?;
                let token = Token::new(token.parse()?);
                let handle = match verb {
                    "open" => FencedObject::open(store, Path::parse(key)?, token).await?,
                    _ => FencedObject::adopt(store, Path::parse(key)?, token).await?,
                };
                self.handles.insert(name.to_owned(), handle);
                Ok(to_hex(self.handle(name)?.content()))
            }
            ["content", name] => Ok(to_hex(self.handle(name)?.content())),
            ["write", name, hex] => {
                let handle = self.handle(name)?;
                handle.write(from_hex(hex)?).await?;
                Ok(to_hex(handle.content()))
            }
            ["read", url, bucket, key] => {
                Ok(to_hex(FencedObject::read(self.store(url, bucket)?, Path::parse(key)?).await?.as_deref()))
            }
            _ => Err(format!("unknown command {words:?}").into()),
        }
    }

    fn handle(&mut self, name: &str) -> Result<&mut FencedObject> {
        Ok(self.handles.get_mut(name).ok_or_else(|| format!("the handle {name:?} is not open"))?)
    }

    fn store(&mut self, url: &str, bucket: &str) -> Result<Arc<dyn ObjectStore>> {
        let name = format!("{url}/{bucket}");
        if let Some(store) = self.stores.get(&name) {
            return Ok(store.clone());
        }

        let mut options = ClientOptions::new().with_allow_http(true).with_no_system_certificates(true);
        if url.starts_with("https:") {
            let certificate = fs::read(env::var("LEASEHOLD_CERTIFICATE")?)?;
            options = options.with_root_certificate(Certificate::from_pem(&certificate)?);
        }

        let pause = Duration::from_millis(1);
        let backoff = BackoffConfig { init_backoff: pause, max_backoff: pause, base: 2.0 };
        let max_retries = env::args().nth(1).map_or(Ok(2), |retries| retries.parse())?;
        let builder = AmazonS3Builder::new()
            .with_endpoint(url)
            .with_client_options(options)
            .with_bucket_name(bucket)
            .with_access_key_id(env::var("AWS_ACCESS_KEY_ID")?)
            .with_secret_access_key(env::var("AWS_SECRET_ACCESS_KEY")?)
            .with_retry(RetryConfig { backoff, max_retries, ..RetryConfig::default() });

        let store = Arc::new(builder.build()?);
        self.stores.insert(name, store.clone());
        Ok(store)
    }
}

fn to_hex(content: Option<&[u8]>) -> String {
    match content {
        Some(bytes) => bytes.iter().map(|byte| format!("{byte:02x}")).collect(),
        None => "none".to_owned(),
    }
}

fn from_hex(hex: &str) -> Result<Vec<u8>> {
    hex.as_bytes().chunks(2).map(|pair| Ok(u8::from_str_radix(str::from_utf8(pair)?, 16)?)).collect()
}

fn kind(error: &ObjectError) -> &'static str {
    match error {
        ObjectError::Stale { .. } => "stale",
        ObjectError::Conflict { .. } => "conflict",
        ObjectError::Gone { .. } => "gone",
        _ if error.has_unknown_effect() => "unknown",
        _ if error.is_retryable() => "unavailable",
        _ => "rejected",
    }
}

// The second thread notices closed connections while the first one waits for input.
#[tokio::main(worker_threads = 1)]
async fn main() -> Result<()> {
    #[allow(deprecated, reason = "ring lacks post-quantum algorithms, but aws-lc-rs is much larger")]
    rustls::crypto::ring::default_provider().install_default().map_err(|_| "rustls has a provider")?;
    let mut driver = Driver::default();
    for line in io::stdin().lines() {
        match driver.run(&line?.split(' ').collect::<Vec<_>>()).await {
            Ok(content) => println!("ok {content}"),
            Err(error) => {
                let error = error.downcast::<ObjectError>()?;
                println!("{} {}", kind(&error), error.to_string().replace(['\r', '\n'], " "));
            }
        }
    }
    Ok(())
}
