//! Users, their rights, and the reports of access control.

//   connection ── Proof ──┐
//   forwarded ── OnBehalf ┴─> Policy::identify ──> Subject ── check(Need) ──> allowed | Denied
//                               ^
//   AccessChange ──> Rules ─────┘

mod caller;
mod change;
mod grant;
pub(crate) mod logins;
mod need;
mod policy;
mod protected;
mod report;
mod rules;

pub use caller::{ANONYMOUS, Caller, Fingerprint, OnBehalf, Proof, ROOT, check_user_name};
pub use change::AccessChange;
pub use grant::{Grant, Right};
pub use need::Need;
pub use policy::{Facts, Policy, Subject};
pub use report::{
    AccessStatus, AuditRow, EXPIRY_WARNING_MS, Keyless, Refusal, Refusals, Users, relative_time,
};
pub use rules::{
    AuthorityId, Mode, Rules, RulesHead, User, UserKey, authorities_of, set_authorities,
};

#[cfg(test)]
mod tests;
