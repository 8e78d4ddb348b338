//! What the leader of the system partition needs for any decision: a survey, a conditional write
//! and an audit row.

pub(crate) mod audit;
pub(crate) mod survey;
pub(crate) mod system_write;
