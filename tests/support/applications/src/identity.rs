//! An identity provider with the access patterns of Rauthy: users who own rows in many indexed
//! tables, a cascade over all of them, a change to many users beside sign-ins, and a sweep of
//! expired rows beside their renewal.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use kontiki_client::{Client, Error, Transaction};
use kontiki_recipes::{Index, Table, UniqueIndex};
use rand::RngExt as _;
use rand::rngs::SmallRng;
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use crate::application::{
    Answer, Application, Clock, Contents, Size, Waited, check_index, list, present,
};

/// The users at scale 1.
const USERS: u64 = 200;
const USERS_PER_REQUEST: u64 = 100;
/// The users whose role one request changes.
const USERS_PER_GROUP: u64 = 50;
const SWEEP_EVERY: Duration = Duration::from_secs(2);
/// The two deadlines of a grant. Time does not pass here: a grant expires when a request says so.
const PAST: u64 = 0;
const FUTURE: u64 = 1;

#[derive(Clone, Debug, Serialize, Deserialize)]
struct User {
    mail: String,
    role: u64,
    sign_ins: u64,
}

/// A user of the next release.
#[derive(Serialize, Deserialize)]
struct NextUser {
    mail: String,
    role: u64,
    sign_ins: u64,
    /// The sign-ins that the next release has served. The first must keep this number.
    #[serde(default)]
    audited: u64,
}

/// What the next release adds.
struct Next {
    users: Table<u64, NextUser>,
    by_role: Index<u64, u64, NextUser>,
}

/// A session, a token, or any other row that belongs to a user.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Grant {
    user: u64,
    deadline: u64,
}

/// The table of one kind of grant.
struct Grants {
    rows: Table<(u64, u64), Grant>,
    by_user: Index<u64, (u64, u64), Grant>,
    by_deadline: Index<u64, (u64, u64), Grant>,
}

/// The tables of an identity provider. A grant's key is its user, and the id of the request that
/// has created it.
pub struct Identity {
    scale: u64,
    users: Table<u64, User>,
    by_mail: UniqueIndex<String, u64, User>,
    kinds: Vec<Grants>,
    next: Option<Next>,
}

#[derive(Clone, Debug)]
pub enum Request {
    /// Creates the users that do not exist, and returns them.
    Register(Range<u64>),
    /// Finds a user by the mail address, adds a grant, and returns the user's role and number of
    /// sign-ins. The next release also returns the number of audited ones.
    SignIn { user: u64, kind: usize, deadline: u64 },
    /// Extends the expired grants of a user that the sweep has not deleted yet, and returns them.
    Renew { user: u64 },
    /// Returns the number of users that it has changed.
    SetRole { users: Range<u64>, role: u64 },
    /// Deletes a user with all grants, and returns the number of those that had not expired.
    Delete { user: u64 },
}

#[derive(Default)]
pub struct Model {
    users: BTreeMap<u64, User>,
    audited: BTreeMap<u64, u64>,
    /// Each grant's kind and deadline. The sweep may have deleted an expired grant already.
    grants: BTreeMap<(u64, u64), (usize, u64)>,
}

fn mail_of(user: u64) -> String {
    format!("{user}@example.com")
}

fn new_user(user: u64) -> User {
    User { mail: mail_of(user), role: 0, sign_ins: 0 }
}

impl Identity {
    async fn register(&self, tx: &mut Transaction, users: Range<u64>) -> Result<Answer, Error> {
        let mut created = Vec::new();
        for user in users {
            if self.users.get_in(tx, &user).await?.is_none() {
                self.users.put_in(tx, &user, &new_user(user)).await?;
                created.push(user);
            }
        }
        Ok(created)
    }

    async fn sign_in(
        &self,
        tx: &mut Transaction,
        id: u64,
        mail: String,
        kind: usize,
        deadline: u64,
    ) -> Result<Answer, Error> {
        let Some((user, mut row)) = self.by_mail.get_in(tx, &mail).await? else {
            return Ok(vec![]);
        };
        row.sign_ins += 1;
        self.users.put_in(tx, &user, &row).await?;
        self.kinds[kind].rows.put_in(tx, &(user, id), &Grant { user, deadline }).await?;

        let mut answer = vec![row.role, row.sign_ins];
        if let Some(next) = &self.next {
            let mut row = present(next.users.get_in(tx, &user).await?, "user")?;
            row.audited += 1;
            next.users.put_in(tx, &user, &row).await?;
            answer.push(row.audited);
        }
        Ok(answer)
    }

    async fn renew(&self, tx: &mut Transaction, user: u64) -> Result<Answer, Error> {
        let sessions = &self.kinds[0].rows;
        let mut renewed = Vec::new();
        for (key, grant) in sessions.prefix(user).fetch_in(tx).await? {
            if grant.deadline == PAST {
                sessions.put_in(tx, &key, &Grant { deadline: FUTURE, ..grant }).await?;
                renewed.push(key.1);
            }
        }
        Ok(renewed)
    }

