//! Lists the two-phase commits in progress, for operators.

use kontiki_types::txn::TxnStatus;
use kontiki_types::{Error, NodeId};

use super::Client;
use crate::endpoint::request::ListTransactions;

/// Two-phase commits.
impl Client {
    /// Lists the transactions in progress in the partitions that each member leads, ordered by node
    /// id.
    pub async fn transactions(
        &self,
    ) -> Result<Vec<(NodeId, Result<Vec<TxnStatus>, Error>)>, Error> {
        let map = self.refresh_map().await?;
        Ok(self.ask_members(&map, ListTransactions).await)
    }
}
