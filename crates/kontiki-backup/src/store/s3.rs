//! The settings for S3 and compatible servers, and the parser of `s3://` URLs.
//!
//! **Invariant:** no message quotes a URL or a setting that was refused, because either may contain a credential.

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use kontiki_types::{Error, ErrorKind};
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey};
use object_store::client::{HttpClient, HttpConnector};
use object_store::{BackoffConfig, ClientOptions, RetryConfig};
use reqwest::{Certificate, NoProxy, Proxy, Url};

use super::Location;
use super::objects::{Client, Objects, key_of};
use crate::error::usage;

/// The default time limit of one request, which carries at most `CHUNK_BYTES`.
const TIMEOUT: Duration = Duration::from_secs(60);
/// The time limit for opening a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The maximum number of retries of a failed request.
const RETRIES_MAX: usize = 8;
/// The size of the chunks of an upload. S3 requires at least 5 MiB.
const CHUNK_BYTES: usize = 8 * 1024 * 1024;
/// The address of the instance metadata service. A proxy cannot reach it, so requests to it bypass the proxy.
const METADATA_ADDRESS: &str = "169.254.169.254";

#[derive(Clone)]
enum Credentials {
    Keys { id: String, secret: String },
    WebIdentity { role: String, token_file: PathBuf },
    InstanceMetadata,
}

/// The settings for Amazon S3 or a compatible server. Needs the feature `s3`.
///
/// No setting is read from the environment, and credentials appear in no log, error or `Debug` output.
///
/// ```
/// use kontiki_backup::S3;
///
/// # let (key_id, secret_key) = ("id", "secret");
/// let location = S3::new().keys(key_id, secret_key).region("eu-north-1").location("s3://backups/orders")?;
/// assert_eq!(location.join("monday").to_string(), "s3://backups/orders/monday");
/// # Ok::<(), kontiki_client::Error>(())
/// ```
#[derive(Clone, Default)]
#[must_use = "settings do nothing until they are given a location"]
pub struct S3 {
    credentials: Option<Credentials>,
    session_token: Option<String>,
    region: Option<String>,
    endpoint: Option<String>,
    authorities: Option<Vec<u8>>,
    /// The proxy's URL, and the hosts that are reached without it.
    proxy: Option<(String, String)>,
    timeout: Option<Duration>,
}

impl fmt::Debug for S3 {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("S3").finish_non_exhaustive()
    }
}

impl S3 {
    /// Returns the settings for Amazon S3 in `us-east-1`, without credentials.
    pub fn new() -> Self {
        Self::default()
    }

    /// Authenticates with an access key.
    pub fn keys(self, id: impl Into<String>, secret: impl Into<String>) -> Self {
        Self { credentials: Some(Credentials::Keys { id: id.into(), secret: secret.into() }), ..self }
    }

    /// Sets the session token that belongs to a temporary access key.
    pub fn session_token(self, token: impl Into<String>) -> Self {
        Self { session_token: Some(token.into()), ..self }
    }

    /// Authenticates by assuming a role with the token in a file, such as that of a Kubernetes service account. The file is read
    /// again whenever the credentials expire.
    pub fn web_identity(self, role_arn: impl Into<String>, token_file: impl Into<PathBuf>) -> Self {
        Self { credentials: Some(Credentials::WebIdentity { role: role_arn.into(), token_file: token_file.into() }), ..self }
    }

    /// Authenticates with the role of this EC2 instance. Without this call, the instance metadata service is never contacted.
    pub fn instance_metadata(self) -> Self {
        Self { credentials: Some(Credentials::InstanceMetadata), ..self }
    }

    /// Sets the region of the bucket.
    pub fn region(self, region: impl Into<String>) -> Self {
        Self { region: Some(region.into()), ..self }
    }

