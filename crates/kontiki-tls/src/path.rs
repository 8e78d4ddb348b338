//! Validates the certificates on one certification path: dates, purposes, path lengths, names and
//! critical extensions. The rules are those of `openssl verify -purpose sslserver` or `sslclient`,
//! and they also apply to the authorities in the trusted list. `tests/openssl.rs` compares this
//! module with OpenSSL. Each error text completes the sentence "the certificate ...".

use kontiki_types::access::relative_time;
use kontiki_types::limits::NAME_CONSTRAINT_CHECKS_MAX;
use x509_cert::Version;
use x509_cert::der::asn1::ObjectIdentifier;
use x509_cert::der::oid::db::rfc4519::COMMON_NAME;
use x509_cert::der::{Tag, Tagged as _};

use crate::names::{self, Constraints, Name, Verdict};
use crate::signature::check_curve_is_named;
use crate::x509::{self, Extensions, Parsed, oid, quoted};

const EMAIL_ADDRESS: ObjectIdentifier = oid("1.2.840.113549.1.9.1");
const CLIENT_AUTH: ObjectIdentifier = oid("1.3.6.1.5.5.7.3.2");
const SERVER_AUTH: ObjectIdentifier = oid("1.3.6.1.5.5.7.3.1");
/// The extended key usages that old authorities have in place of `serverAuth`.
const SERVER_GATED_CRYPTOGRAPHY: [ObjectIdentifier; 2] =
    [oid("1.3.6.1.4.1.311.10.3.3"), oid("2.16.840.1.113730.4.1")];

/// The bits of `keyUsage`.
const DIGITAL_SIGNATURE: u8 = 0x80;
const KEY_ENCIPHERMENT: u8 = 0x20;
const KEY_AGREEMENT: u8 = 0x08;
const KEY_CERT_SIGN: u8 = 0x04;
/// The bits of `nsCertType`.
const NETSCAPE_CLIENT: u8 = 0x80;
const NETSCAPE_SERVER: u8 = 0x40;
const NETSCAPE_AUTHORITY: u8 = 0x04;

/// The extensions that any certificate may mark as critical. `certificatePolicies` is among them
/// because every policy is accepted, so it restricts nothing.
const UNDERSTOOD: [ObjectIdentifier; 8] = [
    x509::ALT_NAMES.0,
    x509::BASIC_CONSTRAINTS.0,
    x509::EXTENDED_KEY_USAGE.0,
    x509::KEY_USAGE.0,
    x509::NAME_CONSTRAINTS.0,
    x509::NETSCAPE_TYPE.0,
    x509::REVOCATION_LISTS.0,
    oid("2.5.29.32"),
];
/// Policy mappings, policy constraints, `inhibitAnyPolicy` and `noCheck`. As in OpenSSL by default,
/// they are not evaluated, so only a certificate in the trusted list may mark them as critical.
const TOLERATED: [ObjectIdentifier; 4] =
    [oid("2.5.29.33"), oid("2.5.29.36"), oid("2.5.29.54"), oid("1.3.6.1.5.5.7.48.1.5")];
/// The extensions for IP address blocks and AS numbers (RFC 3779). A leaf must not have them,
/// because this module does not check them against those of the issuer.
const RESOURCES: [ObjectIdentifier; 2] = [oid("1.3.6.1.5.5.7.1.7"), oid("1.3.6.1.5.5.7.1.8")];
/// Marks a proxy certificate (RFC 3820).
const PROXY: ObjectIdentifier = oid("1.3.6.1.5.5.7.1.14");

/// Whether a certificate is presented by a server or by a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Usage {
    Server,
    Client,
}

/// A certification path, in which each certificate is signed by the next.
pub(crate) struct Path<'a> {
    /// The leaf is first.
    pub certificates: Vec<&'a Parsed>,
    /// The certificates from this position on are listed as trusted.
    pub first_listed: usize,
}

/// Rewrites an error about the certificate at `depth` as an error about the leaf.
pub(crate) fn about(depth: usize, certificate: &Parsed, why: &str) -> String {
    if depth == 0 {
        why.to_owned()
    } else {
        format!("depends on the authority {}, which {why}", certificate.shown())
    }
}

