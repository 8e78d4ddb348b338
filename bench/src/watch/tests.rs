//! Runs every experiment with tiny settings on real servers, and on etcd if it is installed.

use super::*;
use crate::etcd::Etcd;

#[tokio::test(flavor = "multi_thread")]
async fn every_part_gives_its_figures() {
    let server = kontiki_launcher::programs::built("kontiki");
    let plan = Plan {
        part: Part::value_variants().to_vec(),
        rounds: 1,
        window: 100,
        connections: 2,
        rate: 200,
        leases: 20,
        ttl: 2,
    };

    let directory = tempfile::tempdir().expect("a directory");
    let harness = Harness {
        server,
        directory: directory.path().into(),
        etcd: Etcd::find(None),
        postgres: None,
        say: &|line| println!("{line}"),
    };
    let (figures, ended) = run(&plan, &harness).await;
    ended.expect("no part fails");
    let counts = Part::value_variants()
        .iter()
        .map(|part| figures.iter().filter(|it| it.experiment == part.name()).count());
    assert_eq!(counts.collect::<Vec<_>>(), [5, 6, 1, 1, 3, 6, 16]);

    // CPU time is counted in ticks, so such a short run may measure none.
    let mut counted = figures.iter().filter(|it| !it.name.starts_with("processor time"));
    assert!(counted.all(|figure| figure.value > 0.0 && figure.value.is_finite()), "{figures:#?}");
    assert_eq!(
        std::fs::read_dir(directory.path()).expect("it is there").count(),
        0,
        "the data is removed"
    );
}
