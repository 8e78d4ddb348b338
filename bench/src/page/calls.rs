//! The calls that are measured, and what each is compared with.

use clap::ValueEnum;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub(super) enum Call {
    StalePage,
    Transaction,
    Page,
    StaleRow,
    Row,
    Put,
    PutAndStaleRow,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Baseline {
    SqlPage,
    SqlRow,
    SqlPut,
    /// One byte over TCP and back.
    Tcp,
    /// [`Call::Put`] in the same place.
    OwnPut,
}

impl Call {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::StalePage => "page, stale",
            Self::Transaction => "page in a transaction",
            Self::Page => "page, each read linearizable",
            Self::StaleRow => "row by key, stale",
            Self::Row => "row by key",
            Self::Put => "put of a key",
            Self::PutAndStaleRow => "put, and then a stale row",
        }
    }

    pub(super) fn baseline(self) -> Baseline {
        match self {
            Self::StalePage | Self::Transaction | Self::Page => Baseline::SqlPage,
            Self::StaleRow => Baseline::SqlRow,
            Self::Row => Baseline::Tcp,
            Self::Put => Baseline::SqlPut,
            Self::PutAndStaleRow => Baseline::OwnPut,
        }
    }

    /// Returns the longest time for an embedded caller, as a multiple of the baseline.
    pub(super) fn target(self) -> Option<f64> {
        match self {
            Self::StalePage => Some(1.0),
            Self::Transaction => Some(3.0),
            Self::StaleRow => Some(0.05),
            Self::Row => Some(4.0),
            Self::PutAndStaleRow => Some(1.3),
            Self::Page | Self::Put => None,
        }
    }
}

impl Baseline {
    pub(super) fn unit(self) -> &'static str {
        match self {
            Self::SqlPage | Self::SqlRow | Self::SqlPut => "times PostgreSQL",
            Self::Tcp => "times a TCP round trip",
            Self::OwnPut => "times the put",
        }
    }
}
