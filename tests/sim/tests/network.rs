//! Scripts lasting faults of connections and names. The random faults end too soon to show that a
//! cluster serves beside them.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "a test: a run has a thread of its own, as in the simulator"
)]

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use kontiki_client::{Client, ClientOptions};
use kontiki_server::{LogOptions, Node};
use kontiki_sim::clock;
use kontiki_sim::host::{Death, Host, Pace};
use kontiki_sim::network::{ALL_NODES, Defects, Network};
use kontiki_testing::interpose;
use kontiki_testing::links::{How, Trouble};
use kontiki_testing::machines::{Machines, PORT};
use kontiki_types::{NodeId, PartitionId};

/// Long steps make the minutes of these scenes cheap.
const STEP: Duration = Duration::from_millis(5);
const PARTITION: PartitionId = PartitionId(2);
/// Longer than a node stays unfit after a fault.
const SETTLED_S: u64 = 45;

struct Scene {
    machines: Machines,
    network: Arc<Network>,
    callers: usize,
}

fn play(test: impl FnOnce() + Send + 'static) {
    let running = move || {
        interpose::begin(Some(1));
        test();
    };
    std::thread::Builder::new()
        .stack_size(64 * 1024 * 1024)
        .spawn(running)
        .expect("a thread")
        .join()
        .expect("no panic");
}

fn address(node: usize) -> String {
    format!("node-{}:{PORT}", node + 1)
}

impl Scene {
    /// Switches on three machines, whose nodes have these members.
    fn new(members: &[String], advertised: impl Fn(usize) -> String) -> Self {
        let names: Vec<_> = (1..=3).map(|number| format!("node-{number}")).collect();
        let network = Network::new(names.clone());
        let mut machines = Machines::with_step(1, 1, STEP);
        for (node, name) in names.into_iter().enumerate() {
            let options = Node::builder(format!("/{name}"))
                .listen(format!("0.0.0.0:{PORT}"))
                .advertise(advertised(node))
                .log(LogOptions { segment_bytes: 256 * 1024, ..LogOptions::default() });
            let host = Host::new(
                1,
                name,
                options,
                Pace { sync_ms_max: 2, work_ms_max: 2 },
                Arc::default(),
            );
            host.set_spread_leaders(false);
            host.reconfigure(|node| node.member_addresses(members.to_vec()));
            machines.add_host_with(host, network.for_node(node));
        }
        Self { machines, network, callers: 0 }
    }

    /// Returns a cluster that has been serving for a while.
    fn serving() -> Self {
        let mut scene = Self::new(&[0, 1, 2].map(address), address);
        assert!(scene.puts(1, 15));
        scene.pass(5);
        scene
    }

    fn pass(&mut self, seconds: u64) {
        let until_ms = clock::now_ms() + seconds * 1000;
        while clock::now_ms() < until_ms {
            self.machines.step().expect("no program fails");
        }
    }

    /// Makes calls with a new client on a machine of its own.
    fn call<T: 'static>(
        &mut self,
        timeout_s: u64,
        calls: impl AsyncFnOnce(Client) -> T + 'static,
    ) -> T {
        let result = Rc::new(RefCell::new(None));
        let done = Rc::clone(&result);
        let dial = self.network.dial(None);
        self.callers += 1;
        let seed = Some(self.callers as u64);
        let options = ClientOptions { seed, ..ClientOptions::default() };
        self.machines.add_once(&format!("caller-{}", self.callers), async move {
            // IP addresses, because a new process knows no name while the lookups fail.
            let addrs = [1, 2, 3].map(|number| format!("10.0.0.{number}:{PORT}"));
            let client = Client::connect_by(dial, addrs, options).await?;
            let outcome = calls(client.with_timeout(Duration::from_secs(timeout_s))).await;
            done.replace(Some(outcome));
            Ok(())
        });
        loop {
            self.machines.step().expect("the client connects");
            if let Some(outcome) = result.take() {
                return outcome;
            }
        }
    }

    fn puts(&mut self, bytes: usize, within_s: u64) -> bool {
        self.call(within_s, async move |client| client.put("key", vec![7; bytes]).await.is_ok())
    }

    /// Returns the summaries of the problems, one a line.
    fn doctor(&mut self) -> String {
        let problems = self.call(5, async |client| client.problems().await.expect("listed"));
        problems.iter().map(|problem| format!("{}: {}\n", problem.code, problem.summary)).collect()
    }

    fn can_stop(&mut self, node: usize) -> bool {
        let id = NodeId(node as u64 + 1);
        self.call(5, async move |client| client.can_stop(&[id]).await.expect("checked").is_safe())
    }

    /// Returns the term and the machine of the newest leader.
    fn leader(&self) -> (u64, usize) {
        let term = |host: &Host| {
            Some(
                host.running()?
                    .groups()?
                    .get(PARTITION)
                    .filter(|group| group.is_leader())?
                    .status()
                    .term,
            )
        };
        self.machines
            .hosts()
            .iter()
            .enumerate()
            .filter_map(|(node, host)| Some((term(host)?, node)))
            .max()
            .expect("a leader")
    }

    fn clusters(&self) -> usize {
        let running = self.machines.hosts().iter().filter_map(|host| host.running());
        running.map(|node| node.status().cluster).collect::<BTreeSet<_>>().len()
    }
}

