//! Adapts the signed requests of `object_store` to a bucket: uploads get a checksum, and listings
//! lose their odd keys.
//!
//! A bucket with Object Lock refuses an upload without a checksum. `object_store` can send only the
//! `x-amz-checksum-` headers, which several compatible servers refuse, whereas `Content-MD5` has
//! always been part of the protocol.

use std::fmt;

use async_trait::async_trait;
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use md5::{Digest as _, Md5};
use object_store::aws::{AwsAuthorizer, AwsCredentialProvider};
use object_store::client::{
    HttpClient, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpResponseBody, HttpService,
};
use reqwest::Method;

use super::listing::without_odd_keys;

/// The number of bytes that are hashed before the runtime's other tasks get a turn.
const HASHED_AT_ONCE: usize = 256 * 1024;

pub(super) struct Signed {
    pub inner: HttpClient,
    pub credentials: AwsCredentialProvider,
    pub region: String,
}

impl fmt::Debug for Signed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Signed")
    }
}

impl Signed {
    /// Adds `Content-MD5`, and signs the request again, so that the signature covers that header.
    async fn add_checksum(
        &self,
        request: &mut HttpRequest,
    ) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
        let body = HttpResponseBody::new(request.body().clone()).bytes().await?;
        let mut sum = Md5::new();
        for piece in body.chunks(HASHED_AT_ONCE) {
            sum.update(piece);
            tokio::task::yield_now().await;
        }
        request
            .headers_mut()
            .insert("content-md5", BASE64_STANDARD.encode(sum.finalize()).parse()?);
        let sha256 = request.headers().get("x-amz-content-sha256").map(hex::decode).transpose()?;
        let credential = self.credentials.get_credential().await?;
        Ok(AwsAuthorizer::new(&credential, "s3", &self.region)
            .try_authorize(request, sha256.as_deref())?)
    }
}

#[async_trait]
impl HttpService for Signed {
    async fn call(&self, mut request: HttpRequest) -> Result<HttpResponse, HttpError> {
        if request.method() == Method::PUT {
            self.add_checksum(&mut request)
                .await
                .map_err(|error| HttpError::new_boxed(HttpErrorKind::Unknown, error))?;
        }
        let is_listing = request.uri().query().is_some_and(|query| query.contains("list-type="));
        let (head, mut body) = self.inner.execute(request).await?.into_parts();
        if is_listing {
            body = without_odd_keys(&String::from_utf8_lossy(&body.bytes().await?)).into();
        }
        Ok(HttpResponse::from_parts(head, body))
    }
}
