//! Builds the client of a bucket from its settings.
//!
//! ```text
//!   object_store ── Signed ── Retrying ── reqwest ──> the bucket
//!        └───────── (Agent) ─ Retrying ── reqwest ──> the source of temporary credentials
//! ```
//!
//! **Invariant:** `object_store` is always given complete credentials. With incomplete ones, it
//! would ask the instance metadata.

use std::any::Any;
use std::sync::Arc;
use std::time::Duration;

use object_store::aws::{
    AmazonS3Builder, AmazonS3ConfigKey as Setting, AwsCredential, AwsCredentialProvider,
};
use object_store::client::{HttpClient, HttpConnector};
use object_store::{ClientOptions, RetryConfig, StaticCredentialProvider};
use reqwest::dns::{Addrs, Name, Resolve, Resolving};
use reqwest::{NoProxy, Proxy, Url};

use super::container::Agent;
use super::retry::{self, Retrying, TIMEOUT};
use super::signed::Signed;
use super::{Credentials, S3};
use crate::store::objects::Client;

/// The time limit for opening a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The size of the chunks of an upload. S3 requires at least 5 MiB.
const CHUNK_BYTES: usize = 8 * 1024 * 1024;
/// The URL of the instance metadata service.
const METADATA_URL: &str = "http://169.254.169.254";

impl S3 {
    /// Returns the TLS configuration for the listed certificates, or `None` if those of the system
    /// are trusted.
    pub(super) fn trusted(&self) -> Result<Option<impl Any + use<>>, String> {
        let tls = self.authorities.as_deref().map(kontiki_tls::https_client).transpose();
        tls.map_err(|error| format!("the certificate authorities for S3 cannot be used: {error}"))
    }

    pub(super) fn through(&self) -> Result<Option<Proxy>, String> {
        let Some((url, except)) = &self.proxy else { return Ok(None) };
        let malformed = |_| {
            "the proxy for S3 is malformed; give a URL such as http://proxy.example.com:3128"
                .to_owned()
        };
        Ok(Some(
            Proxy::all(url.as_str()).map_err(malformed)?.no_proxy(NoProxy::from_string(except)),
        ))
    }

    /// Builds the HTTP client for one server. The client that `object_store` builds would read its
    /// proxy from the environment.
    fn http(&self, url: &str, proxy: Option<Proxy>) -> Result<HttpClient, String> {
        let timeout = self.timeout.unwrap_or(TIMEOUT);
        let builder = reqwest::Client::builder()
            .no_proxy()
            .http1_only()
            .redirect(reqwest::redirect::Policy::none());
        // Disable decompression, which other users of reqwest in the program may have enabled, and
        // which hides the length of a response.
        let builder = builder.no_gzip().no_brotli().no_zstd().no_deflate().dns_resolver(Resolver);
        let builder = builder
            .timeout(timeout)
            .connect_timeout(CONNECT_TIMEOUT.min(timeout))
            .user_agent("kontiki");
        // reqwest always gets a finished configuration, because it would need the host's default
        // crypto provider to make one.
        let builder = match self.trusted()? {
            Some(tls) => Ok(builder.tls_backend_preconfigured(tls)),
            // A machine without certificates can still reach a server that uses no TLS.
            None if url.starts_with("http://") => kontiki_tls::https_client_trusting_nobody()
                .map(|tls| builder.tls_backend_preconfigured(tls)),
            None => kontiki_tls::https_client_of_system()
                .map(|tls| builder.tls_backend_preconfigured(tls)),
        };
        let builder = builder.map_err(|why| {
            format!(
                "TLS cannot be set up ({why}); install the system's CA certificates, or name the \
                 authorities to trust"
            )
        })?;
        let client = proxy.into_iter().fold(builder, reqwest::ClientBuilder::proxy).build();
        let client =
            client.map_err(|error| format!("the HTTP client cannot be set up: {error:?}"))?;
        Ok(HttpClient::new(Retrying::new(HttpClient::new(client), timeout)))
    }

    fn region_name(&self) -> &str {
        self.region.as_deref().unwrap_or("us-east-1")
    }

    fn of_amazon(&self, service: &str) -> String {
        let region = self.region_name();
        format!(
            "https://{service}.{region}.amazonaws.com{}",
            if region.starts_with("cn-") { ".cn" } else { "" }
        )
    }

    /// Returns the URL below which the objects of a bucket are.
    fn url_of(&self, bucket: &str) -> String {
        let endpoint = self.endpoint.clone().unwrap_or_else(|| self.of_amazon("s3"));
        let endpoint = endpoint.trim_end_matches('/');
        let fits = |url: Url| {
            // A wildcard certificate covers only one label.
            let is_valid = |c: char| {
                c.is_ascii_lowercase()
                    || c.is_ascii_digit()
                    || c == '-'
                    || (c == '.' && url.scheme() == "http")
            };
            url.domain().is_some() && bucket.chars().all(is_valid)
        };
        if self.is_virtual_hosted && Url::parse(endpoint).is_ok_and(fits) {
            endpoint.replacen("://", &format!("://{bucket}."), 1)
        } else {
            format!("{endpoint}/{bucket}")
        }
    }