    async fn set_role(
        &self,
        tx: &mut Transaction,
        users: Range<u64>,
        role: u64,
    ) -> Result<Answer, Error> {
        let mut changed = 0;
        for user in users {
            if let Some(row) = self.users.get_in(tx, &user).await? {
                self.users.put_in(tx, &user, &User { role, ..row }).await?;
                changed += 1;
            }
        }
        Ok(vec![changed])
    }

    async fn delete(&self, tx: &mut Transaction, user: u64) -> Result<Answer, Error> {
        let mut unexpired = 0;
        for grants in &self.kinds {
            for (key, grant) in grants.by_user.find(&user).fetch_in(tx).await? {
                grants.rows.delete_in(tx, &key).await?;
                unexpired += u64::from(grant.deadline == FUTURE);
            }
        }
        self.users.delete_in(tx, &user).await?;
        Ok(vec![unexpired])
    }

    async fn sweep(&self) -> Result<(), Error> {
        self.kinds[0].by_deadline.range(..FUTURE).delete().await.map(drop)
    }

    async fn keep_sweeping(&self) -> Result<(), Error> {
        loop {
            sleep(SWEEP_EVERY).await;
            match self.sweep().await {
                Err(error) if !error.is_transient() => return Err(error),
                _ => {}
            }
        }
    }

    async fn read_all(&self) -> Result<Contents, Error> {
        self.sweep().await?;

        let mut contents = Contents::new();
        list(&mut contents, "user", self.users.range(..).fetch().await?);
        list(&mut contents, "user by mail", self.by_mail.range(..).fetch().await?);
        list(&mut contents, "count of", [("users", self.users.range(..).count().await?)]);
        for (kind, grants) in self.kinds.iter().enumerate() {
            list(&mut contents, &format!("grant {kind}"), grants.rows.range(..).fetch().await?);
            list(
                &mut contents,
                &format!("grant {kind} by user"),
                grants.by_user.range(..).fetch().await?,
            );
            list(
                &mut contents,
                &format!("grant {kind} by deadline"),
                grants.by_deadline.range(..).fetch().await?,
            );
        }
        Ok(contents)
    }
}

impl Model {
    fn register(&mut self, users: Range<u64>) -> Answer {
        let created: Vec<u64> = users.filter(|user| !self.users.contains_key(user)).collect();
        self.users.extend(created.iter().map(|user| (*user, new_user(*user))));
        created
    }

    fn sign_in(
        &mut self,
        id: u64,
        user: u64,
        kind: usize,
        deadline: u64,
        is_audited: bool,
    ) -> Answer {
        let Some(row) = self.users.get_mut(&user) else { return vec![] };
        row.sign_ins += 1;
        self.grants.insert((user, id), (kind, deadline));

        let mut answer = vec![row.role, row.sign_ins];
        if is_audited {
            let audited = self.audited.entry(user).or_default();
            *audited += 1;
            answer.push(*audited);
        }
        answer
    }

    /// The sweep has deleted the expired grants that the request did not find.
    fn renew(&mut self, user: u64, found: &[u64]) -> Answer {
        self.grants.retain(|(owner, id), (_, deadline)| {
            *owner != user || *deadline == FUTURE || found.contains(id)
        });

        let mut renewed = Vec::new();
        for ((_, id), (_, deadline)) in self.grants.range_mut((user, 0)..(user + 1, 0)) {
            if *deadline == PAST {
                *deadline = FUTURE;
                renewed.push(*id);
            }
        }
        renewed
    }

    fn set_role(&mut self, users: Range<u64>, role: u64) -> Answer {
        let mut changed = 0;
        for (_, user) in self.users.range_mut(users) {
            user.role = role;
            changed += 1;
        }
        vec![changed]
    }

    fn delete(&mut self, user: u64) -> Answer {
        let owned = self.grants.range((user, 0)..(user + 1, 0));
        let unexpired = owned.filter(|(_, (_, deadline))| *deadline == FUTURE).count();

        self.grants.retain(|(owner, _), _| *owner != user);
        self.users.remove(&user);
        self.audited.remove(&user);
        vec![unexpired as u64]
    }
}

impl Application for Identity {
    type Request = Request;
    type Model = Model;

    const NAME: &'static str = "identity";

