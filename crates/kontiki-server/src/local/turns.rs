//! Serves the reads of transactions, which wait for their turns on busy keys (`state/turns.rs`).
//!
//! Such a call is authorized and asks the quorum first, so that neither happens during a turn. It
//! then reads what the previous holders have written.

use std::time::Duration;

use futures::{FutureExt as _, TryFutureExt as _};
use kontiki_client::{Answer, Endpoint as _};
use kontiki_types::command::Route;
use kontiki_types::read::ReadData;
use kontiki_types::txn::{TURNS_MAX, TurnRequest, turn_keys};
use kontiki_types::{CallError, Read, ReadLevel, ReadReply, Retry, Token, Version, limits};
use tokio::time::Instant;

use super::Local;
use crate::state::turns::{Contender, KEY_WAITERS_MAX, WAIT_MAX, Waited};

/// How long a first run may keep a turn: this time, and as many round trips as several reads and a
/// two-phase commit take.
const FIRST_TURN: Duration = Duration::from_millis(100);
const FIRST_TURN_ROUND_TRIPS: u32 = 12;

/// A reply, and the positions of the keys whose turns the caller holds.
type InTurn = (ReadReply, Vec<u32>);

impl Local {
    pub(super) fn serve_in_turn(
        &self,
        route: Route,
        level: ReadLevel,
        read: Read,
        turn: TurnRequest,
        timeout: Duration,
    ) -> Answer<InTurn> {
        if turn.ends {
            return std::future::ready(self.end_turns(route, &read, &turn)).boxed();
        }

        let keys = turn_keys(&read);
        let turns = self.this.transactions.turns();
        let is_busy = |at: &u32| turn.contended.contains(at) || turns.is_busy(&keys[*at as usize]);
        let busy: Vec<_> = (0..keys.len() as u32).filter(is_busy).take(TURNS_MAX).collect();
        if busy.is_empty() || !self.leads(route) {
            return self
                .read(route, level, read, timeout)
                .map_ok(|reply| (reply, Vec::new()))
                .boxed();
        }

        let local = self.clone();
        async move { local.read_busy(route, level, &read, busy, &turn, timeout).await }.boxed()
    }

    fn leads(&self, route: Route) -> bool {
        self.this.replicas.get(route.partition).is_some_and(|group| group.is_leader())
    }

    fn end_turns(
        &self,
        route: Route,
        read: &Read,
        turn: &TurnRequest,
    ) -> Result<InTurn, CallError> {
        self.authorize_read("read", route, read)?;
        for key in turn_keys(read).iter().take(TURNS_MAX) {
            self.this.transactions.turns().give_up(key, turn.transaction, turn.run);
        }
        Ok((
            ReadReply { clock: Version::ZERO, age_ms: 0, data: ReadData::Values(Vec::new()) },
            Vec::new(),
        ))
    }

    /// Authorizes a read, and returns a token that satisfies its level and needs no further wait.
    async fn confirm(
        &self,
        route: Route,
        level: ReadLevel,
        read: &Read,
        timeout: Duration,
    ) -> Result<Token, CallError> {
        let clock = self.this.replicas.get(route.partition).map(|group| group.reader().clock());
        if let ReadLevel::AtLeast(token) = &level
            && clock.is_some_and(|clock| token.at(route.partition) <= clock)
            && !self.this.authorizer.lags_behind(&self.origin)
        {
            limits::check_read(read)?;
            self.authorize_read("read", route, read)?;
            return Ok(token.clone());
        }

        let mut token = Token::default();
        token.observe(route.partition, self.read(route, level, read.clone(), timeout).await?.clock);
        Ok(token)
    }

    /// Reads after taking the turns of the keys at the positions `busy`.
    async fn read_busy(
        &self,
        route: Route,
        level: ReadLevel,
        read: &Read,
        mut busy: Vec<u32>,
        turn: &TurnRequest,
        timeout: Duration,
    ) -> Result<InTurn, CallError> {
        let since = Instant::now();
        let keys = turn_keys(read);
        let left = || timeout.saturating_sub(since.elapsed());
        let token = self.confirm(route, level, read, timeout).await?;

        let contender = Contender {
            transaction: turn.transaction,
            run: turn.run,
            began: since.checked_sub(turn.age).unwrap_or(since),
            first_turn: self.this.network.allow(FIRST_TURN, FIRST_TURN_ROUND_TRIPS),
            holds_others: turn.holds_others || busy.len() > 1,
        };
        let until = Instant::now() + WAIT_MAX.min(left() / 2);
        let turns = self.this.transactions.turns();

        // Gets of the same keys take them in the same order, and so form no cycle.
        busy.sort_by_key(|at| &keys[*at as usize]);
        let mut held = Vec::new();
        let served = async {
            for at in busy {
                match turns
                    .take(&keys[at as usize], contender, turn.contended.contains(&at), until)
                    .await
                {
                    Waited::Granted => held.push(at),
                    Waited::NotBusy => {}
                    Waited::Behind => return Err(behind()),
                }
            }
            if !self.leads(route) {
                return Err(self.redirect(route.partition));
            }
            self.read(route, ReadLevel::AtLeast(token), read.clone(), left()).await
        };

        let served = served.await;
        if served.is_err() {
            held.iter()
                .for_each(|at| turns.give_up(&keys[*at as usize], turn.transaction, turn.run));
        }
        Ok((served?, held))
    }
}

fn behind() -> CallError {
    let what = "the queue of transactions for a busy key".to_owned();
    Retry::Overloaded { what, limit: KEY_WAITERS_MAX as u64, retry_after_ms: 0 }.into()
}
