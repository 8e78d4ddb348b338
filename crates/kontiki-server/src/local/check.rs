//! The calls of [`Local`] for replica checks.

use std::time::Duration;

use kontiki_types::CallError;
use kontiki_types::access::Need;
use kontiki_types::check::{CheckCall, CheckReply};

use super::Local;
use crate::cluster::replicas::checks::page;
use crate::cluster::replicas::checks::span::{self, Pace};

impl Local {
    pub(super) async fn check_now(
        &self,
        call: CheckCall,
        timeout: Duration,
    ) -> Result<CheckReply, CallError> {
        match call {
            CheckCall::Span { route, from, discard_diverged } => {
                self.authorize("Diagnostics/CheckSpan", Need::Admin)?;
                // Concurrent checks of one partition would interrupt each other.
                let _one_at_a_time = self.this.replicas.requested_check.lock().await;
                let group = self.group(route).await?;
                let span = span::check(
                    &self.this,
                    &group,
                    from,
                    Pace::on_request(timeout, discard_diverged),
                )
                .await;
                self.of_whole(&group, route, span).map(CheckReply::Span)
            }
            CheckCall::Page(request) => {
                self.authorize("Diagnostics/CheckPage", Need::Node)?;
                page::read(&self.this, request).await.map(CheckReply::Page)
            }
        }
    }
}
