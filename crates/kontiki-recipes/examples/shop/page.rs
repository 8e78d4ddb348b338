//! The shop's web page, and the state that it displays. Every process serves both, and the page
//! switches to another process when one fails.

use std::sync::Arc;

use axum::Router;
use axum::extract::State;
use axum::http::StatusCode;
use axum::http::header::{ACCESS_CONTROL_ALLOW_ORIGIN, CONTENT_TYPE};
use axum::response::{Html, IntoResponse};
use axum::routing::get;
use kontiki_client::{Client, ScanOptions};
use kontiki_recipes::{Instance, JobError, Leader, Live, Registry, Watched};
use serde_json::json;
use tokio::net::TcpListener;

use crate::{Menu, Receipt, SERVED, Shop, taken};

struct Page {
    name: String,
    client: Client,
    menu: Watched<Menu>,
    leader: Live<Option<Leader>>,
    tills: Live<Vec<Instance>>,
    pages: Live<Vec<Instance>>,
}

pub(crate) async fn serve(
    port: TcpListener,
    shop: &Shop,
    registry: &Registry,
) -> Result<(), JobError> {
    let page = Page {
        name: shop.name.clone(),
        client: shop.client.clone(),
        menu: shop.menu.clone(),
        leader: shop.election.follow().await?,
        tills: registry.resolve("till").await?,
        pages: registry.resolve("shop-page").await?,
    };
    let routes =
        Router::new().route("/", get(Html(include_str!("page.html")))).route("/state", get(state));
    Ok(axum::serve(port, routes.with_state(Arc::new(page))).await?)
}

async fn state(State(page): State<Arc<Page>>) -> impl IntoResponse {
    let json = page.state().await.map(|json| ([(CONTENT_TYPE, "application/json")], json));
    (
        [(ACCESS_CONTROL_ALLOW_ORIGIN, "*")],
        json.map_err(|error| (StatusCode::SERVICE_UNAVAILABLE, error.to_string())),
    )
}

impl Page {
    async fn state(&self) -> Result<String, JobError> {
        let rows =
            self.client.scan(ScanOptions::prefix(SERVED).reverse().limit(20)).fetch().await?;
        let served: Vec<Receipt> =
            rows.iter().filter_map(|row| serde_json::from_slice(&row.value).ok()).collect();
        let taken = taken(&self.client).await?;
        // Sent as a string, because a term number is too large for a JavaScript number.
        let leader = |leader: Leader| {
            json!({
                "name": String::from_utf8_lossy(&leader.value),
                "term": leader.number.to_string(),
            })
        };
        let state = json!({
            "from": self.name,
            "leader": self.leader.now().map(leader),
            "tills": self.tills.now(),
            "pages": self.pages.now(),
            "menu": *self.menu.get(),
            "menu_problem": self.menu.problem().map(|problem| problem.to_string()),
            "taken": taken,
            "served": served,
        });
        Ok(state.to_string())
    }
}
