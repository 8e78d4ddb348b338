//! Measures the cost that a token adds to a call. It compares the server's processor time, because the client of these tests is
//! too slow to saturate a server.

use futures::future::join_all;
use serde_json::json;

use super::Fronts;
use super::wire::Etcd;

/// The rounds are many and short, so that both servers meet the same noise from the rest of the machine.
const ROUNDS: usize = 91;
const CALLERS: usize = 64;
const CALLS_EACH: usize = 30;
const RATIO_MAX: f64 = 1.05;

/// Returns the processor time of all threads of a process, in ns.
fn processor_time(pid: u32) -> f64 {
    let threads = std::fs::read_dir(format!("/proc/{pid}/task")).unwrap();
    let stats = threads.filter_map(|thread| std::fs::read_to_string(thread.ok()?.path().join("schedstat")).ok());
    stats.map(|stat| stat.split(' ').next().unwrap().parse::<f64>().unwrap()).sum()
}

/// Returns the server's processor time for one round of calls.
async fn cost(etcd: &Etcd, pid: u32, method: &str) -> f64 {
    let caller = async |number: usize| {
        for _ in 0..CALLS_EACH {
            etcd.ok(method, json!({ "key": format!("app/{number}") })).await;
        }
    };
    let before = processor_time(pid);
    join_all((0..CALLERS).map(caller)).await;
    processor_time(pid) - before
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a measurement that needs an idle machine: make drill NAME=token-cost"]
async fn a_token_costs_at_most_five_percent() {
    let (open, protected) = tokio::join!(Fronts::start(1, &[]), Fronts::start(1, &[]));
    protected.at[0].add_root_and_app().await;
    protected.at[0].ok("Auth.AuthEnable", json!({})).await;
    let user = protected.at[0].login("app", "apppw").await;
    let [open_pid, protected_pid] = [&open, &protected].map(|fronts| fronts.cluster.nodes()[0].pid().unwrap());
    let mut medians = Vec::new();
    for method in ["KV.Put", "KV.Range"] {
        let mut ratios = Vec::new();
        for _ in 0..ROUNDS {
            ratios.push(cost(&user, protected_pid, method).await / cost(&open.at[0], open_pid, method).await);
        }
        ratios.sort_by(f64::total_cmp);
        let quartiles = [1, 2, 3].map(|quarter| ratios[quarter * ROUNDS / 4]);
        println!("{method} with a token, as a ratio to one without, by quartiles: {quartiles:.3?}");
        medians.push(quartiles[1]);
    }
    assert!(medians.iter().all(|median| *median <= RATIO_MAX), "{medians:.3?}");
}