/// Gives the leader a lasting defect, which `doctor` must name with these words.
fn leader_gives_way(defects: fn(u64) -> Defects, cause: &'static str) {
    play(move || {
        let mut scene = Scene::serving();
        let (_, bad) = scene.leader();
        scene.network.settle(defects(1 << bad));
        scene.puts(4000, 1);
        assert!(scene.puts(4000, 20), "{}", scene.doctor());

        scene.pass(5);
        let successor = scene.leader();
        scene.pass(SETTLED_S);
        assert_ne!(successor.1, bad);
        assert_eq!(scene.leader(), successor, "the leadership does not return");

        let listed = scene.doctor();
        assert!(listed.contains(&cause.replace("nX", &format!("n{}", bad + 1))), "{listed}");
        assert!(!scene.can_stop(successor.1) && scene.can_stop(bad));

        scene.network.settle(Defects::default());
        scene.pass(10);
        assert!(scene.can_stop(successor.1), "{}", scene.doctor());
    });
}

#[test]
fn a_leader_whose_port_is_closed_gives_way() {
    leader_gives_way(
        |closed| Defects { closed, ..Defects::default() },
        "link-broken: nX runs and reaches",
    );
}

#[test]
fn a_leader_that_accepts_no_new_connections_gives_way() {
    leader_gives_way(
        |closed_to_new| Defects { closed_to_new, ..Defects::default() },
        "link-broken: nX runs and reaches",
    );
}

#[test]
fn a_leader_with_a_wrong_mtu_gives_way() {
    leader_gives_way(
        |wrong_mtu| Defects { wrong_mtu, ..Defects::default() },
        "link-broken: large packets are lost between nX",
    );
}

#[test]
fn a_wrong_mtu_on_all_nodes_does_not_make_the_leadership_circle() {
    play(|| {
        let mut scene = Scene::serving();
        scene.network.settle(Defects { wrong_mtu: 0b111, ..Defects::default() });
        assert!(!scene.puts(4000, 25));

        let leader = scene.leader();
        assert!(!scene.puts(4000, SETTLED_S));
        assert_eq!(scene.leader(), leader);
        assert!(scene.doctor().contains("large packets are lost"));
    });
}

#[test]
fn nodes_reconnect_while_no_name_resolves() {
    play(|| {
        let mut scene = Scene::serving();
        scene.network.settle(Defects { fails_lookups: true, ..Defects::default() });
        scene.machines.settle_links(&[Trouble { from: 0b111, to: 0b111, how: How::Cut }]);
        scene.pass(5);
        scene.machines.settle_links(&[]);
        assert!(scene.puts(1, 15));
    });
}

#[test]
fn nodes_behind_one_name_never_create_two_clusters() {
    for (advertises_it, is_staggered) in
        [(false, false), (false, true), (true, false), (true, true)]
    {
        play(move || {
            let name = format!("{ALL_NODES}:{PORT}");
            let advertised = |node| if advertises_it { name.clone() } else { address(node) };
            let mut scene = Scene::new(std::slice::from_ref(&name), advertised);
            if is_staggered {
                [1, 2].into_iter().for_each(|node| scene.machines.kill(node, Death::Killed, false));
                scene.pass(5);
                [1, 2].into_iter().for_each(|node| scene.machines.revive(node));
            }
            scene.pass(20);
            assert!(
                scene.clusters() <= 1,
                "advertised: {advertises_it}, staggered: {is_staggered}"
            );
        });
    }
}

#[test]
fn a_single_node_starts_although_its_own_name_has_another_address() {
    play(|| {
        let mut scene = Scene::new(&[address(0)], address);
        scene.network.settle(Defects { extra_address: 0b1, ..Defects::default() });
        scene.pass(10);
        assert!(
            scene.machines.hosts().iter().all(|host| host.running().is_some()),
            "it starts, and the others join"
        );
        assert_eq!(scene.clusters(), 1);
    });
}
