//! Code as it could be written for version 0.1.5. It uses what that version added, and only has to compile.

use kontiki::Fault;

const _: &str = Fault::DAMAGE_ADVICE;
const _: fn(&std::io::Error) -> bool = Fault::is_out_of_space;
const _: &str = kontiki_types::problem::code::REPLICA_DIVERGED;
