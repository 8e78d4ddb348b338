//! Finds out which cluster a node belongs to, and creates one if there is none.

pub(crate) mod belonging;
pub(crate) mod bootstrap;
mod expected;
pub(crate) mod founding;
pub(crate) mod own_address;
pub(crate) mod restored;
pub(crate) mod rivals;