    /// Returns the source of credentials. No proxy can reach a container's agent or the instance
    /// metadata.
    fn provider(
        &self,
        builder: AmazonS3Builder,
        credentials: Credentials,
    ) -> Result<AwsCredentialProvider, String> {
        let endpoint = self.credentials_endpoint.as_deref().map(|url| url.trim_end_matches('/'));
        let builder = match credentials {
            Credentials::Keys { id: key_id, secret: secret_key } => {
                let token = self.session_token.clone();
                return Ok(Arc::new(StaticCredentialProvider::new(AwsCredential {
                    key_id,
                    secret_key,
                    token,
                })));
            }
            Credentials::WebIdentity { role, token_file } => {
                let url = endpoint.map_or_else(|| self.of_amazon("sts"), str::to_owned);
                builder
                    .with_http_connector(Connector(self.http(&url, self.through()?)?))
                    .with_config(Setting::StsEndpoint, url)
                    .with_config(Setting::RoleArn, role)
                    .with_config(Setting::WebIdentityTokenFile, token_file.to_string_lossy())
            }
            Credentials::Container { url } => {
                let agent =
                    Agent { inner: self.http(&url, None)?, token: self.container_token.clone() };
                builder
                    .with_http_connector(Connector(HttpClient::new(agent)))
                    .with_config(Setting::ContainerCredentialsFullUri, url)
                    // The builder ignores the URL unless it has a file. `Agent` supplies the token.
                    .with_config(Setting::ContainerAuthorizationTokenFile, "/dev/null")
            }
            Credentials::InstanceMetadata => {
                let url = endpoint.unwrap_or(METADATA_URL);
                builder
                    .with_http_connector(Connector(self.http(url, None)?))
                    .with_metadata_endpoint(url)
            }
        };

        Ok(Arc::clone(builder.build().map_err(|error| error.to_string())?.credentials()))
    }

    pub(super) fn connect(&self, bucket: &str, credentials: Credentials) -> Result<Client, String> {
        self.warnings.iter().for_each(|warning| tracing::warn!("{warning}"));

        let url = self.url_of(bucket);
        let region = self.region_name().to_owned();
        let builder = AmazonS3Builder::new()
            .with_bucket_name(bucket)
            .with_region(&region)
            // In this mode, the builder takes the endpoint as the bucket's URL.
            .with_virtual_hosted_style_request(true)
            .with_endpoint(&url)
            .with_retry(RetryConfig { max_retries: 0, ..RetryConfig::default() })
            // Not every compatible server deletes several objects with one request.
            .with_disable_bulk_delete(true);

        let credentials = self.provider(builder.clone(), credentials)?;
        let signed = Signed {
            inner: self.http(&url, self.through()?)?,
            credentials: Arc::clone(&credentials),
            region,
        };
        let mut builder = builder
            .with_credentials(credentials)
            .with_http_connector(Connector(HttpClient::new(signed)));
        builder = self.bucket_key.into_iter().fold(builder, AmazonS3Builder::with_bucket_key);

        for (name, value) in [
            ("server_side_encryption", self.algorithm()?),
            ("sse_kms_key_id", self.kms_key.as_deref()),
            ("sse_customer_key_base64", self.customer_key.as_deref()),
        ] {
            if let Some(value) = value {
                builder = builder.with_config(
                    name.parse::<Setting>().map_err(|error| error.to_string())?,
                    value,
                );
            }
        }

        let store = Arc::new(builder.build().map_err(|error| error.to_string())?);
        let deadline = retry::deadline(self.timeout.unwrap_or(TIMEOUT));
        Ok(Client { store, deadline, chunk_bytes: CHUNK_BYTES, secrets: self.secrets().into() })
    }
}

/// Keeps lookups out of the blocking pool, which a scheduled backup shares with its node's disk.
struct Resolver;

impl Resolve for Resolver {
    fn resolve(&self, name: Name) -> Resolving {
        // reqwest replaces port 0 by that of the URL.
        let found = kontiki_client::dial::look_up(format!("{}:0", name.as_str()));
        Box::pin(async move { Ok(Box::new(found.await?.into_iter()) as Addrs) })
    }
}

#[derive(Debug)]
struct Connector(HttpClient);

impl HttpConnector for Connector {
    fn connect(&self, _options: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(self.0.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bucket_is_named_in_the_host_only_where_a_host_can_hold_it() {
        let hosted = S3::new().virtual_hosted();
        for (settings, bucket, url) in [
            (S3::new(), "b", "https://s3.us-east-1.amazonaws.com/b"),
            (hosted.clone().region("cn-north-1"), "b", "https://b.s3.cn-north-1.amazonaws.com.cn"),
            (hosted.clone().endpoint("https://b.example:9000/"), "b", "https://b.b.example:9000"),
            (hosted.clone().endpoint("https://example"), "a.b", "https://example/a.b"),
            (hosted.clone().endpoint("https://example"), "Old", "https://example/Old"),
            (hosted.endpoint("http://[::1]:9000"), "b", "http://[::1]:9000/b"),
        ] {
            assert_eq!(settings.url_of(bucket), url);
        }
    }
}
