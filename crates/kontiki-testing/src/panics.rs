//! Records panics on a run's thread. tokio catches panics in tasks, so without this module, a node
//! with a panicked task would only look slow.

use std::cell::RefCell;
use std::panic::{self, PanicHookInfo};
use std::sync::Once;

/// The messages of debug assertions in dependencies that are known to fail spuriously. These panics
/// are ignored.
///
/// In openraft 0.10.2, a replication stream asserts that the range of log ids that it reads is not
/// reversed. After a leader change, the range that the old leader's stream reads can be reversed,
/// because the new leader's log ids are greater even where its log is shorter. The stream then
/// notices the new leader, and ends.
const KNOWN: &[&str] = &["read_log_entries received reversed range"];

thread_local! {
    /// The panics recorded on this thread, if it is a run's thread.
    static NOTED: RefCell<Option<Vec<String>>> = const { RefCell::new(None) };
}

static INSTALLED: Once = Once::new();

/// Records this thread's panics from now on. The previous panic hook still runs, for this thread
/// and all others.
pub fn note() {
    INSTALLED.call_once(|| {
        let before = panic::take_hook();
        panic::set_hook(Box::new(move |info| {
            if !is_known(info) {
                before(info);
            }
        }));
    });
    NOTED.set(Some(Vec::new()));
}

/// The panics of this thread since [`note`].
pub fn noted() -> Vec<String> {
    NOTED.with_borrow(|noted| noted.clone().unwrap_or_default())
}

/// Records a panic of a run, and returns whether it should be ignored.
fn is_known(info: &PanicHookInfo<'_>) -> bool {
    // An exiting thread may have dropped its list already, so use `try_with`. A panic in the hook
    // would abort the process.
    let known = NOTED.try_with(|noted| {
        let mut noted = noted.try_borrow_mut().ok()?;
        let text = info.to_string();
        let known = KNOWN.iter().any(|known| text.contains(known));
        if !known {
            noted.as_mut()?.push(text);
        }
        Some(known && noted.is_some())
    });
    known.ok().flatten().unwrap_or(false)
}