    fn open(client: &Client, size: Size, _: Clock) -> Result<Self, Error> {
        let users = Table::<u64, User>::new(client, "identity/users")?.version(1);
        let by_mail = users.unique_index("mail", |user| user.mail.clone())?;

        let grants = |kind| {
            let rows =
                Table::<_, Grant>::new(client, &format!("identity/grants-{kind:02}"))?.version(1);
            let by_user = rows.index("user", |grant| grant.user)?;
            let by_deadline = rows.index("deadline", |grant| grant.deadline)?;
            Ok(Grants { rows, by_user, by_deadline })
        };
        // A cascade reads one range for each kind.
        let kinds = (0..size.ranges_max.min(18)).map(grants).collect::<Result<_, Error>>()?;
        Ok(Self { scale: size.scale, users, by_mail, kinds, next: None })
    }

    fn open_next(client: &Client, size: Size, clock: Clock) -> Result<Self, Error> {
        let users = Table::<u64, User>::new(client, "identity/users")?.version(2);
        let by_mail = users.unique_index("mail", |user| user.mail.clone())?;
        users.index("role", |user| user.role)?;

        let next = Table::<u64, NextUser>::new(client, "identity/users")?.version(2);
        next.unique_index("mail", |user| user.mail.clone())?;
        let next = Some(Next { by_role: next.index("role", |user| user.role)?, users: next });
        Ok(Self { users, by_mail, next, ..Self::open(client, size, clock)? })
    }

    fn upgrade(&self) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(async {
            present(self.next.as_ref(), "next release")?
                .users
                .upgrade(|_, user| Ok(user))
                .await
                .map(drop)
        })
    }

    fn check_indexes(&self) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(async {
            check_index(&self.by_mail, &self.users).await?;
            for grants in &self.kinds {
                check_index(&grants.by_user, &grants.rows).await?;
                check_index(&grants.by_deadline, &grants.rows).await?;
            }
            let Some(next) = &self.next else { return Ok(()) };
            check_index(&next.by_role, &next.users).await
        })
    }

    fn initial_requests(&self) -> Vec<Request> {
        let pages = 0..USERS * self.scale / USERS_PER_REQUEST;
        pages
            .map(|page| Request::Register(page * USERS_PER_REQUEST..(page + 1) * USERS_PER_REQUEST))
            .collect()
    }

    fn draw(&self, caller: u64, random: &mut SmallRng) -> Request {
        // Half of the requests concern the same few users, so that they meet.
        let users = if random.random() { 20 } else { USERS * self.scale };
        let user = random.random_range(0..users);

        match caller {
            0 if random.random_ratio(1, 4) => {
                Request::SetRole { users: user..user + USERS_PER_GROUP, role: random.random() }
            }
            1 if random.random_ratio(1, 4) => Request::Delete { user },
            0 | 1 => Request::Register(user..user + 1),
            2 | 3 => Request::Renew { user },
            4 | 5 => Request::SignIn { user, kind: 0, deadline: PAST },
            // The last kind is never written.
            _ => Request::SignIn {
                user,
                kind: random.random_range(0..self.kinds.len() - 1),
                deadline: FUTURE,
            },
        }
    }

    fn run<'a>(
        &'a self,
        tx: &'a mut Transaction,
        id: u64,
        request: &'a Request,
    ) -> BoxFuture<'a, Result<Answer, Error>> {
        match request.clone() {
            Request::Register(users) => self.register(tx, users).boxed(),
            Request::SignIn { user, kind, deadline } => {
                self.sign_in(tx, id, mail_of(user), kind, deadline).boxed()
            }
            Request::Renew { user } => self.renew(tx, user).boxed(),
            Request::SetRole { users, role } => self.set_role(tx, users, role).boxed(),
            Request::Delete { user } => self.delete(tx, user).boxed(),
        }
    }

    fn apply(&self, model: &mut Model, id: u64, request: &Request, given: &[u64]) -> Answer {
        match request.clone() {
            Request::Register(users) => model.register(users),
            Request::SignIn { user, kind, deadline } => {
                model.sign_in(id, user, kind, deadline, given.len() == 3)
            }
            Request::Renew { user } => model.renew(user, given),
            Request::SetRole { users, role } => model.set_role(users, role),
            Request::Delete { user } => model.delete(user),
        }
    }

    fn work(&self, _: Waited) -> BoxFuture<'_, Result<(), Error>> {
        self.keep_sweeping().boxed()
    }

    fn stored<'a>(&'a self, _: &'a Model) -> BoxFuture<'a, Result<Contents, Error>> {
        self.read_all().boxed()
    }

    fn expected(&self, model: &Model) -> Contents {
        let mut contents = Contents::new();
        list(&mut contents, "user", &model.users);
        list(&mut contents, "user by mail", &model.users);
        list(&mut contents, "count of", [("users", model.users.len())]);

        for (&key, &(kind, deadline)) in
            model.grants.iter().filter(|(_, (_, deadline))| *deadline == FUTURE)
        {
            for path in ["", " by user", " by deadline"] {
                list(
                    &mut contents,
                    &format!("grant {kind}{path}"),
                    [(key, Grant { user: key.0, deadline })],
                );
            }
        }
        contents
    }
}