impl<'a> Path<'a> {
    pub(crate) fn last(&self) -> &'a Parsed {
        self.certificates[self.certificates.len() - 1]
    }

    /// Returns the earliest expiry of the path's certificates.
    pub(crate) fn expires_ms(&self) -> u64 {
        self.certificates.iter().map(|one| one.expires_ms).min().unwrap_or_default()
    }

    /// The authorities that have name constraints.
    pub(crate) fn constrained(&self) -> impl Iterator<Item = (&'a Parsed, &'a Constraints)> {
        self.certificates
            .iter()
            .skip(1)
            .filter_map(|&authority| Some((authority, authority.name_constraints()?)))
    }

    /// Checks that each certificate is already valid, and has not been expired for longer than
    /// `grace_ms`.
    pub(crate) fn check_dates(&self, now_ms: u64, grace_ms: u64) -> Result<(), String> {
        self.each(|_, one| {
            if now_ms >= one.expires_ms.saturating_add(grace_ms)
                || one.expires_ms < one.begins_ms.min(now_ms)
            {
                return Err(format!(
                    "expired {}; replace it",
                    relative_time(one.expires_ms, now_ms)
                ));
            }
            if now_ms < one.begins_ms {
                return Err(format!(
                    "becomes valid {}; check the clocks",
                    relative_time(one.begins_ms, now_ms)
                ));
            }
            Ok(())
        })
    }

    /// Checks everything except the dates.
    pub(crate) fn check(&self, usage: Usage) -> Result<(), String> {
        self.each(|depth, one| {
            let extensions = one.extensions.as_ref();
            let extensions = extensions.map_err(|name| {
                format!("has a malformed or repeated extension {name}; issue it again")
            })?;
            check_curve_is_named(one)?;
            self.check_critical(depth)?;
            if depth == 0 {
                self.check_leaf(extensions, usage)
            } else {
                self.check_authority(depth, extensions, usage)
            }
        })?;
        self.check_names()
    }

    fn each(&self, check: impl Fn(usize, &Parsed) -> Result<(), String>) -> Result<(), String> {
        self.certificates
            .iter()
            .enumerate()
            .try_for_each(|(depth, one)| check(depth, one).map_err(|why| about(depth, one, &why)))
    }

    fn check_critical(&self, depth: usize) -> Result<(), String> {
        for extension in self.certificates[depth]
            .certificate
            .tbs_certificate()
            .extensions()
            .into_iter()
            .flatten()
        {
            let id = extension.extn_id;
            if id == PROXY || depth == 0 && RESOURCES.contains(&id) {
                return Err(format!(
                    "has the extension {id}, which is not supported; issue it without"
                ));
            }
            let is_tolerated =
                depth >= self.first_listed && (TOLERATED.contains(&id) || RESOURCES.contains(&id));
            if extension.critical && !UNDERSTOOD.contains(&id) && !is_tolerated {
                return Err(format!(
                    "has the critical extension {id}, which is not supported; issue it without"
                ));
            }
        }
        Ok(())
    }

    fn check_leaf(&self, extensions: &Extensions, usage: Usage) -> Result<(), String> {
        if self.first_listed > 0
            && extensions.basic_constraints.as_ref().is_some_and(|basic| basic.ca)
        {
            return Err("is a CA certificate; issue one with basicConstraints CA:FALSE".to_owned());
        }

        let (role, remedy, key_usage, netscape_type) = match usage {
            Usage::Server => (
                "server",
                "a node needs one with extendedKeyUsage serverAuth",
                DIGITAL_SIGNATURE | KEY_AGREEMENT | KEY_ENCIPHERMENT,
                NETSCAPE_SERVER,
            ),
            Usage::Client => (
                "client",
                "a user needs one with extendedKeyUsage clientAuth, a node one that --node-names \
                 covers",
                DIGITAL_SIGNATURE | KEY_AGREEMENT,
                NETSCAPE_CLIENT,
            ),
        };
        if !is_for(extensions, usage) {
            return Err(format!("is not for a {role}; {remedy}"));
        }

        if extensions.key_usage.is_some_and(|bits| bits & key_usage == 0) {
            return Err(format!(
                "has a keyUsage that does not allow a TLS {role}; issue it with digitalSignature"
            ));
        }
        if extensions.netscape_type.is_some_and(|bits| bits & netscape_type == 0) {
            return Err(format!(
                "has an nsCertType without `{role}`; issue it without that extension"
            ));
        }
        Ok(())
    }

    fn check_authority(
        &self,
        depth: usize,
        extensions: &Extensions,
        usage: Usage,
    ) -> Result<(), String> {
        let authority = self.certificates[depth];
        let is_version_1_root = authority.certificate.tbs_certificate().version() == Version::V1
            && authority.claims_self_signature();

        // OpenSSL accepts a root without `basicConstraints` as an authority if it has `keyUsage` or
        // an authority bit in `nsCertType`. That is safe if a certificate below the root is in the
        // trusted list, because that certificate is trusted on its own.
        let has_hint = extensions.key_usage.is_some()
            || extensions.netscape_type.is_some_and(|bits| bits & NETSCAPE_AUTHORITY != 0);
        let is_old_root =
            has_hint && depth > self.first_listed && depth + 1 == self.certificates.len();
        if !extensions
            .basic_constraints
            .as_ref()
            .map_or(is_version_1_root || is_old_root, |basic| basic.ca)
        {
            return Err("may not sign certificates, as it lacks basicConstraints CA:TRUE; use \
                        another authority"
                .to_owned());
        }

        if extensions.key_usage.is_some_and(|bits| bits & KEY_CERT_SIGN == 0) {
            return Err(
                "may not sign certificates, as its keyUsage lacks keyCertSign; use another \
                 authority"
                    .to_owned(),
            );
        }

        if !is_for(extensions, usage) {
            let (whom, needed) = if usage == Usage::Server {
                ("servers", "serverAuth")
            } else {
                ("clients", "clientAuth")
            };
            return Err(format!(
                "may not certify {whom}, as its extendedKeyUsage lacks {needed}; use another \
                 authority"
            ));
        }

        // Self-issued certificates, which an authority uses for key rollover, do not count towards
        // the path length (RFC 5280, 6.1.4).
        let below = self.certificates[1..depth].iter().filter(|one| !one.is_issued_by(one)).count();
        match extensions.basic_constraints.as_ref().and_then(|basic| basic.path_len_constraint) {
            Some(most) if below > usize::from(most) => Err(format!(
                "has a path length of {most}, but the number of authorities below it is {below}; \
                 use an authority further up"
            )),
            _ => Ok(()),
        }
    }

    fn check_names(&self) -> Result<(), String> {
        let subtrees: usize =
            self.constrained().map(|(_, constraints)| constraints.subtrees()).sum();
        if self.constrained().next().is_none() {
            return Ok(());
        }
        let most = NAME_CONSTRAINT_CHECKS_MAX / self.certificates.len();
        self.each(|depth, one| {
            let mut above = self.certificates[depth + 1..]
                .iter()
                .filter_map(|above| Some((above, above.name_constraints()?)))
                .peekable();
            if above.peek().is_none() || depth > 0 && one.is_issued_by(one) {
                return Ok(());
            }
            let names = constrained_names(one, depth == 0)?;
            if names.len().saturating_mul(subtrees) > most {
                return Err(format!(
                    "has {} names, too many to compare with {subtrees} name constraints; issue it \
                     with fewer",
                    names.len()
                ));
            }
            above.try_for_each(|(authority, constraints)| {
                names
                    .iter()
                    .try_for_each(|name| check_verdict(constraints.judge(name), name, authority))
            })
        })
    }
}

