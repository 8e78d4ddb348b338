//! Names the stores that are compared.

/// The stores that are compared.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Node,
    /// A node without threads of its own.
    SharedRuntime,
    RocksDb,
    Sqlite,
    Redb,
    Fjall,
}

impl Kind {
    /// Returns the kinds that this build has.
    pub(super) fn all() -> Vec<Self> {
        let mut all = vec![Self::Node, Self::SharedRuntime, Self::RocksDb];
        if cfg!(feature = "peers") {
            all.extend([Self::Sqlite, Self::Redb, Self::Fjall]);
        }
        all
    }

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Node => "Kontiki",
            Self::SharedRuntime => "Kontiki on a shared runtime",
            Self::RocksDb => "RocksDB",
            Self::Sqlite => "SQLite",
            Self::Redb => "redb",
            Self::Fjall => "fjall",
        }
    }
}
