//! Builds an explanation: the timing reports of all calls that a future makes. While the future is
//! polled, nodes in this process add their reports directly, and clients ask remote nodes for
//! theirs.

use std::cell::{Cell, RefCell};
use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use kontiki_types::report::{CallReport, Millis};
use parking_lot::Mutex;
use pin_project_lite::pin_project;
use tokio::time::Instant;
use tracing::Span;

use crate::trace::may_trace;

/// The maximum number of reports in one explanation. If there are more, those with the longest
/// durations are kept.
const REPORTS_MAX: usize = 32;

type Collector = Arc<Mutex<Vec<CallReport>>>;

thread_local! {
    static COLLECTOR: RefCell<Option<Collector>> = const { RefCell::new(None) };
    /// Whether `COLLECTOR` is set. This is a separate flag because a thread-local variable without
    /// a destructor is quicker to read.
    static IS_EXPLAINING: Cell<bool> = const { Cell::new(false) };
}

/// Where the calls of a future spent their time.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Explanation {
    /// How long the whole future took.
    pub took: Duration,
    /// The reports of the nodes that worked on the calls, in the order of their arrival. If there
    /// are more than 32, those with the longest durations are kept.
    pub reports: Vec<CallReport>,
}

impl fmt::Display for Explanation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "took {} in all", Millis::from(self.took))?;
        self.reports.iter().try_for_each(|report| match report.node {
            Some(node) => write!(f, "\n  {node}: {report}"),
            None => write!(f, "\n  client: {report}"),
        })
    }
}

/// Runs `work`, and also returns where its Kontiki calls spent their time. Tasks that `work` spawns
/// are not included.
///
/// The calls that `work` makes bypass the multiplexed gRPC stream, so use this for single calls,
/// not for a whole workload.
pub async fn explained<F: Future>(work: F) -> (F::Output, Explanation) {
    let since = Instant::now();
    let collector = Collector::default();
    let context = Inherited { collector: Some(collector.clone()), span: Span::none() };
    let output = Within { work, context: Some(Box::new(context)) }.await;
    let reports = std::mem::take(&mut *collector.lock());
    (output, Explanation { took: since.elapsed(), reports })
}

/// Returns whether the current call is to be explained.
#[inline]
pub fn is_explaining() -> bool {
    IS_EXPLAINING.get()
}

/// Adds a report to the current explanation, if there is one.
pub fn collect(report: CallReport) {
    let Some(collector) = COLLECTOR.with_borrow(Clone::clone) else { return };
    let mut reports = collector.lock();
    reports.push(report);
    if reports.len() > REPORTS_MAX
        && let Some(quickest) = (0..reports.len()).min_by_key(|at| reports[*at].took)
    {
        reports.remove(quickest);
    }
}

/// Lets a future that will run in another task contribute to the current explanation and the
/// current trace.
#[inline]
pub fn inherit<F: Future>(work: F) -> impl Future<Output = F::Output> {
    let inherited = || {
        Box::new(Inherited {
            collector: COLLECTOR.with_borrow(Clone::clone),
            span: Span::current(),
        })
    };
    Within { work, context: (is_explaining() || may_trace()).then(inherited) }
}

struct Inherited {
    collector: Option<Collector>,
    span: Span,
}

pin_project! {
    struct Within<F> {
        #[pin]
        work: F,
        context: Option<Box<Inherited>>,
    }
}

impl<F: Future> Future for Within<F> {
    type Output = F::Output;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<F::Output> {
        let this = self.project();
        let _entered = this
            .context
            .as_ref()
            .map(|context| (context.span.enter(), Restore(swap(context.collector.clone()))));
        this.work.poll(cx)
    }
}

/// Installs a collector, and returns the one that it replaces.
fn swap(collector: Option<Collector>) -> Option<Collector> {
    IS_EXPLAINING.set(collector.is_some());
    COLLECTOR.replace(collector)
}

/// Reinstalls the outer collector, even after a panic.
struct Restore(Option<Collector>);

impl Drop for Restore {
    fn drop(&mut self) {
        swap(self.0.take());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn call(took_ms: u64) {
        tokio::task::yield_now().await;
        collect(CallReport::new("read", Duration::from_millis(took_ms)));
    }

    fn times_ms(explanation: &Explanation) -> Vec<u128> {
        explanation.reports.iter().map(|report| report.took.as_millis()).collect()
    }

    #[tokio::test]
    async fn only_the_explained_future_and_its_heirs_contribute() {
        let work = async {
            call(1).await;
            tokio::spawn(call(2)).await.expect("runs");
            tokio::spawn(inherit(call(3))).await.expect("runs");
            assert_eq!(times_ms(&explained(call(4)).await.1), [4]);
            call(5).await;
        };
        let (((), explanation), ()) = tokio::join!(explained(work), call(6));
        assert_eq!(times_ms(&explanation), [1, 3, 5]);
        assert!(!is_explaining());
    }

    #[tokio::test]
    async fn of_too_many_reports_the_slowest_are_kept() {
        let work = async {
            for took_ms in (0..1000).rev() {
                call(took_ms).await;
            }
        };
        assert_eq!(times_ms(&explained(work).await.1), (968..1000).rev().collect::<Vec<_>>());
    }
}
