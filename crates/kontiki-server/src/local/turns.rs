//! Serves the reads of transactions, which wait for their turns on busy keys (`TurnTable`).
//!
//! Such a call is authorized and asks the quorum first, so that neither happens during a turn. It
//! then reads what the previous holders have written.

use std::time::Duration;

use futures::{FutureExt as _, TryFutureExt as _};
use kontiki_client::rpc::{Answer, Endpoint as _};
use kontiki_types::command::Route;
use kontiki_types::txn::{TURNS_MAX, TurnRequest, turn_keys};
use kontiki_types::{Bytes, CallError, Read, ReadLevel, ReadReply, Token, limits};
use tokio::time::Instant;

use super::Local;

/// How long a first run may keep a turn without a read at this node: this time, and as many round
/// trips as several reads elsewhere and a two-phase commit take.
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
        let keys = turn_keys(&read);
        let turns = &self.this.transactions.turns;
        turns.note_read(&turn);
        let is_busy = |at: &u32| turn.contended.contains(at) || turns.is_busy(&keys[*at as usize]);
        let busy: Vec<_> = (0..keys.len() as u32).filter(is_busy).take(TURNS_MAX).collect();
        if busy.is_empty() || !self.leads(route) {
            return self
                .read(route, level, read, timeout)
                .map_ok(|reply| (reply, Vec::new()))
                .boxed();
        }

        let local = self.clone();
        async move { local.read_busy(route, level, &read, busy, turn, timeout).await }.boxed()
    }

    fn leads(&self, route: Route) -> bool {
        self.this.replicas.get(route.partition).is_some_and(|group| group.is_leader())
    }

    pub(super) fn end_turns(
        &self,
        route: Route,
        keys: Vec<Bytes>,
        turn: &TurnRequest,
    ) -> Result<(), CallError> {
        let read = Read::Get { keys };
        self.authorize_read("read", route, &read)?;
        for key in turn_keys(&read).iter().take(TURNS_MAX) {
            self.this.transactions.turns.give_up(key, turn.transaction, turn.run);
        }
        Ok(())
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
        busy: Vec<u32>,
        mut turn: TurnRequest,
        timeout: Duration,
    ) -> Result<InTurn, CallError> {
        let since = Instant::now();
        let keys = turn_keys(read);
        let left = || timeout.saturating_sub(since.elapsed());
        let token = self.confirm(route, level, read, timeout).await?;

        turn.age = turn.age.saturating_add(since.elapsed());
        let first_turn = self.this.network.allow(FIRST_TURN, FIRST_TURN_ROUND_TRIPS);
        let turns = &self.this.transactions.turns;
        let held = turns.take_all(keys, busy, &turn, first_turn, left()).await?;

        let served = if self.leads(route) {
            self.read(route, ReadLevel::AtLeast(token), read.clone(), left()).await
        } else {
            Err(self.redirect(route.partition))
        };
        if served.is_err() {
            held.iter()
                .for_each(|at| turns.give_up(&keys[*at as usize], turn.transaction, turn.run));
        }
        Ok((served?, held))
    }
}
