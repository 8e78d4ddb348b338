//! Builds the certification paths from a certificate to the listed (trusted) authorities. The
//! `path` module then checks the constraints on each path.
//!
//! ```text
//!   leaf ── intermediates that the peer has sent ── a trusted CA ── the trusted CAs above it
//! ```
//!
//! As in OpenSSL, an issuer from the trusted list is preferred to an issuer that the peer sent, and
//! a path continues for as long as its issuers are in that list. The path need not reach a root,
//! because an intermediate authority may be trusted without its root.
//!
//! webpki cannot do this work. It keeps only the name and key of a listed authority, cannot read
//! version 1 certificates, ignores key usage, and does not report which certificate it rejected.

use kontiki_types::limits::CHAIN_SIGNATURES_MAX;

use crate::issue::AUTHORITY_NAME;
use crate::path::{Path, about};
use crate::signature::{Algorithms, check_key, is_signed_by};
use crate::x509::Parsed;

/// Returns all certification paths from `leaf`, or an error if there is none. The error text
/// completes the sentence "the certificate ...".
pub(crate) fn paths<'a>(
    leaf: &'a Parsed,
    sent: &'a [Parsed],
    listed: &'a [Parsed],
    algorithms: Algorithms,
) -> Result<Vec<Path<'a>>, String> {
    check_key(leaf, algorithms)?;
    let mut search =
        Search { sent, listed, algorithms, signatures: 0, found: Vec::new(), refusal: None };
    let is_listed = listed.iter().any(|authority| authority.certificate == leaf.certificate);
    let finished =
        search.extend(Path { certificates: vec![leaf], first_listed: usize::from(!is_listed) });
    if search.found.is_empty() {
        Err(finished.err().or(search.refusal).unwrap_or_else(|| untrusted(leaf)))
    } else {
        Ok(search.found)
    }
}

struct Search<'a> {
    sent: &'a [Parsed],
    listed: &'a [Parsed],
    algorithms: Algorithms,
    /// The number of signatures checked so far.
    signatures: usize,
    found: Vec<Path<'a>>,
    /// The reason why the first failed path was rejected.
    refusal: Option<String>,
}

impl<'a> Search<'a> {
    /// Finds all paths that begin with `path`. Fails if the search needs too many signature checks.
    fn extend(&mut self, path: Path<'a>) -> Result<(), String> {
        let depth = path.certificates.len() - 1;
        let last = path.last();
        let is_listed = path.first_listed <= depth;
        let mut obstacle = None;
        let mut issuers = self.issuers(&path, self.listed, &mut obstacle)?;
        let mut first_listed = path.first_listed;
        if issuers.is_empty() && is_listed {
            self.found.push(path);
            return Ok(());
        }

        if issuers.is_empty() {
            issuers = self.issuers(&path, self.sent, &mut obstacle)?;
            first_listed += 1;
        }

        if issuers.is_empty() && self.refusal.is_none() {
            // If the peer sent an untrusted root, the error is reported for the certificate below
            // it, and names the root as its issuer.
            let depth = if obstacle.is_none() && last.is_issued_by(last) {
                depth.saturating_sub(1)
            } else {
                depth
            };
            self.refusal = Some(about(
                depth,
                path.certificates[depth],
                &obstacle.unwrap_or_else(|| untrusted(last)),
            ));
        }

        for issuer in issuers {
            self.extend(Path {
                certificates: [path.certificates.as_slice(), &[issuer]].concat(),
                first_listed,
            })?;
        }
        Ok(())
    }

    /// Returns the candidates that issued the last certificate of a path. If a candidate has the
    /// right name but is rejected, `obstacle` is set to the reason.
    fn issuers(
        &mut self,
        path: &Path<'a>,
        candidates: &'a [Parsed],
        obstacle: &mut Option<String>,
    ) -> Result<Vec<&'a Parsed>, String> {
        let last = path.last();
        let mut issuers = Vec::new();
        let is_listed = path.first_listed < path.certificates.len();
        if is_listed && last.claims_self_signature() {
            return Ok(issuers);
        }

        for issuer in candidates.iter().filter(|issuer| last.is_issued_by(issuer)) {
            if path
                .certificates
                .iter()
                .chain(&issuers)
                .any(|known| known.certificate == issuer.certificate)
            {
                continue;
            }

            self.signatures += 1;
            if self.signatures > CHAIN_SIGNATURES_MAX {
                return Err(format!(
                    "needs more than {CHAIN_SIGNATURES_MAX} signatures to be checked; remove the \
                     certificates that it does not depend on from its file"
                ));
            }

            // A certificate in the trusted list is accepted regardless of its signature algorithm.
            // The certificate is trusted on its own, and its issuer is needed only for the
            // constraints that the issuer adds.
            match is_signed_by(last, issuer, self.algorithms)
                .or_else(|why| if is_listed { Ok(true) } else { Err(why) })
            {
                Ok(true) if last.claims_self_signature() => {
                    *obstacle = Some(
                        "has the same subject as its issuer, so it looks self-signed; issue it \
                         with another"
                            .to_owned(),
                    );
                }
                Ok(true) if !last.identifies(issuer) => {
                    *obstacle = Some(format!(
                        "has an authorityKeyIdentifier for another certificate of {} than the one \
                         that is given; issue it again",
                        issuer.shown()
                    ));
                }
                Ok(true) => issuers.push(issuer),
                Ok(false) => {
                    obstacle.get_or_insert_with(|| {
                        format!(
                            "is signed by {}, which is not trusted: the known authority of that \
                             name has another key; {REMEDY}",
                            issuer.shown()
                        )
                    });
                }
                Err(why) => *obstacle = Some(why),
            }
        }

        Ok(issuers)
    }
}

const REMEDY: &str = "use the secret, token or authority of this cluster";

fn untrusted(certificate: &Parsed) -> String {
    let issuer = certificate.shown_issuer();
    if certificate.is_issued_by(certificate) || issuer.contains(AUTHORITY_NAME) {
        return format!("is signed by {issuer}, which is not trusted; {REMEDY}");
    }
    format!(
        "is signed by {issuer}, which is not trusted; if that is an intermediate authority, append \
         its certificate to the certificate's file, and otherwise {REMEDY}"
    )
}