/// Returns an error text if the verdict of an authority's name constraints is a rejection.
pub(crate) fn check_verdict(
    verdict: Verdict,
    name: &Name,
    authority: &Parsed,
) -> Result<(), String> {
    let how = match verdict {
        Verdict::Permitted | Verdict::Unconstrained => return Ok(()),
        Verdict::NotPermitted => "is not permitted by",
        Verdict::Excluded => "is excluded by",
        Verdict::Incomparable => "cannot be compared with",
    };
    Err(format!(
        "names {}, which {how} the name constraints of the authority {}; use another name or \
         authority",
        quoted(&name.to_string()),
        authority.shown()
    ))
}

/// Returns whether the extended key usage extension, if present, allows `usage`.
pub(crate) fn is_for(extensions: &Extensions, usage: Usage) -> bool {
    let allows = |id: &ObjectIdentifier| match usage {
        Usage::Server => *id == SERVER_AUTH || SERVER_GATED_CRYPTOGRAPHY.contains(id),
        Usage::Client => *id == CLIENT_AUTH,
    };
    extensions.extended_key_usage.as_ref().is_none_or(|all| all.iter().any(allows))
}

/// Returns the names to which name constraints apply: the subject, its email addresses and the
/// alternative names. For a leaf without a DNS name, the result also includes each common name that
/// is a host name.
fn constrained_names(certificate: &Parsed, is_leaf: bool) -> Result<Vec<Name>, String> {
    let subject = certificate.certificate.tbs_certificate().subject();
    let mut all = certificate.alt_names.clone();
    let has_host_in_subject = is_leaf && !all.iter().any(|name| matches!(name, Name::Dns(_)));
    let malformed = || {
        "has a malformed subject, which cannot be compared with name constraints; issue it again"
            .to_owned()
    };
    for attribute in subject.iter() {
        let text = names::text(&attribute.value).filter(|text| !text.contains('\0'));
        if attribute.oid == EMAIL_ADDRESS {
            all.push(Name::Email(
                text.filter(|_| attribute.value.tag() == Tag::Ia5String).ok_or_else(malformed)?,
            ));
        } else if attribute.oid == COMMON_NAME && has_host_in_subject {
            let text = text.ok_or_else(malformed)?;
            all.extend(names::is_host_name(&text).then(|| Name::Dns(text.to_ascii_lowercase())));
        }
    }
    all.extend(
        (!subject.is_empty())
            .then(|| Name::Directory(certificate.subject.clone(), subject.to_string())),
    );
    Ok(all)
}
