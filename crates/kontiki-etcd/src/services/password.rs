//! Hashes and verifies passwords with bcrypt, as etcd does. Hashing takes tens of milliseconds, so
//! `hash` and `matches` must not run on a thread of the async runtime.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use bcrypt::HashParts;
use kontiki_types::logins::Password;
use tonic::Status;

/// The bcrypt cost of new hashes, which is etcd's default.
const COST: u32 = 10;
/// The bcrypt costs that are accepted in hashes from clients. Each increment doubles the time of a
/// login.
const COSTS: std::ops::RangeInclusive<u32> = 4..=14;
/// bcrypt uses only this many bytes of a password, and ignores the rest.
const BYTES_MAX: usize = 72;

fn is_usable(hash: &str) -> bool {
    hash.parse::<HashParts>().is_ok_and(|parts| COSTS.contains(&parts.get_cost()))
}

/// Checks that a new password is short enough for bcrypt to use all of it.
pub(crate) fn check(password: &str) -> Result<(), Status> {
    if password.len() > BYTES_MAX {
        let bytes = password.len();
        return Err(Status::invalid_argument(format!(
            "kontiki: the password has {bytes} bytes, the limit is {BYTES_MAX}; shorten it"
        )));
    }
    Ok(())
}

/// Hashes a password with a random salt. Blocking.
pub(crate) fn hash(password: &str) -> Result<Password, Status> {
    let hashed = bcrypt::hash(password, COST).map(Password::Bcrypt);
    hashed.map_err(|error| {
        Status::internal(format!("kontiki: the password cannot be hashed: {error:?}"))
    })
}

/// Parses the field `hashedPassword`, which is a bcrypt hash in base64.
pub(crate) fn supplied(hashed: &str) -> Result<Password, Status> {
    let hash = BASE64_STANDARD.decode(hashed).ok().and_then(|bytes| String::from_utf8(bytes).ok());
    hash.filter(|hash| is_usable(hash)).map(Password::Bcrypt).ok_or_else(|| {
        let least = COSTS.start();
        let most = COSTS.end();
        Status::invalid_argument(format!(
            "kontiki: hashedPassword is not valid; give a bcrypt hash of cost {least} to {most}, \
             in base64"
        ))
    })
}

/// Returns whether `given` is the stored password. The check takes just as long if no password is
/// stored, so that its duration does not reveal which users exist. Blocking.
pub(crate) fn matches(stored: &Password, given: &str) -> bool {
    match stored {
        Password::Bcrypt(hash) if is_usable(hash) => bcrypt::verify(given, hash).unwrap_or(false),
        _ => {
            drop(std::hint::black_box(hash(given)));
            false
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_supplied_hash_is_taken_unless_it_is_malformed_or_too_costly() {
        let cheap = bcrypt::hash("pw", 4).unwrap().replacen("$2b$", "$2a$", 1);
        let stored = supplied(&BASE64_STANDARD.encode(&cheap)).unwrap();
        assert!(
            matches(&stored, "pw") && !matches(&stored, "pw2") && !matches(&Password::Unset, "")
        );
        for wrong in [
            BASE64_STANDARD.encode(cheap.replacen("$04$", "$31$", 1)),
            BASE64_STANDARD.encode("pw"),
            cheap,
        ] {
            assert!(supplied(&wrong).unwrap_err().message().contains("cost 4 to 14"));
        }
        assert!(check(&"p".repeat(72)).is_ok() && check(&"p".repeat(73)).is_err());
    }
}
