//! Looks up a node that has no configured id in the list of members, by its address. The options
//! are then rewritten to those of either a listed member or a joining node, so the rest of the node
//! need not know how it was started.
//!
//! ```text
//!   its address is listed, or a listed address leads to its port ──> `node_id` and `members`
//!   that address leads to other machines too ──> `join`
//!   it is not listed, or its directory does not come from this list ──> `join`
//! ```

use std::collections::BTreeSet;
use std::net::SocketAddr;

use futures::future::join_all;
use kontiki_types::{Error, NodeId, address};

use crate::base::env::Listener;
use crate::base::options::{NodeOptions, config};
use crate::directory::identity::Identity;
use crate::start::own_port::{Prober, Sharing, answer_probes, is_name};

/// The id of a node whose options give none.
const FIRST: NodeId = NodeId(1);

/// The list of members, in which a node without a configured id looks for its own address.
#[derive(Clone, Debug)]
pub(super) struct MemberList {
    /// Sorted by id.
    members: Vec<(NodeId, String)>,
    /// The entry that has this node's address, if one is known.
    pub(super) own: Option<NodeId>,
    /// The address of the entry that leads to this node and to other machines, if there is one.
    shared: Option<String>,
    /// Whether the ids were assigned in the order of the addresses. Such ids are meaningless in a
    /// cluster that was created from a different list.
    pub(super) is_plain: bool,
}

impl MemberList {
    /// Checks the options. If the node has to find itself in their list of members, returns that
    /// list, and `options.node_id` is provisional until [`MemberList::resolve`].
    pub(super) fn of(options: &mut NodeOptions) -> Result<Option<Self>, Error> {
        let has_id = !options.finds_itself;
        let is_plain = options.is_list_plain;
        if options.members.is_empty() || !options.listens() || (has_id && !is_plain) {
            return options.check().map(|()| None);
        }
        if has_id {
            return Err(config(
                "node_id is given, but members lists only addresses; leave node_id out".to_owned(),
            ));
        }

        if !has_own_address(options) {
            let listen = &options.listen;
            let advice = "set advertise to its address in that list";
            if is_plain {
                return Err(config(format!(
                    "listen is {listen}, which does not tell which of the members this node is; \
                     {advice}"
                )));
            }
            if options.members.len() > 1 {
                tracing::warn!(
                    "this node is {FIRST}, because listen is {listen} and no node_id is given; \
                     otherwise {advice}"
                );
            }
            return options.check().map(|()| None);
        }

        if is_plain {
            let sorted: BTreeSet<_> =
                options.members.iter().map(|(_, addr)| addr.clone()).collect();
            // If an address is repeated, keep the list unchanged, so that the check below refuses
            // it.
            if sorted.len() == options.members.len() {
                options.members = (1..).map(NodeId).zip(sorted).collect();
            }
        }

        options.members.sort();
        let members = options.members.clone();
        options.node_id = members[0].0;
        options.check()?;

        let mut spellings = BTreeSet::new();
        if let Some((_, twice)) =
            members.iter().find(|(_, addr)| !spellings.insert(address::canonical(addr)))
        {
            return Err(config(format!(
                "members lists the address {twice} twice, spelt differently; each node has its own"
            )));
        }

        let entry = |own: &String| {
            members.iter().find(|(_, addr)| address::same(addr, own)).map(|(id, _)| *id)
        };
        let own = options.advertise.iter().chain([&options.listen]).find_map(entry);
        options.node_id = own.unwrap_or_default();
        Ok(Some(Self { members, own, shared: None, is_plain }))
    }

    /// Decides whether the node runs as a listed member, and rewrites the options. `known` is the
    /// directory's identity, unless the directory is new.
    pub(super) async fn resolve(
        &mut self,
        options: &mut NodeOptions,
        known: Option<&mut Identity>,
        prober: Prober<'_>,
        listener: &mut dyn Listener,
    ) -> Result<(), Error> {
        tokio::select! {
            biased;
            () = self.search(known.as_deref(), prober) => {}
            never = answer_probes(listener, prober.store) => match never {},
        }

        let Some(known) = known else {
            self.apply(self.own, options);
            return Ok(());
        };
        self.apply(self.id_of(known), options);
        if known.is_restored() {
            known.former = Some(options.node_id);
        }
        known.check(&options.data_dir, options)
    }

    /// Probes the listed addresses, as far as the options and the directory leave doubt about this
    /// node's entry.
    async fn search(&mut self, known: Option<&Identity>, prober: Prober<'_>) {
        match (known, self.own) {
            // A node that is listed alone asks no other member, so nothing else would reveal that
            // its name is not its own.
            (None, Some(_)) if matches!(&self.members[..], [(_, sole)] if is_name(sole)) => {
                self.reject_shared(prober, &[Sharing::Proven]).await;
            }
            (_, Some(_)) => {}
            (Some(known), None) if known.is_restored() => self.own = self.probe(prober).await,
            // Only a directory that was created from this list remembers which entry it is.
            (Some(known), None) if known.former.is_none() && self.id_of(known).is_some() => {}
            (_, None) => self.find_own(prober).await,
        }
    }

