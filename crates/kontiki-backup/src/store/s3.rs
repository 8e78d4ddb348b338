//! The settings for S3 and compatible servers, and the parser of `s3://` URLs.
//!
//! **Invariant:** no message quotes a URL or a setting that was refused, because either may contain
//! a credential.

mod connect;
mod container;
mod listing;
mod retry;
mod signed;

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use kontiki_types::{Error, ErrorKind};
pub(crate) use reqwest::Url;

use self::container::Token;
use super::Location;
use super::objects::{Objects, key_of};
use crate::error::usage;

/// The length of a customer-provided encryption key.
const CUSTOMER_KEY_BYTES: usize = 32;

#[derive(Clone)]
enum Credentials {
    Keys { id: String, secret: String },
    WebIdentity { role: String, token_file: PathBuf },
    Container { url: String },
    InstanceMetadata,
}

/// The settings for Amazon S3 or a compatible server. Needs the feature `s3`.
///
/// No setting is read from the environment, and credentials appear in no log, error or `Debug`
/// output.
///
/// ```
/// use kontiki_backup::S3;
///
/// # let (key_id, secret_key) = ("id", "secret");
/// let location =
///     S3::new().keys(key_id, secret_key).region("eu-north-1").location("s3://backups/orders")?;
/// assert_eq!(location.join("monday").to_string(), "s3://backups/orders/monday");
/// # Ok::<(), kontiki_client::Error>(())
/// ```
#[derive(Clone, Default)]
#[must_use = "settings do nothing until they are given a location"]
pub struct S3 {
    credentials: Option<Credentials>,
    session_token: Option<String>,
    container_token: Option<Token>,
    credentials_endpoint: Option<String>,
    region: Option<String>,
    endpoint: Option<String>,
    is_virtual_hosted: bool,
    encryption: Option<String>,
    kms_key: Option<String>,
    bucket_key: Option<bool>,
    customer_key: Option<String>,
    authorities: Option<Vec<u8>>,
    /// The proxy's URL, and the hosts that are reached without it.
    proxy: Option<(String, String)>,
    timeout: Option<Duration>,
    warnings: Vec<String>,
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
        Self {
            credentials: Some(Credentials::Keys { id: id.into(), secret: secret.into() }),
            ..self
        }
    }

    /// Sets the session token that belongs to a temporary access key.
    pub fn session_token(self, token: impl Into<String>) -> Self {
        Self { session_token: Some(token.into()), ..self }
    }

    /// Authenticates by assuming a role with the token in a file, such as that of a Kubernetes
    /// service account. The file is read again whenever the credentials expire.
    pub fn web_identity(self, role_arn: impl Into<String>, token_file: impl Into<PathBuf>) -> Self {
        Self {
            credentials: Some(Credentials::WebIdentity {
                role: role_arn.into(),
                token_file: token_file.into(),
            }),
            ..self
        }
    }

    /// Authenticates with the role of this EC2 instance. Without this call, the instance metadata
    /// service is never contacted.
    pub fn instance_metadata(self) -> Self {
        Self { credentials: Some(Credentials::InstanceMetadata), ..self }
    }

    /// Authenticates with the credentials that a container's agent serves at `url`, as in ECS and
    /// with EKS Pod Identity. The URL must use HTTPS, or name a loopback address or the address of
    /// one of those agents.
    pub fn container(self, url: impl Into<String>) -> Self {
        Self { credentials: Some(Credentials::Container { url: url.into() }), ..self }
    }

    /// Sets the token that a container's agent requires.
    pub fn container_token(self, token: impl Into<String>) -> Self {
        Self { container_token: Some(Token::Text(token.into())), ..self }
    }

    /// Like [`S3::container_token`], with a file that is read again whenever the credentials
    /// expire.
    pub fn container_token_file(self, file: impl Into<PathBuf>) -> Self {
        Self { container_token: Some(Token::File(file.into())), ..self }
    }

    /// Replaces Amazon's URL of the token service (STS) for [`S3::web_identity`], or of the
    /// metadata service for [`S3::instance_metadata`].
    pub fn credentials_endpoint(self, url: impl Into<String>) -> Self {
        Self { credentials_endpoint: Some(url.into()), ..self }
    }

    /// Sets the region of the bucket.
    pub fn region(self, region: impl Into<String>) -> Self {
        Self { region: Some(region.into()), ..self }
    }

    /// Uses a compatible server instead of Amazon's, such as `https://storage.example.com:9000`.
    /// With `http://`, backups travel unencrypted.
    pub fn endpoint(self, url: impl Into<String>) -> Self {
        Self { endpoint: Some(url.into()), ..self }
    }

    /// Puts the bucket's name before the endpoint's host instead of into the path. The name stays
    /// in the path if the host is an IP address, or if no host name or certificate can cover the
    /// bucket's name.
    pub fn virtual_hosted(self) -> Self {
        Self { is_virtual_hosted: true, ..self }
    }

    /// Asks the server to encrypt each object, with `AES256`, `aws:kms` or `aws:kms:dsse`.
    pub fn encryption(self, algorithm: impl Into<String>) -> Self {
        Self { encryption: Some(algorithm.into()), ..self }
    }

    /// Asks the server to encrypt each object with this KMS key. The algorithm defaults to
    /// `aws:kms`.
    pub fn kms_key(self, id: impl Into<String>) -> Self {
        Self { kms_key: Some(id.into()), ..self }
    }

    /// Sets whether the encryption with `aws:kms` uses an S3 Bucket Key.
    pub fn bucket_key(self, is_used: bool) -> Self {
        Self { bucket_key: Some(is_used), ..self }
    }

    /// Asks the server to encrypt each object with this key of 32 bytes, in base64 (SSE-C). A
    /// restore needs the same key.
    pub fn customer_key(self, base64: impl Into<String>) -> Self {
        Self { customer_key: Some(base64.into()), ..self }
    }

    /// Trusts only these certificates, in PEM, instead of the system's. Each is that of an
    /// authority, or the server's own.
    pub fn authorities(self, pem: impl Into<Vec<u8>>) -> Self {
        Self { authorities: Some(pem.into()), ..self }
    }

    /// Connects through an HTTP proxy, except to the hosts in `except`, a list in the syntax of
    /// `NO_PROXY`.
    pub fn proxy(self, url: impl Into<String>, except: impl Into<String>) -> Self {
        Self { proxy: Some((url.into(), except.into())), ..self }
    }

    /// Sets the time limit of one request, which carries at most 8 MiB. The default is a minute. A
    /// failed request is retried for two and a half times this limit.
    pub fn timeout(self, timeout: Duration) -> Self {
        Self { timeout: Some(timeout), ..self }
    }

    /// Logs a warning when the location is first used. The command line reads its settings before
    /// it has a log.
    #[doc(hidden)]
    pub fn warning(mut self, text: String) -> Self {
        self.warnings.push(text);
        self
    }

    /// Returns the location `s3://BUCKET/PREFIX`. It contacts no server.
    ///
    /// Fails with `ErrorKind::Invalid` if the URL is malformed or carries credentials, and
    /// otherwise with `ErrorKind::Config` if no credentials were given or a setting is malformed.
    pub fn location(&self, url: &str) -> Result<Location, Error> {
        let (bucket, prefix) = parse(url)?;
        let credentials = self.credentials.clone().ok_or_else(|| {
            config(
                "no credentials for S3 are given; call `S3::keys`, `S3::web_identity`, \
                 `S3::container` or `S3::instance_metadata`",
            )
        })?;
        self.check()?;
        let root = format!("s3://{bucket}/");
        let settings = self.clone();
        let bucket = bucket.to_owned();
        let store = Objects::new(root, Box::new(move || settings.connect(&bucket, credentials)));
        Ok(Location { store: Arc::new(store), path: prefix.into() })
    }

    /// The texts that must not appear in errors.
    fn secrets(&self) -> Vec<String> {
        let mut secrets: Vec<String> =
            self.session_token.iter().chain(&self.customer_key).cloned().collect();
        if let Some(Token::Text(token)) = &self.container_token {
            secrets.push(token.clone());
        }
        if let Some(Credentials::Keys { id, secret }) = &self.credentials {
            secrets.extend([secret.clone(), id.clone()]);
        }
        secrets
    }

    fn check(&self) -> Result<(), Error> {
        if self.secrets().iter().any(|text| {
            text.is_empty() || text.chars().any(|c| c.is_ascii_control() || !c.is_ascii())
        }) {
            return Err(config(
                "a key or token for S3 is empty, or has a character that is not printable ASCII",
            ));
        }

        if self.region.as_ref().is_some_and(|region| !is_name(region)) {
            return Err(config("the S3 region is malformed; give a name such as eu-north-1"));
        }

        for (what, endpoint) in [
            ("the S3 endpoint", &self.endpoint),
            ("the endpoint for credentials", &self.credentials_endpoint),
        ] {
            if endpoint.as_ref().is_some_and(|endpoint| {
                http_url(endpoint).is_none() || endpoint.contains(['@', '?', '#'])
            }) {
                return Err(config(format!(
                    "{what} is malformed, or carries credentials; give a URL such as \
                     https://storage.example.com:9000"
                )));
            }
        }

        if let Some(Credentials::Container { url }) = &self.credentials
            && !http_url(url).is_some_and(|url| container::is_allowed(&url))
        {
            return Err(config(
                "the URL of the container's credentials is malformed or unsafe; give one with \
                 https:// or on loopback",
            ));
        }

        if self.timeout.is_some_and(|timeout| timeout.is_zero()) {
            return Err(config("the timeout of S3 requests is 0; give a time above 0"));
        }
        self.algorithm().and(self.trusted()).and(self.through()).map(drop).map_err(config)
    }

    /// Returns the algorithm of the server-side encryption, as `object_store` spells it. Refuses a
    /// key that would go unused.
    fn algorithm(&self) -> Result<Option<&'static str>, String> {
        let named = self.encryption.as_ref().map(|name| name.to_ascii_lowercase());
        let algorithm = match (named.as_deref(), &self.kms_key, &self.customer_key) {
            (None, None, None) => return Ok(None),
            (_, Some(id), _) if id.is_empty() || !id.chars().all(|c| c.is_ascii_graphic()) => {
                return Err("the KMS key for S3 is malformed; give its id, alias or ARN".to_owned());
            }
            (_, _, Some(key))
                if !BASE64_STANDARD
                    .decode(key)
                    .is_ok_and(|key| key.len() == CUSTOMER_KEY_BYTES) =>
            {
                return Err("the customer key for S3 is not 32 bytes in base64; make one with: \
                            openssl rand -base64 32"
                    .to_owned());
            }
            (Some("aes256"), None, None) => "AES256",
            (None | Some("aws:kms"), _, None) => "aws:kms",
            (Some("aws:kms:dsse"), _, None) => "aws:kms:dsse",
            (None | Some("sse-c"), None, Some(_)) => "sse-c",
            _ => {
                return Err(
                    "the server-side encryption for S3 is unknown, or does not fit its key; give \
                     AES256 without a key, aws:kms or aws:kms:dsse with an optional KMS key, or \
                     sse-c with a customer key"
                        .to_owned(),
                );
            }
        };
        Ok(Some(algorithm))
    }
}