    /// Uses a compatible server instead of Amazon's, such as `https://storage.example.com:9000`. With `http://`, backups travel
    /// unencrypted.
    pub fn endpoint(self, url: impl Into<String>) -> Self {
        Self { endpoint: Some(url.into()), ..self }
    }

    /// Trusts only these certificate authorities, in PEM, instead of the system's.
    pub fn authorities(self, pem: impl Into<Vec<u8>>) -> Self {
        Self { authorities: Some(pem.into()), ..self }
    }

    /// Connects through an HTTP proxy, except to the hosts in `except`, a list in the syntax of `NO_PROXY`.
    pub fn proxy(self, url: impl Into<String>, except: impl Into<String>) -> Self {
        Self { proxy: Some((url.into(), except.into())), ..self }
    }

    /// Sets the time limit of one request, which carries at most 8 MiB. The default is a minute. A failed request is retried up
    /// to eight times, within a total of three times this limit.
    pub fn timeout(self, timeout: Duration) -> Self {
        Self { timeout: Some(timeout), ..self }
    }

    /// Returns the location `s3://BUCKET/PREFIX`. It contacts no server.
    ///
    /// Fails with `ErrorKind::Invalid` if the URL is malformed or carries credentials, and otherwise with `ErrorKind::Config` if
    /// no credentials were given or a setting is malformed.
    pub fn location(&self, url: &str) -> Result<Location, Error> {
        let (bucket, prefix) = parse(url)?;
        let credentials = self.credentials.clone().ok_or_else(|| {
            config("no credentials for S3 are given; call `S3::keys`, `S3::web_identity` or `S3::instance_metadata`")
        })?;
        self.check()?;
        let (root, settings, bucket) = (format!("s3://{bucket}/"), self.clone(), bucket.to_owned());
        let store = Objects::new(root, Box::new(move || settings.connect(bucket, credentials)));
        Ok(Location { store: Arc::new(store), path: prefix.into() })
    }

    /// The texts that must not appear in errors.
    fn secrets(&self) -> Vec<String> {
        let mut secrets: Vec<String> = self.session_token.iter().cloned().collect();
        if let Some(Credentials::Keys { id, secret }) = &self.credentials {
            secrets.extend([secret.clone(), id.clone()]);
        }
        secrets
    }

    fn check(&self) -> Result<(), Error> {
        if self.secrets().iter().any(|text| text.is_empty() || text.chars().any(|c| c.is_ascii_control() || !c.is_ascii())) {
            return Err(config("an S3 access key or session token is empty, or has a character that is not printable ASCII"));
        }
        if self.region.as_ref().is_some_and(|region| !is_name(region)) {
            return Err(config("the S3 region is malformed; give a name such as eu-north-1"));
        }
        if let Some(endpoint) = &self.endpoint {
            let url = Url::parse(endpoint).ok().filter(|url| ["http", "https"].contains(&url.scheme()) && url.has_host());
            if url.is_none() || endpoint.contains(['@', '?', '#']) || !endpoint.chars().all(|c| c.is_ascii_graphic()) {
                return Err(config(
                    "the S3 endpoint is malformed, or carries credentials; give a URL such as https://storage.example.com:9000",
                ));
            }
        }
        if self.timeout.is_some_and(|timeout| timeout.is_zero()) {
            return Err(config("the timeout of S3 requests is 0; give a time above 0"));
        }
        self.trusted().and(self.through()).map(drop).map_err(config)
    }

    /// Returns the authorities to trust, or `None` for those of the system.
    fn trusted(&self) -> Result<Option<Vec<Certificate>>, String> {
        let Some(pem) = &self.authorities else {
            // Do not load the system's certificates if no request uses TLS, so that a machine without certificates can still
            // reach the server.
            let is_plain = self.endpoint.as_ref().is_some_and(|endpoint| endpoint.starts_with("http://"));
            return Ok((is_plain && !matches!(self.credentials, Some(Credentials::WebIdentity { .. }))).then(Vec::new));
        };
        let found = Certificate::from_pem_bundle(pem).ok().filter(|found| !found.is_empty());
        found.map(Some).ok_or_else(|| "the certificate authorities for S3 hold no certificate; give them in PEM".to_owned())
    }