    /// Returns the id of the entry that an existing directory runs as, or `None` if the node uses
    /// the list only to find other nodes.
    fn id_of(&self, known: &Identity) -> Option<NodeId> {
        let is_listed = |id: &NodeId| self.members.iter().any(|(listed, _)| listed == id);
        if known.is_restored() {
            return self.own.or(Some(FIRST).filter(|first| !self.is_plain && is_listed(first)));
        }
        let is_its_list = !self.is_plain || (!known.joined && known.members == self.members);
        let stated = if known.joined { known.former } else { Some(known.node) };
        // If the node's address belongs to another entry, the volume has moved to that machine, and
        // keeps its id.
        stated.filter(|id| is_its_list && is_listed(id) && self.own.is_none_or(|own| own == *id))
    }

    /// Rewrites the options to those of the member `id`. If `id` is `None`, they become those of a
    /// node that joins the listed members.
    pub(super) fn apply(&self, id: Option<NodeId>, options: &mut NodeOptions) {
        options.node_id = id.unwrap_or(FIRST);
        if id.is_some() {
            options.members = self.members.clone();
            options.join = Vec::new();
            return;
        }
        let (own, others): (Vec<_>, Vec<_>) =
            self.members.iter().cloned().partition(|(id, _)| Some(*id) == self.own);
        options.advertise =
            options.advertise.take().or(own.into_iter().map(|(_, addr)| addr).next());
        options.members = Vec::new();
        options.join = others.into_iter().map(|(_, addr)| addr).collect();
    }

    /// Returns whether the node is member 1 of a list with ids. Because 1 is the default id, such a
    /// node behaves as if it had been given that id, and with an empty directory it joins without a
    /// readmission.
    pub(super) fn is_first_by_default(&self) -> bool {
        !self.is_plain && self.own == Some(FIRST)
    }

    /// Looks for the entry whose address leads to this node's port, and to no other node.
    pub(super) async fn find_own(&mut self, prober: Prober<'_>) {
        self.own = self.probe(prober).await;
        self.reject_shared(prober, &[Sharing::Likely, Sharing::Proven]).await;
    }

    async fn probe(&self, prober: Prober<'_>) -> Option<NodeId> {
        let leads_here =
            join_all(self.members.iter().map(|(_, addr)| prober.leads_here(addr))).await;
        self.members
            .iter()
            .zip(leads_here)
            .find_map(|((id, _), leads_here)| leads_here.then_some(*id))
    }

    /// Gives up this node's entry if other nodes could take it for theirs too. Each of them would
    /// create a cluster.
    async fn reject_shared(&mut self, prober: Prober<'_>, evidence: &[Sharing]) {
        let Some((_, addr)) = self.members.iter().find(|(id, _)| Some(*id) == self.own) else {
            return;
        };
        let is_shared = evidence.contains(&prober.sharing(addr).await);
        self.shared = is_shared.then(|| addr.clone());
        self.own = self.own.filter(|_| !is_shared);
    }

    /// Explains why a node with the address `own` is none of the members, and what to do about it.
    pub(super) async fn why_unlisted(&self, prober: Prober<'_>, own: &str) -> String {
        if let Some(shared) = &self.shared {
            return format!(
                "{shared} in members leads to this node and to other machines, so it waits to join \
                 a cluster there; to create one, give each node an address of its own in \
                 advertise, and list those in members; if the name stands only for this machine, \
                 set advertise to {shared}"
            );
        }

        let addrs: Vec<_> = self.members.iter().map(|(_, addr)| addr.as_str()).collect();
        let loopbacks = join_all(addrs.iter().map(|addr| prober.loopback_of(addr))).await;
        let remedy = match addrs
            .iter()
            .zip(loopbacks)
            .find_map(|(addr, loopback)| Some((addr, loopback?.ip())))
        {
            Some((addr, ip)) => format!(
                "set advertise, because {addr} leads to the loopback address {ip} on this machine"
            ),
            None => "correct advertise or members".to_owned(),
        };
        format!(
            "its address {own} is not in members ({}), so it waits to join a cluster there; if it \
             is meant to be a founding member, {remedy}",
            addrs.join(", ")
        )
    }

    /// Returns whether this is the listed address that leads to several machines.
    pub(super) fn is_shared(&self, addr: &str) -> bool {
        self.shared.as_ref().is_some_and(|shared| address::same(shared, addr))
    }
}

/// Returns whether the options give an address that the listed members could reach this node at.
fn has_own_address(options: &NodeOptions) -> bool {
    let numeric = |addr: &str| address::canonical(addr).parse::<SocketAddr>().ok();
    let lists_loopback = options
        .members
        .iter()
        .any(|(_, addr)| numeric(addr).is_some_and(|addr| addr.ip().is_loopback()));
    let is_usable = |at: SocketAddr| {
        at.port() != 0 && !at.ip().is_unspecified() && (lists_loopback || !at.ip().is_loopback())
    };
    options.advertise.is_some() || numeric(&options.listen).is_none_or(is_usable)
}

