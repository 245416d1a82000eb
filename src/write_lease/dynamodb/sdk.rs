//! The client of the AWS SDK: its configuration from the environment, and the meaning of its errors.

use std::{collections::BTreeMap, error::Error, sync::Mutex, time::SystemTime};

use aws_config::{BehaviorVersion, retry::RetryConfig};
use aws_credential_types::provider::{
    self, ProvideCredentials, SharedCredentialsProvider, error::CredentialsError,
};
use aws_sdk_dynamodb::{
    Client,
    config::{Builder, IdentityCache, SharedHttpClient},
    error::{ProvideErrorMetadata, SdkError},
};
use aws_smithy_http_client::{Connector, proxy::ProxyConfig, tls};
use aws_smithy_runtime_api::client::http::{SharedHttpConnector, http_client_fn};

use super::resolver::{ReportingConnector, Resolver};
use crate::{
    runtime::{clock, lock},
    write_lease::{
        background_load::BackgroundLoad,
        store::{BoxError, describe, is_tls_refusal, refusal},
    },
};

/// A client with the region, the credentials, the endpoint and the proxy of the environment.
pub(super) async fn client() -> Result<Client, BoxError> {
    let config = aws_config::defaults(BehaviorVersion::latest()).http_client(http_client());

    // `StoreLease` repeats requests, and limits their time. The pauses of the SDK are too long for a short ttl. Its
    // default cache pauses, too: after a failed refresh, it serves the old credentials for a minute, even expired ones.
    let config = config.retry_config(RetryConfig::disabled()).identity_cache(IdentityCache::lazy().build());
    let config = config.load().await;
    if config.region().is_none() {
        return Err(refusal("the AWS SDK has found no region; set AWS_REGION, or `region` in the profile"));
    }
    let mut builder = Builder::from(&config);
    if let Some(source) = config.credentials_provider() {
        builder =
            builder.credentials_provider(BackgroundCredentials { source, load: BackgroundLoad::default() });
    }
    Ok(Client::from_conf(builder.build()))
}

/// An HTTP client with ring, and with the proxy of the environment. The SDK's builder of clients can't set a proxy.
fn http_client() -> SharedHttpClient {
    // The SDK asks for a connector with each request. A connector keeps its connections, and has fixed timeouts.
    let (connectors, resolver) = (Mutex::new(BTreeMap::new()), Resolver::default());
    http_client_fn(move |settings, components| {
        let mut connectors = lock(&connectors);
        let connector =
            connectors.entry((settings.connect_timeout(), settings.read_timeout())).or_insert_with(|| {
                let mut builder = Connector::builder()
                    .tls_provider(tls::Provider::Rustls(tls::rustls_provider::CryptoMode::Ring))
                    .proxy_config(ProxyConfig::from_env())
                    .connector_settings(settings.clone());
                builder.set_sleep_impl(components.sleep_impl());
                let connector = builder.build_with_resolver(resolver.clone());
                SharedHttpConnector::new(ReportingConnector { connector, resolver: resolver.clone() })
            });
        connector.clone()
    })
}

/// Credentials from a source that may need longer than one request has, such as a `credential_process`.
#[derive(Debug)]
struct BackgroundCredentials {
    source: SharedCredentialsProvider,
    load: BackgroundLoad<provider::Result>,
}

impl BackgroundCredentials {
    async fn next(&self) -> provider::Result {
        let load = self.load.finish_or_start(|| {
            let source = self.source.clone();
            async move { source.provide_credentials().await }
        });
        load.await.map_err(CredentialsError::provider_error)?
    }
}

impl ProvideCredentials for BackgroundCredentials {
    fn provide_credentials<'a>(&'a self) -> provider::future::ProvideCredentials<'a>
    where
        Self: 'a,
    {
        provider::future::ProvideCredentials::new(async {
            let credentials = self.next().await?;
            // They may have been loaded for a request long ago.
            match credentials.expiry() {
                Some(expiry) if expiry <= SystemTime::from(clock::wall_now()) => self.next().await,
                _ => Ok(credentials),
            }
        })
    }
}

/// Turns an error that stays into a refusal.
pub(super) fn classify<E>(error: SdkError<E>, table: &str) -> BoxError
where
    E: Error + ProvideErrorMetadata + Send + Sync + 'static,
{
    // The SDK gives each source of credentials a line, and a message has only one.
    let text = Vec::from_iter(describe(&error).split_whitespace()).join(" ");
    let advice = match error.code().unwrap_or_default() {
        "ResourceNotFoundException" | "ValidationException" => format!(
            "this region must have the table {table:?}, with the partition key `name`, a string, and no sort key"
        ),
        "AccessDeniedException" | "AccessDenied" => {
            format!("allow dynamodb:GetItem and dynamodb:UpdateItem on the table {table:?}")
        }
        // A request that was delayed, or a clock that is about to be corrected.
        _ if text.contains("Signature expired") || text.contains("Signature not yet current") => {
            return error.into();
        }
        "IncompleteSignatureException"
        | "InvalidClientTokenId"
        | "InvalidSignatureException"
        | "MissingAuthenticationTokenException"
        | "SignatureDoesNotMatch"
        | "UnrecognizedClientException" => "check the access key and its secret".to_owned(),
        _ if lacks_credentials(&error) => {
            "set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or correct the profile".to_owned()
        }
        _ if is_tls_refusal(&text) => {
            "the endpoint needs a certificate from an authority of the system or in SSL_CERT_FILE".to_owned()
        }
        _ if matches!(error, SdkError::ConstructionFailure(_)) || text.contains("valid URI") => {
            "check the region and the endpoint".to_owned()
        }
        _ => return error.into(),
    };
    refusal(format!("{text}; {advice}"))
}

/// Whether the settings give no credentials. The SDK reports a metadata service that doesn't answer as if there were none,
/// so missing credentials are final only if that service is disabled.
fn lacks_credentials(error: &(dyn Error + 'static)) -> bool {
    let mut causes = std::iter::successors(Some(error), |&error| error.source());
    match causes.find_map(|error| error.downcast_ref::<CredentialsError>()) {
        Some(CredentialsError::InvalidConfiguration(_)) => true,
        Some(CredentialsError::CredentialsNotLoaded(_)) => {
            std::env::var("AWS_EC2_METADATA_DISABLED").is_ok_and(|value| value.eq_ignore_ascii_case("true"))
        }
        _ => false,
    }
}
