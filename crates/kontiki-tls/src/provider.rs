//! Chooses the crypto provider, which connects rustls to the cryptography of aws-lc-rs.
//!
//! The feature `aws-lc-rs` selects rustls's own provider. It cannot be a default, because features are shared with the host: if
//! the host uses rustls's feature `ring`, a second one makes each of its calls of `ClientConfig::builder()` panic. rustls 0.24
//! publishes its provider as a separate crate, which can then replace the fallback.
//!
//! This crate's tests always use the fallback, because the program enables the feature for all other tests of the workspace.

#[cfg(any(test, not(feature = "aws-lc-rs")))]
mod fallback;

use std::sync::{Arc, LazyLock};

use rustls::crypto::CryptoProvider;
#[cfg(all(not(test), feature = "aws-lc-rs"))]
use rustls::crypto::aws_lc_rs::default_provider;

#[cfg(any(test, not(feature = "aws-lc-rs")))]
use self::fallback::default_provider;

/// Returns the provider of every TLS configuration.
pub(crate) fn provider() -> Arc<CryptoProvider> {
    static SHARED: LazyLock<Arc<CryptoProvider>> = LazyLock::new(|| Arc::new(default_provider()));
    SHARED.clone()
}