/// Parses a URL that HTTP requests can be sent to.
fn http_url(text: &str) -> Option<Url> {
    let is_plain_text =
        text.contains("://") && text.chars().all(|c| c.is_ascii_graphic() && !"<>`\\".contains(c));
    Url::parse(text)
        .ok()
        .filter(|url| is_plain_text && ["http", "https"].contains(&url.scheme()) && url.has_host())
}

fn config(message: impl Into<String>) -> Error {
    Error::new(ErrorKind::Config, message)
}

/// Whether a text can be the name of a bucket or a region.
fn is_name(text: &str) -> bool {
    text.starts_with(|c: char| c.is_ascii_alphanumeric())
        && text.chars().all(|c| c.is_ascii_alphanumeric() || ".-_".contains(c))
}

/// Splits a URL into its bucket and its prefix, without slashes at the end.
fn parse(url: &str) -> Result<(&str, &str), Error> {
    let rest = url
        .split_once("://")
        .filter(|(scheme, _)| scheme.eq_ignore_ascii_case("s3"))
        .map(|(_, rest)| rest);
    let rest = rest.ok_or_else(|| {
        usage("the URL does not begin with s3://; give s3://BUCKET/PREFIX, or a local path")
    })?;
    let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
    // A secret key may contain a slash, so the `@` that follows it may be in either the bucket or
    // the prefix.
    if bucket.contains('@') || (bucket.contains(':') && prefix.contains('@')) || rest.contains('?')
    {
        return Err(usage(
            "the S3 URL carries credentials or options, which process lists and logs would show; \
             give only s3://BUCKET/PREFIX",
        ));
    }
    if !is_name(bucket) {
        return Err(usage(
            "the S3 URL has no valid bucket; give s3://BUCKET/PREFIX, and set the server's address \
             as the endpoint",
        ));
    }
    let prefix = prefix.trim_end_matches('/');
    if prefix.starts_with('/') || key_of(Path::new(prefix)).is_err() {
        return Err(usage(
            "the prefix of the S3 URL has a control character, or a segment that is empty, `.` or \
             `..`; correct it",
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
        for url in [
            "bucket/a",
            "gs://bucket",
            "s3://",
            "s3:///a",
            "s3://host:9000/a",
            "s3://b//a",
            "s3://b/a/../c",
        ] {
            assert_eq!(parse(url).expect_err(url).kind(), ErrorKind::Invalid);
        }
    }

    #[test]
    fn bad_settings_are_refused_without_being_repeated() {
        let good = S3::new().keys("id-hidden", "secret-hidden").session_token("token-hidden");
        assert!(
            !format!("{good:?} {:?}", good.location("s3://b/p").expect("valid")).contains("hidden")
        );
        for bad in [
            S3::new(),
            good.clone().keys("id", "secret-hidden\n"),
            good.clone().endpoint("https://id:hidden@host"),
            good.clone().endpoint("hidden:9000"),
            good.clone().region("hidden/region"),
            good.clone().authorities("hidden"),
            good.clone().timeout(Duration::ZERO),
            good.clone().container("http://hidden.invalid/credentials"),
            good.clone().credentials_endpoint("hidden"),
            good.clone().encryption("hidden"),
            good.clone().encryption("sse-c"),
            good.clone().encryption("AES256").kms_key("hidden"),
            good.clone().customer_key("hidden=="),
        ] {
            let error = bad.location("s3://b/p").expect_err("malformed");
            assert!(
                error.kind() == ErrorKind::Config && !format!("{error:?}").contains("hidden"),
                "{error:?}"
            );
        }
    }

    proptest! {
        #[test]
        fn credentials_in_a_url_are_never_repeated(
            secret in "[A-Z0-9/+]{20,40}",
            rest in "[a-z/]{0,12}"
        ) {
            for url in [
                format!("s3://id:{secret}@bucket/{rest}"),
                format!("s3://bucket/{rest}?secret={secret}"),
            ] {
                let error = format!(
                    "{:?}",
                    S3::new().keys("id", "secret").location(&url).expect_err("refused")
                );
                prop_assert!(
                    error.contains("carries credentials") && !error.contains(&secret),
                    "{}",
                    error
                );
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
