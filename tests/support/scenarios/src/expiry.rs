//! The expiry scenario. Holders write leased keys and keys with a TTL, such as `a/t/1/7-3`, and a
//! polling client reads those keys until all have expired. A holder does one of the following:
//!
//! - It writes a key with a TTL, and may write it again with the same TTL.
//! - It creates a lease and all its keys in one write, and renews the lease manually, sometimes at
//!   the last moment.
//! - It writes a lease's keys one at a time, and lets its client renew the lease.
//! - It creates a lease and all its keys in one write, never renews the lease, and keeps writing
//!   under it after it has expired.
//!
//! A holder may overwrite one key to make it permanent. Finally it revokes the lease or lets it
//! expire.

use std::time::Duration;

use futures::TryStreamExt as _;
use kontiki_checker::expiry::{Life, Mortal, Sight};
use kontiki_client::{Client, Lease, ScanOptions, WriteBatch};
use kontiki_types::lease::{self, LeaseId, LeaseRef};
use kontiki_types::{Epoch, Error, ErrorKind, Op, Write, key, limits};
use tokio::time::sleep;

use crate::{Actor, CALL_TIMEOUT, World, text};

/// The name of the count of acknowledged puts that expire.
pub const WRITTEN: &str = "expiring keys written";

/// The value of a key that was overwritten to make it permanent.
const FREED: &str = "freed";
/// The limit on such keys, because every later poll reads and records all of them.
const FREED_MAX: usize = 64;
/// The timeout of a read that polls the expiring keys.
const LOOK_WITHIN: Duration = Duration::from_millis(700);
/// The interval at which a holder asks its client whether the lease may have expired.
const DOUBT_EVERY_MS: u64 = 20;
/// The number of writes that a holder attempts after learning that its lease has expired.
const WRITES_AFTER_EXPIRY: usize = 5;

/// Returns the prefixes of the expiring keys. They are in two of the initial partitions, so that
/// some keys are in a different partition than their lease.
pub fn prefixes(world: &dyn World) -> Vec<String> {
    world.setting().areas.iter().take(2).map(|area| format!("{area}t/")).collect()
}

/// Reads a prefix repeatedly until the clients have stopped and every expiring key in it is gone.
pub async fn poll(world: &dyn World, client: &Client, prefix: String) {
    let client = client.with_timeout(LOOK_WITHIN);
    loop {
        let began_us = world.now_us();
        let rows = client
            .scan(ScanOptions::prefix(prefix.clone()))
            .map_ok(|row| (text(&row.key), row.value == FREED));
        if let Ok(keys) = rows.try_collect().await {
            let sight = Sight { during_us: began_us..world.now_us(), keys };
            let is_over = world.is_stopping() && sight.keys.values().all(|is_freed| *is_freed);
            world.seen().ends.sights.entry(prefix.clone()).or_default().push(sight);
            if is_over {
                return;
            }
        }
        sleep(Duration::from_millis(world.setting().poll_every_ms)).await;
    }
}

/// Creates leases and keys with a TTL, one after another, until the clients stop.
pub async fn run(mut actor: Actor) {
    while actor.turn().await {
        let ttl_ms = *actor.dice.pick(&[
            limits::TTL_MS_MIN,
            actor.world.setting().ttl_ms,
            actor.world.setting().ttl_ms,
        ]);
        let kind = actor.dice.below(4);
        let at = new_key(&mut actor);
        let guests = if kind == 0 { 0 } else { actor.dice.below(3) };
        let keys: Vec<_> =
            [at.clone()].into_iter().chain((0..guests).map(|_| new_key(&mut actor))).collect();
        let life = Life {
            at,
            is_timed: kind == 0,
            ttl_us: ttl_ms * 1000,
            keys: keys.iter().map(|key| (key.clone(), Mortal::default())).collect(),
            ..Life::default()
        };

        let number = enter(&*actor.world, life);
        let mut holder = Holder { actor: &mut actor, number, ttl_ms, keys };
        let held = match kind {
            0 => holder.timed().await,
            1 => holder.by_hand().await,
            2 => holder.past_expiry().await,
            _ => holder.by_client().await,
        };

        if let Err(error) = held {
            match error.kind() {
                ErrorKind::LeaseEnded => {
                    holder.note(|life, now_us| life.ended_us = life.ended_us.or(Some(now_us)))
                }
                ErrorKind::Invalid | ErrorKind::Internal | ErrorKind::Denied => {
                    actor.world.violated(format!("ends: a holder gets: {error}"))
                }
                _ => {}
            }
        }

        sleep(Duration::from_millis(actor.dice.between(0, 500))).await;
    }
}

