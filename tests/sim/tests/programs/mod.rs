//! Generates small user programs, and checks their answers against a plain model. The other seeds
//! vary the faults, and their checkers judge only commits. These vary what a closure knows when it
//! reads.

mod program;
mod run;
mod versions;

use std::time::Duration;

use kontiki_testing::dice::Dice;
use kontiki_testing::{Cluster, Machine, Outcome};
use kontiki_types::PartitionId;
use tokio::time::sleep;

use self::program::{Place, Program};
use self::run::Rival;

/// The raw keys lie in the first two partitions, and the table in the third.
const BOUNDARIES: [&str; 2] = ["d/m", "s"];
/// The time in which the cluster recovers from a mishap.
const RECOVERY: Duration = Duration::from_secs(3);

/// Runs `work` with a client in a program's place. `key` selects the partition whose leader or
/// follower that is.
async fn at<T, R>(
    cluster: &Cluster,
    place: Place,
    key: &str,
    work: impl FnOnce(kontiki_client::Client, Machine) -> R + Send + 'static,
) -> Outcome<T>
where
    T: Send + 'static,
    R: Future<Output = T> + Send + 'static,
{
    let leader = cluster.leader_of(key).await?;
    let node = match place {
        Place::BesideLeader => leader,
        Place::BesideFollower => cluster.others(leader)[0],
        Place::Remote => return Ok(work(cluster.client().await?, Machine::Test).await),
    };
    Ok(cluster.on(node, move |running| work(running.client(), node.into())).await?)
}

fn check_seed(seed: u64, programs: u64) {
    let builder =
        Cluster::builder().seed(seed).boundaries(BOUNDARIES).configure(|node| node.balance(false));
    builder.within(Duration::from_secs(600)).run(async move |cluster| {
        let mut dice = Dice::of(seed, "programs");
        let client = cluster.client().await?;
        for partition in 2..5 {
            client.transfer_leader(PartitionId(partition), *dice.pick(&cluster.nodes())).await?;
        }
        for node in cluster.nodes() {
            cluster.jump_clock(node, dice.between(0, 10_000) as i64).await?;
        }

        let rival = Rival::spawn(cluster.clone(), client);
        for number in 0..programs {
            let program = Program::draw(number, &mut dice);
            let rival = rival.clone();
            let checked = async {
                let work = move |client, machine| run::run(program, client, machine, rival);
                let record = at(&cluster, program.place, program.partition(), work).await??;
                program.check(&record)?;
                if program.mishap.is_some() {
                    cluster.heal().await;
                    sleep(RECOVERY).await;
                }
                versions::check(&cluster, program, record).await
            };
            checked.await.map_err(|error| format!("{error}, in {program:#?}"))?;
        }
        Ok(())
    });
}

#[test]
fn generated_programs_get_the_answers_of_the_model() {
    (1..=4).for_each(|seed| check_seed(seed, 40));
}

#[test]
#[ignore = "takes minutes; `make drill NAME=programs`"]
#[allow(clippy::disallowed_methods, reason = "the drill chooses the seeds")]
fn new_seeds_get_the_answers_of_the_model() {
    let number =
        |name, default| std::env::var(name).map_or(default, |text| text.parse().expect("a number"));
    let first = number("FIRST_SEED", 100);
    (first..first + number("SEEDS", 200)).for_each(|seed| check_seed(seed, 10));
}
