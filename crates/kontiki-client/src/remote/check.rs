//! The calls of replica checks.

use std::time::Duration;

use kontiki_proto::v1::diagnostics_client::DiagnosticsClient;
use kontiki_proto::{convert, v1};
use kontiki_types::check::{CheckCall, CheckReply};
use kontiki_types::{CallError, encoding};

use super::Remote;
use crate::endpoint::Answer;

impl Remote {
    pub(super) fn send_check(&self, call: CheckCall, timeout: Duration) -> Answer<CheckReply> {
        let this = self.clone();
        let mut node = DiagnosticsClient::new(self.node.channel.clone());
        Box::pin(async move {
            match call {
                CheckCall::Span { route, from, discard_diverged } => {
                    let wire = v1::CheckSpanRequest {
                        route: Some(convert::route_to(route)),
                        from,
                        discard_diverged,
                    };
                    let request = this.request(wire, timeout);
                    Ok(CheckReply::Span(
                        this.call(timeout, false, node.check_span(request))
                            .await?
                            .into_inner()
                            .into(),
                    ))
                }
                CheckCall::Page(page) => {
                    let wire = v1::CheckPageRequest {
                        page: encoding::encode(&page).into(),
                        stops: page.stops,
                        releases: page.releases,
                    };
                    let request = this.request(wire, timeout);
                    let reply = encoding::decode(
                        &this
                            .call(timeout, false, node.check_page(request))
                            .await?
                            .into_inner()
                            .reply,
                    );
                    reply.map(CheckReply::Page).map_err(|error| {
                        CallError::unavailable(format!("the reply does not parse: {error}"))
                    })
                }
            }
        })
    }
}