/// Records a lease or a key with a TTL for the expiry checker, and returns its index.
fn enter(world: &dyn World, life: Life) -> usize {
    let lives = &mut world.seen().ends.lives;
    lives.push(life);
    lives.len() - 1
}

fn new_key(actor: &mut Actor) -> String {
    let prefix = actor.dice.pick(&prefixes(&*actor.world)).clone();
    format!("{prefix}{}/{}", actor.dice.below(2), actor.value())
}

/// The holder of one lease or key with a TTL. The first of its keys is the lease's home key, which
/// selects the lease's partition.
struct Holder<'a> {
    actor: &'a mut Actor,
    /// The index of its record in `seen().ends.lives`.
    number: usize,
    ttl_ms: u64,
    keys: Vec<String>,
}

impl Holder<'_> {
    fn note(&self, change: impl FnOnce(&mut Life, u64)) {
        let world = &self.actor.world;
        change(&mut world.seen().ends.lives[self.number], world.now_us());
    }

    fn ttl(&self) -> Duration {
        Duration::from_millis(self.ttl_ms)
    }

    /// Records that the TTL may be restarted at any time until the call in flight times out.
    fn note_touched(&self) {
        self.note(|life, now_us| life.touched_us = now_us + CALL_TIMEOUT.as_micros() as u64);
    }

    /// Makes a call that restarts the TTL. `renews` determines from the response whether the TTL
    /// was restarted.
    async fn touch<T>(
        &self,
        call: impl Future<Output = Result<T, Error>>,
        renews: fn(&T) -> bool,
    ) -> Result<(), Error> {
        let sent_us = self.actor.world.now_us();
        self.note_touched();
        if !renews(&call.await?) {
            return Err(Error::new(ErrorKind::LeaseEnded, "the store has said so"));
        }
        self.note(|life, now_us| {
            life.promised_us = sent_us;
            life.touched_us = now_us;
        });
        Ok(())
    }

    fn note_key(&self, key: &str, change: fn(&mut Mortal, u64)) {
        self.note(|life, now_us| {
            life.keys.get_mut(key).into_iter().for_each(|mortal| change(mortal, now_us))
        });
    }

    fn note_written(&self, keys: &[String]) {
        self.actor.world.count(WRITTEN, keys.len());
        keys.iter()
            .for_each(|key| self.note_key(key, |mortal, now_us| mortal.written_us = Some(now_us)));
    }

    /// Waits for a random time, up to slightly more than the TTL. Returns whether the clients are
    /// still running.
    async fn linger(&mut self) -> bool {
        sleep(Duration::from_millis(self.actor.dice.between(0, self.ttl_ms + 150))).await;
        !self.actor.world.is_stopping()
    }

    async fn timed(&mut self) -> Result<(), Error> {
        let client = self.actor.client.clone();
        let ttl = self.ttl();
        let key = self.keys[0].clone();
        let put = |key: String| client.write(WriteBatch::new().put_for(ttl, key, "timed"));
        self.touch(put(key.clone()), |_| true).await?;
        self.note_written(&self.keys);
        if self.actor.dice.chance(1, 2) && self.linger().await {
            self.note(|life, now_us| {
                life.keys.values_mut().for_each(|mortal| mortal.seen_us = 0..now_us)
            });
            // The key may have expired meanwhile, so the new put gets a record of its own (`Life`).
            // Until the response arrives, a read may show either put.
            let keys = [(key.clone(), Mortal { seen_us: 0..0, ..Mortal::default() })].into();
            self.number = enter(
                &*self.actor.world,
                Life {
                    at: key.clone(),
                    is_timed: true,
                    ttl_us: self.ttl_ms * 1000,
                    keys,
                    ..Life::default()
                },
            );
            self.touch(put(key.clone()), |_| true).await?;
            self.note_key(&key, |mortal, now_us| {
                mortal.written_us = Some(now_us);
                mortal.seen_us = now_us..u64::MAX;
            });
        }
        self.may_free().await
    }

    /// Creates a lease and all its keys in one write. The client does not renew the lease.
    async fn grant(&mut self) -> Result<[LeaseRef; 1], Error> {
        let client = self.actor.client.clone();
        let at = self.keys[0].clone();
        let lease = client.new_lease(at.clone(), self.ttl());
        let name =
            [LeaseRef { id: lease.id(), at: key::internal(client.namespace_id(), at.as_bytes()) }];
        let batch = self
            .keys
            .iter()
            .fold(WriteBatch::new(), |batch, key| batch.put_with(&lease, key.clone(), "leased"));
        drop(lease);
        self.touch(client.write(batch), |_| true).await?;
        self.note_written(&self.keys);
        Ok(name)
    }

    async fn past_expiry(&mut self) -> Result<(), Error> {
        let client = self.actor.client.clone();
        let name = self.grant().await?;
        let user = self.actor.dice.pick(&self.keys).clone();
        let life = Box::new(lease::Life::Lease { lease: name[0].id, at: name[0].at.clone() });
        let put = Op::PutFor {
            key: key::internal(client.namespace_id(), user.as_bytes()),
            value: "leased".into(),
            life,
        };
        let write = Write {
            epoch: Epoch::default(),
            request: None,
            conditions: Vec::new(),
            ops: vec![put],
        };

        while client.rpc().renew_leases(&name, true).await? != [0] {
            if !self.actor.turn().await {
                return Ok(());
            }
            // The write keeps the lease alive until its transaction commits or aborts, which takes
            // a while if the coordinator crashes.
            self.note_touched();
            client.rpc().commit_or_page(write.clone().into()).await.map(drop).or_else(|error| {
                if error.kind() == ErrorKind::LeaseEnded { Ok(()) } else { Err(error) }
            })?;
        }

        self.note(|life, now_us| life.ended_us = Some(now_us));
        for _ in 0..WRITES_AFTER_EXPIRY {
            match client.rpc().commit_or_page(write.clone().into()).await {
                Ok(_) => self.actor.world.violated(format!(
                    "ends: {user} is written under the lease at {}, which has expired",
                    self.keys[0]
                )),
                Err(error) if error.kind() == ErrorKind::LeaseEnded => {}
                Err(error) => return Err(error),
            }
        }

        Ok(())
    }

    async fn by_hand(&mut self) -> Result<(), Error> {
        let client = self.actor.client.clone();
        let name = self.grant().await?;
        self.may_free().await?;
        while self.actor.dice.chance(2, 3) && self.linger().await {
            self.touch(client.rpc().renew_leases(&name, false), |ttls| ttls != &[0]).await?;
        }
        self.may_end(name[0].id).await
    }

    async fn by_client(&mut self) -> Result<(), Error> {
        let client = self.actor.client.clone();
        let lease = client.new_lease(self.keys[0].clone(), self.ttl());
        // The client may renew the lease at any time from now on.
        self.note(|life, _| life.touched_us = u64::MAX / 2);
        let sent_us = self.actor.world.now_us();
        let held = self.keep(&lease, sent_us).await;
        self.note_touched();
        held?;
        self.may_end(lease.id()).await
    }

    async fn keep(&mut self, lease: &Lease, sent_us: u64) -> Result<(), Error> {
        // The first write creates the lease. It may go to the lease's home key or to any of its
        // other keys.
        let first = self.actor.dice.below(self.keys.len() as u64) as usize;
        self.keys.rotate_left(first);
        for key in self.keys.clone() {
            self.actor
                .client
                .write(WriteBatch::new().put_with(lease, key.clone(), "leased"))
                .await?;
            self.note(|life, _| life.promised_us = sent_us);
            self.note_written(&[key]);
        }
        self.may_free().await?;
        for _ in 0..self.actor.dice.between(0, 2 * self.ttl_ms) / DOUBT_EVERY_MS {
            if lease.has_ended() {
                return Err(Error::new(ErrorKind::LeaseEnded, "the store has said so"));
            }
            let now_us = self.actor.world.now_us();
            if !lease.is_in_doubt() {
                self.note(|life, _| {
                    life.promised_us =
                        life.promised_us.max(now_us.saturating_sub(life.ttl_us / 100 * 99))
                });
            }
            if self.actor.world.is_stopping() {
                break;
            }
            sleep(Duration::from_millis(DOUBT_EVERY_MS)).await;
        }
        Ok(())
    }

    /// Sometimes overwrites a key to make it permanent.
    async fn may_free(&mut self) -> Result<(), Error> {
        let freed = self.actor.world.seen().counts.get(FREED).copied().unwrap_or(0);
        if self.actor.dice.chance(1, 4) && freed < FREED_MAX {
            self.actor.world.count(FREED, 1);
            let key = self.actor.dice.pick(&self.keys).clone();
            self.actor.client.put(key.clone(), FREED).await?;
            self.note_key(&key, |mortal, now_us| mortal.freed_us = Some(now_us));
        }
        Ok(())
    }

    /// Sometimes revokes the lease.
    async fn may_end(&mut self, lease: LeaseId) -> Result<(), Error> {
        if self.actor.dice.chance(1, 4) {
            let at = self.actor.world.seen().ends.lives[self.number].at.clone();
            self.note(|life, now_us| life.revoked_us = Some(now_us));
            self.actor.client.end_lease(lease, at).await?;
            self.note(|life, now_us| life.ended_us = Some(now_us));
        }
        Ok(())
    }
}
