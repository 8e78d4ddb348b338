//! Times a hot path with criterion, for developers who want nanoseconds. It asserts nothing,
//! because other work on the machine changes the times.

use std::time::{Duration, Instant};

use criterion::Criterion;
use kontiki_bench::Failure;

use crate::guard::chosen;
use crate::paths::Kind;

/// Times the paths whose names contain one of `only`, or all paths if `only` is empty. The counting
/// allocator adds a nanosecond or two to each allocation.
pub(crate) fn run(only: &[String]) -> Result<(), Failure> {
    let mut criterion = Criterion::default()
        .without_plots()
        .sample_size(20)
        .warm_up_time(Duration::from_millis(500))
        .measurement_time(Duration::from_secs(2));

    for path in chosen(only)? {
        let Kind::Alone(prepare) = path.kind else { continue };
        let mut operation = prepare()?;
        let mut failed = None;
        criterion.bench_function(path.name, |bencher| {
            bencher.iter_custom(|count| {
                let timed = operation.prepare(count).and_then(|()| {
                    let begun = Instant::now();
                    (0..count).try_for_each(|_| operation.run())?;
                    Ok(begun.elapsed())
                });
                timed.unwrap_or_else(|failure| {
                    failed.get_or_insert(failure);
                    // criterion divides by this duration, so it must not be zero.
                    Duration::from_nanos(count)
                })
            });
        });

        if let Some(failure) = failed {
            return Err(Failure::new(format!("{}: {failure}", path.name)));
        }
    }

    criterion.final_summary();
    Ok(())
}