    fn through(&self) -> Result<Option<Proxy>, String> {
        let Some((url, except)) = &self.proxy else { return Ok(None) };
        let malformed = |_| "the proxy for S3 is malformed; give a URL such as http://proxy.example.com:3128".to_owned();
        let proxy = Proxy::all(url.as_str()).map_err(malformed)?;
        Ok(Some(proxy.no_proxy(NoProxy::from_string(&format!("{except},{METADATA_ADDRESS}")))))
    }

    /// Builds the HTTP client. The client that `object_store` builds would read its proxy from the environment.
    fn http(&self, timeout: Duration) -> Result<reqwest::Client, String> {
        let builder = reqwest::Client::builder().no_proxy().http1_only().redirect(reqwest::redirect::Policy::none());
        // Disable decompression, which other users of reqwest in the program may have enabled, and which hides the length of a
        // response.
        let builder = builder.no_gzip().no_brotli().no_zstd().no_deflate();
        let mut builder = builder.timeout(timeout).connect_timeout(CONNECT_TIMEOUT.min(timeout)).user_agent("kontiki");
        if let Some(authorities) = self.trusted()? {
            builder = builder.tls_certs_only(authorities);
        }
        if let Some(proxy) = self.through()? {
            builder = builder.proxy(proxy);
        }
        builder.build().map_err(|error| {
            let why = std::error::Error::source(&error).map_or_else(|| error.to_string(), ToString::to_string);
            format!("TLS cannot be set up ({why}); install the system's CA certificates, or name the authorities to trust")
        })
    }

    fn connect(&self, bucket: String, credentials: Credentials) -> Result<Client, String> {
        let timeout = self.timeout.unwrap_or(TIMEOUT);
        let backoff = BackoffConfig { init_backoff: Duration::from_millis(200), max_backoff: Duration::from_secs(5), base: 3.0 };
        let mut builder = AmazonS3Builder::new()
            .with_bucket_name(bucket)
            .with_http_connector(Connector(self.http(timeout)?))
            .with_retry(RetryConfig { backoff, max_retries: RETRIES_MAX, retry_timeout: timeout.saturating_add(timeout / 2) })
            // Not every compatible server deletes several objects with one request.
            .with_disable_bulk_delete(true);
        builder = match credentials {
            Credentials::Keys { id, secret } => builder.with_access_key_id(id).with_secret_access_key(secret),
            Credentials::WebIdentity { role, token_file } => builder
                .with_config(AmazonS3ConfigKey::RoleArn, role)
                .with_config(AmazonS3ConfigKey::WebIdentityTokenFile, token_file.to_string_lossy()),
            // The builder uses the instance metadata if it has no other credentials.
            Credentials::InstanceMetadata => builder,
        };
        builder = self.session_token.iter().cloned().fold(builder, AmazonS3Builder::with_token);
        builder = self.region.iter().cloned().fold(builder, AmazonS3Builder::with_region);
        builder = self.endpoint.iter().cloned().fold(builder, AmazonS3Builder::with_endpoint);
        let store = Arc::new(builder.build().map_err(|error| error.to_string())?);
        Ok(Client { store, deadline: timeout.saturating_mul(3), chunk_bytes: CHUNK_BYTES, secrets: self.secrets().into() })
    }
}

struct Connector(reqwest::Client);

impl fmt::Debug for Connector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Connector")
    }
}

impl HttpConnector for Connector {
    fn connect(&self, _options: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.0.clone()))
    }
}

fn config(message: impl Into<String>) -> Error {
    Error::new(ErrorKind::Config, message)
}