/// Returns the address at which others reach this node: `advertise` if set, otherwise its address
/// in `members`, otherwise the one it listens on.
pub(super) fn advertised(
    options: &NodeOptions,
    identity: Option<&Identity>,
    listening: &str,
) -> String {
    let remembered = identity
        .into_iter()
        .flat_map(|identity| identity.members.iter().filter(|(id, _)| *id == identity.node));
    let stated = options.members.iter().filter(|(id, _)| *id == options.node_id);
    let member = stated.chain(remembered).map(|(_, addr)| addr.clone()).next();
    options.advertise.clone().or(member).unwrap_or_else(|| listening.to_owned())
}

#[cfg(test)]
mod tests {
    use kontiki_types::StoreId;

    use super::*;

    /// `finds_itself` and `is_list_plain`.
    type Naming = (bool, bool);

    const NUMBERED: Naming = (true, false);
    const PLAIN: Naming = (true, true);

    fn options(listen: &str, advertise: Option<&str>, members: &[&str]) -> NodeOptions {
        NodeOptions {
            data_dir: "data".into(),
            listen: listen.to_owned(),
            advertise: advertise.map(str::to_owned),
            members: (1..).map(NodeId).zip(members.iter().map(|addr| (*addr).to_owned())).collect(),
            ..NodeOptions::default()
        }
    }

    fn list(advertise: &str, members: &[&str], naming: Naming) -> MemberList {
        MemberList::of(&mut NodeOptions {
            finds_itself: naming.0,
            is_list_plain: naming.1,
            ..options("0.0.0.0:1", Some(advertise), members)
        })
        .expect("valid")
        .expect("it finds itself")
    }

    #[test]
    fn a_node_finds_its_address_however_it_is_spelt_and_however_a_plain_list_is_ordered() {
        assert_eq!(list("B.:1", &["c:1", "a:1", "b:1"], NUMBERED).own, Some(NodeId(3)));
        assert_eq!(list("d:1", &["c:1", "a:1", "b:1"], NUMBERED).own, None);
        let [one, other] = [["c:1", "a:1", "b:1"], ["b:1", "c:1", "a:1"]]
            .map(|members| list("b:1", &members, PLAIN));
        assert_eq!((one.own, other.own), (Some(NodeId(2)), Some(NodeId(2))));
        assert_eq!(one.members, other.members);
        let by_listen =
            MemberList::of(&mut options("127.0.0.1:2", None, &["localhost:1", "localhost:2"]));
        assert_eq!(by_listen.expect("valid").and_then(|list| list.own), Some(NodeId(2)));
    }

    #[test]
    fn a_node_without_an_address_is_the_first_member_of_a_numbered_list_and_refuses_a_plain_one() {
        for listen in ["0.0.0.0:1", "127.0.0.1:1"] {
            let mut given = options(listen, None, &["a:1", "b:1"]);
            assert!(MemberList::of(&mut given).expect("valid").is_none() && given.node_id == FIRST);
            (given.finds_itself, given.is_list_plain) = PLAIN;
            let refused = MemberList::of(&mut given).expect_err("refused").to_string();
            assert!(refused.contains("set advertise"), "{refused}");
        }
    }

    #[test]
    fn an_ambiguous_list_is_refused() {
        let refused = |members: &[&str], (finds_itself, is_list_plain)| {
            MemberList::of(&mut NodeOptions {
                finds_itself,
                is_list_plain,
                ..options("0.0.0.0:1", Some("a:1"), members)
            })
            .expect_err("refused")
            .to_string()
        };
        assert!(refused(&["a:1", "b:1", "a:1"], PLAIN).contains("twice"));
        assert!(refused(&["a:1", "A.:1"], NUMBERED).contains("twice, spelt differently"));
        assert!(refused(&["a:1"], (false, true)).contains("leave node_id out"));
    }

    #[test]
    fn a_directory_runs_as_a_listed_member_only_if_it_comes_from_that_list() {
        let abc = ["a:1", "b:1", "c:1"];
        let founder = Identity::founder(
            &NodeOptions { node_id: NodeId(2), ..options("b:1", None, &abc) },
            StoreId::default(),
            0,
        );
        let joined = |former| Identity { node: NodeId(4), joined: true, former, ..founder.clone() };
        assert_eq!(list("b:1", &abc, PLAIN).id_of(&founder), Some(NodeId(2)));
        assert_eq!(
            list("b:1", &["a:1", "aa:1", "b:1", "c:1"], PLAIN).id_of(&founder),
            None,
            "the list has grown"
        );
        assert_eq!(list("moved:1", &abc, NUMBERED).id_of(&founder), Some(NodeId(2)));
        assert_eq!(
            list("c:1", &abc, NUMBERED).id_of(&founder),
            None,
            "it is on the machine of another member"
        );
        assert_eq!(
            list("b:1", &abc, NUMBERED).id_of(&joined(Some(NodeId(2)))),
            Some(NodeId(2)),
            "it has lost a disk"
        );
        assert_eq!(list("b:1", &abc, NUMBERED).id_of(&joined(None)), None);
    }
}
