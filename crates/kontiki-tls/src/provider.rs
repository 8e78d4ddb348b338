//! Chooses the crypto provider, with which rustls encrypts records and exchanges keys.
//!
//! 1. With the feature `aws-lc-rs`, it is rustls's own. That cannot be a default, because features
//!    are shared with the host: a second provider feature beside the host's makes each of the
//!    host's calls of `ClientConfig::builder()` panic.
//! 2. Otherwise it is Graviola, which is a separate crate and needs no such feature.
//! 3. On a processor that Graviola does not support, it is the host's default provider.
//!
//! This crate's tests prefer Graviola, because the program enables the feature for all other tests
//! of the workspace.

#[cfg(any(target_arch = "x86_64", target_arch = "aarch64"))]
mod graviola;
pub(crate) mod keys;

use std::sync::{Arc, LazyLock};

use kontiki_types::Error;
use rustls::crypto::CryptoProvider;

use crate::line::config;

/// Returns the provider of every TLS configuration. Fails with `ErrorKind::Config` if there is
/// none.
pub(crate) fn provider() -> Result<Arc<CryptoProvider>, Error> {
    #[cfg(all(feature = "aws-lc-rs", not(test)))]
    {
        static RUSTLS: LazyLock<Arc<CryptoProvider>> =
            LazyLock::new(|| Arc::new(rustls::crypto::aws_lc_rs::default_provider()));
        Ok(RUSTLS.clone())
    }
    #[cfg(not(all(feature = "aws-lc-rs", not(test))))]
    provider_of_default_features()
}

/// Returns the provider that a build without the feature `aws-lc-rs` uses.
pub(crate) fn provider_of_default_features() -> Result<Arc<CryptoProvider>, Error> {
    static BUILT_IN: LazyLock<Option<Arc<CryptoProvider>>> =
        LazyLock::new(|| built_in().map(Arc::new));

    BUILT_IN.clone().or_else(|| CryptoProvider::get_default().cloned()).ok_or_else(|| {
        config(
            "the default crypto provider for TLS does not support this processor; enable Kontiki's \
             cargo feature `aws-lc-rs`, or first call rustls's `CryptoProvider::install_default`",
        )
    })
}

/// Makes the provider the default of the process, unless it has one. Only a program may do so, for
/// libraries that take no other.
pub fn install_default_provider() -> Result<(), Error> {
    let _already_installed = CryptoProvider::clone(&*provider()?).install_default();
    Ok(())
}

#[allow(unreachable_code, reason = "which choices exist depends on the build")]
fn built_in() -> Option<CryptoProvider> {
    #[cfg(any(target_arch = "x86_64", target_arch = "aarch64"))]
    if ::graviola::util::is_cpu_supported() {
        return Some(graviola::provider());
    }

    // The tests must run on any processor.
    #[cfg(any(test, feature = "aws-lc-rs"))]
    return Some(rustls::crypto::aws_lc_rs::default_provider());

    None
}
