//! A remote client that writes throughout the deployments, and the final check of the data and of
//! the list of problems.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use kontiki_client::admin::Severity;
use kontiki_client::{Client, ClientOptions, Error};
use kontiki_testing::machines::Ended;
use kontiki_types::problem::code;
use tokio::time::sleep;

use super::names::{Names, SERVICE};
use super::plan::Plan;

const CALL_TIMEOUT: Duration = Duration::from_secs(3);
const RETRY_AFTER: Duration = Duration::from_millis(500);

/// What the callers share with the run.
#[derive(Default)]
pub(super) struct Callers {
    /// Tells the callers to stop writing, and to verify.
    pub(super) is_stopping: Cell<bool>,
    /// The result of the latest verification.
    verdict: RefCell<Option<Result<(), String>>>,
}

impl Callers {
    pub(super) async fn run(self: Rc<Self>, plan: Plan, names: Names) -> Ended {
        let connect = async |seed| {
            let options = ClientOptions { seed: Some(seed), ..ClientOptions::default() };
            let client =
                Client::connect_by(Arc::new(names.clone()), vec![SERVICE.to_owned()], options)
                    .await?;
            Ok::<_, Error>(client.with_timeout(CALL_TIMEOUT))
        };

        let client = connect(plan.seed).await?;
        let mut acknowledged = Vec::new();
        for number in (0..).take_while(|_| !self.is_stopping.get()) {
            let key = format!("{}/{number}", number % plan.partitions);
            if client.put(key.clone(), "written").await.is_ok() {
                acknowledged.push(key);
            }
            sleep(Duration::from_millis(plan.write_every_ms)).await;
        }

        let client = connect(!plan.seed).await?;
        while self.missing().is_some() {
            let verdict = verify(&client, &acknowledged).await;
            self.verdict.replace(Some(verdict));
            sleep(RETRY_AFTER).await;
        }
        Ok(())
    }

    /// Describes why the final check has not passed yet.
    pub(super) fn missing(&self) -> Option<String> {
        self.verdict
            .borrow()
            .clone()
            .unwrap_or_else(|| Err("the data is not verified".to_owned()))
            .err()
    }
}

async fn verify(client: &Client, acknowledged: &[String]) -> Result<(), String> {
    for key in acknowledged {
        let row = client.get(key.clone()).await.map_err(|error| error.to_string())?;
        row.ok_or_else(|| format!("the acknowledged write of {key} is lost"))?;
    }

    // Past elections are listed for a minute, which is too long to simulate for each seed.
    let problems = client.problems().await.map_err(|error| error.to_string())?;
    let lasting = problems.iter().find(|problem| {
        problem.severity > Severity::Note && problem.code != code::ELECTIONS_REPEATED
    });
    lasting.map_or(Ok(()), |problem| Err(problem.to_string()))
}