/// Whether a text can be the name of a bucket or a region.
fn is_name(text: &str) -> bool {
    text.starts_with(|c: char| c.is_ascii_alphanumeric()) && text.chars().all(|c| c.is_ascii_alphanumeric() || ".-_".contains(c))
}

/// Splits a URL into its bucket and its prefix, without slashes at the end.
fn parse(url: &str) -> Result<(&str, &str), Error> {
    let rest = url.split_once("://").filter(|(scheme, _)| scheme.eq_ignore_ascii_case("s3")).map(|(_, rest)| rest);
    let rest = rest.ok_or_else(|| usage("the URL does not begin with s3://; give s3://BUCKET/PREFIX, or a local path"))?;
    let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
    // A secret key may contain a slash, so the `@` that follows it may be in either the bucket or the prefix.
    if bucket.contains('@') || (bucket.contains(':') && prefix.contains('@')) || rest.contains('?') {
        return Err(usage(
            "the S3 URL carries credentials or options, which process lists and logs would show; give only s3://BUCKET/PREFIX",
        ));
    }
    if !is_name(bucket) {
        return Err(usage(
            "the S3 URL has no valid bucket; give s3://BUCKET/PREFIX, and set the server's address as the endpoint",
        ));
    }
    let prefix = prefix.trim_end_matches('/');
    if prefix.starts_with('/') || key_of(Path::new(prefix)).is_err() {
        return Err(usage(
            "the prefix of the S3 URL has a control character, or a segment that is empty, `.` or `..`; correct it",
        ));
    }
    Ok((bucket, prefix))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn urls_are_taken_as_people_write_them() {
        for (url, expected) in [
            ("s3://bucket", ("bucket", "")),
            ("S3://my.bucket-1/", ("my.bucket-1", "")),
            ("s3://bucket/a/b c/02:00@home/", ("bucket", "a/b c/02:00@home")),
        ] {
            assert_eq!(parse(url).expect(url), expected);
        }
        for url in ["bucket/a", "gs://bucket", "s3://", "s3:///a", "s3://host:9000/a", "s3://b//a", "s3://b/a/../c"] {
            assert_eq!(parse(url).expect_err(url).kind(), ErrorKind::Invalid);
        }
    }

    #[test]
    fn bad_settings_are_refused_without_being_repeated() {
        let good = S3::new().keys("id-hidden", "secret-hidden").session_token("token-hidden");
        assert!(!format!("{good:?} {:?}", good.location("s3://b/p").expect("valid")).contains("hidden"));
        for bad in [
            S3::new(),
            good.clone().keys("id", "secret-hidden\n"),
            good.clone().endpoint("https://id:hidden@host"),
            good.clone().endpoint("hidden:9000"),
            good.clone().region("hidden/region"),
            good.clone().authorities("hidden"),
            good.clone().timeout(Duration::ZERO),
        ] {
            let error = bad.location("s3://b/p").expect_err("malformed");
            assert!(error.kind() == ErrorKind::Config && !format!("{error:?}").contains("hidden"), "{error:?}");
        }
    }

    proptest! {
        #[test]
        fn credentials_in_a_url_are_never_repeated(secret in "[A-Z0-9/+]{20,40}", rest in "[a-z/]{0,12}") {
            for url in [format!("s3://id:{secret}@bucket/{rest}"), format!("s3://bucket/{rest}?secret={secret}")] {
                let error = format!("{:?}", S3::new().keys("id", "secret").location(&url).expect_err("refused"));
                prop_assert!(error.contains("carries credentials") && !error.contains(&secret), "{}", error);
            }
        }

        #[test]
        fn an_accepted_url_prints_as_one_that_means_the_same(rest in "[a-b./:@ é]{0,12}") {
            let settings = S3::new().keys("id", "secret");
            if let Ok(location) = settings.location(&format!("s3://{rest}")) {
                prop_assert_eq!(settings.location(&location.to_string()).expect("valid"), location);
            }
        }
    }
}
