//! Code as it could be written for version 0.1.7. It uses what that version added, and only has to compile.

use std::time::Duration;

use kontiki::WatchOptions;
use kontiki::testing::chaos::{Fault, Report, Summary};
use kontiki::testing::{Chaos, Cluster};

const _: fn(WatchOptions) -> WatchOptions = WatchOptions::in_order_or_reload;
const _: fn(&Summary) -> [u64; 3] = |summary| [summary.seeds(), summary.succeeded(), summary.count(Fault::Crash)];
const _: fn(&Report) -> &[Fault] = Report::faults;
const _: fn(&Report) -> &str = |report| report.command().unwrap_or(report.why());
const _: fn() -> bool = passes;

fn passes() -> bool {
    let chaos = Chaos::new().cluster(Cluster::builder()).seeds(2).rounds(1).callers(2).think_time(Duration::ZERO);
    let chaos = chaos.only([Fault::Pause, Fault::LostReply]).without([Fault::Split]);
    let chaos = chaos.service(async |node| Ok(node.client())).setup(async |_| Ok(()));

    let test = chaos.workload(async |op| {
        op.note(op.id() + op.random(10));
        Ok(op.service().add("count", 1).await?)
    });
    let result = test.try_verify(async |run| {
        run.cluster().pause(1, Duration::from_secs(1)).await?;
        assert!(run.operations().iter().all(|record| record.value().is_none() || record.error_kind().is_none()));
        assert!(run.client().add("count", 0).await? >= run.values().count() as i64);
        Ok(())
    });
    result.is_ok()
}
