//! Runs every experiment with tiny settings on real servers, and on etcd if it is installed.

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn every_part_gives_its_figures() {
    let server = kontiki_launcher::programs::built("kontiki");
    let plan = Plan {
        part: Part::value_variants().to_vec(),
        rounds: 1,
        window: 100,
        connections: 2,
        rate: 200,
        megabytes: 1,
        write_within: 30,
        leases: 20,
        ttl: 2,
        listed: 1100,
        keys: 300,
    };

    let directory = tempfile::tempdir().expect("a directory");
    let run =
        Run { plan: &plan, server, directory: directory.path().into(), etcd: Etcd::find(None), say: &|line| println!("{line}") };
    let (figures, ended) = run.measure().await;
    ended.expect("no part fails");
    let counts = Part::value_variants().iter().map(|part| figures.iter().filter(|it| it.experiment == part.name()).count());
    assert_eq!(counts.collect::<Vec<_>>(), [5, 6, 1, 1, 3, 4, 6, 1, 2]);

    // CPU time is counted in ticks and memory in pages, so such a short run may measure zero of either.
    let mut counted = figures.iter().filter(|it| !["processor time", "growth"].iter().any(|name| it.name.starts_with(name)));
    assert!(counted.all(|figure| figure.value > 0.0 && figure.value.is_finite()), "{figures:#?}");
    assert_eq!(std::fs::read_dir(directory.path()).expect("it is there").count(), 0, "the data is removed");
}
