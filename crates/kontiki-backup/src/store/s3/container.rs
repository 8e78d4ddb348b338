//! The requests for the credentials of a container. `object_store` supports only a token in a file
//! without a line break, whereas agents also use a token in a variable, or none.

use std::fmt;
use std::net::IpAddr;
use std::path::PathBuf;

use async_trait::async_trait;
use kontiki_types::Error;
use object_store::client::{
    HttpClient, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
};
use reqwest::Url;
use reqwest::header::{AUTHORIZATION, HeaderValue};

use super::config;
use crate::blocking::blocking;
use crate::store::Location;

/// The hosts other than loopback addresses that AWS's tools ask without TLS. The addresses are
/// those of the agents of ECS and EKS.
const PLAIN_HOSTS: [&str; 4] = ["localhost", "169.254.170.2", "169.254.170.23", "fd00:ec2::23"];

/// Returns whether credentials may be fetched from a URL.
pub(super) fn is_allowed(url: &Url) -> bool {
    let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
    let is_local = PLAIN_HOSTS.contains(&host)
        || host.parse::<IpAddr>().is_ok_and(|address| address.is_loopback());
    (is_local || url.scheme() == "https") && !url.authority().contains('@')
}

/// The token that an agent requires.
#[derive(Clone)]
pub(super) enum Token {
    Text(String),
    File(PathBuf),
}

impl Token {
    async fn header(self) -> Result<HeaderValue, Error> {
        let bytes = match self {
            Self::Text(text) => text.into_bytes(),
            Self::File(path) => {
                let file = Location::directory(path);
                blocking(move || {
                    file.read()?.ok_or_else(|| {
                        config(format!("the container's token file {file} is missing"))
                    })
                })
                .await?
            }
        };
        let mut header = HeaderValue::from_bytes(bytes.trim_ascii())
            .map_err(|_| config("the container's token is not one line of text"))?;
        header.set_sensitive(true);
        Ok(header)
    }
}

/// Adds the token to each request.
pub(super) struct Agent {
    pub inner: HttpClient,
    pub token: Option<Token>,
}

impl fmt::Debug for Agent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Agent")
    }
}

#[async_trait]
impl HttpService for Agent {
    async fn call(&self, mut request: HttpRequest) -> Result<HttpResponse, HttpError> {
        request.headers_mut().remove(AUTHORIZATION);
        if let Some(token) = self.token.clone() {
            let header = token
                .header()
                .await
                .map_err(|error| HttpError::new(HttpErrorKind::Unknown, error))?;
            request.headers_mut().insert(AUTHORIZATION, header);
        }
        self.inner.execute(request).await
    }
}
