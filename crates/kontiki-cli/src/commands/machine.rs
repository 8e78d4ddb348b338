//! Derives a server's defaults from the memory that its process may use.

use std::hint::black_box;
use std::path::Path;

use kontiki::limits::MEMORY_BYTES_MIN;
use tikv_jemalloc_ctl::{Access as _, AsName as _, arenas};

use crate::settings::Budget;

/// A memory budget below this counts as small: it has no room for the unused parts of huge pages,
/// or for freed memory that the allocator retains. Each of these two overheads can waste about
/// 100 MB.
const SMALL_BELOW_BYTES: usize = 512 << 20;
/// jemalloc's `oversize_threshold`. Blocks from this size on, such as the responses to etcd's large
/// range reads, are seldom reused, and a second's worth of them can take over 100 MB.
const LARGE_BLOCK_BYTES_MIN: usize = 8 << 20;

/// Returns the default memory budget: half of the memory that the process may use. The rest is left
/// for the page cache, through which the storage engine reads its files. Returns `None` on a system
/// with neither cgroups nor `/proc/meminfo`.
pub(super) fn default_budget() -> Option<Budget> {
    budget_by(|path| std::fs::read_to_string(path).ok())
}

fn budget_by(read: impl Fn(&Path) -> Option<String>) -> Option<Budget> {
    let limits = [
        (machine_bytes(&read), "the machine's memory"),
        (cgroup_bytes(&read), "the cgroup's limit"),
    ];
    let (limit, name) =
        limits.into_iter().filter_map(|(bytes, name)| Some((bytes?, name))).min()?;
    let part =
        if limit / 2 < MEMORY_BYTES_MIN { "the minimum, which is more than half" } else { "half" };
    Some(Budget {
        bytes: (limit / 2).max(MEMORY_BYTES_MIN),
        source: format!("{part} of {name} of {} MiB", limit >> 20),
    })
}

fn machine_bytes(read: &impl Fn(&Path) -> Option<String>) -> Option<usize> {
    let figures = read(Path::new("/proc/meminfo"))?;
    let total = figures.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    total.trim().strip_suffix("kB")?.trim().parse::<usize>().ok()?.checked_mul(1024)
}

/// Returns the lowest memory limit of the process's cgroup (v1 or v2) and its ancestors. In a
/// container, the cgroup's listed path may not exist, and its limit is then found at the root.
fn cgroup_bytes(read: &impl Fn(&Path) -> Option<String>) -> Option<usize> {
    let mut limits = Vec::new();
    for line in read(Path::new("/proc/self/cgroup"))?.lines() {
        let Some((controllers, group)) =
            line.split_once(':').and_then(|(_, rest)| rest.split_once(':'))
        else {
            continue;
        };
        let (root, files): (&str, &[&str]) = match controllers {
            "" => ("/sys/fs/cgroup", &["memory.max", "memory.high"]),
            _ if controllers.split(',').any(|name| name == "memory") => {
                ("/sys/fs/cgroup/memory", &["memory.limit_in_bytes"])
            }
            _ => continue,
        };
        for group in Path::new(group.trim_start_matches('/')).ancestors() {
            // A cgroup without a limit reports `max`, which does not parse as a number and is
            // skipped.
            limits.extend(files.iter().filter_map(|file| {
                read(&Path::new(root).join(group).join(file))?.trim().parse::<usize>().ok()
            }));
        }
    }
    limits.into_iter().min()
}

/// Disables transparent huge pages if the memory budget is small.
#[cfg(target_os = "linux")]
pub(super) fn fit_pages_to(budget: &Budget) {
    if budget.bytes < SMALL_BELOW_BYTES
        && let Err(error) = nix::sys::prctl::set_thp_disable(true)
    {
        tracing::warn!(
            %error,
            "huge pages could not be switched off; the process may exceed its memory budget"
        );
    }
}

/// The allocator uses huge pages only on Linux.
#[cfg(not(target_os = "linux"))]
pub(super) fn fit_pages_to(_: &Budget) {}

/// Makes the allocator return large freed blocks to the system immediately, and all freed memory if
/// the memory budget is small.
pub(super) fn fit_allocator_to(budget: &Budget) {
    // The arena for large blocks is the last one, and exists only once it has been used.
    drop(black_box(Vec::<u8>::with_capacity(LARGE_BLOCK_BYTES_MIN)));
    let count = arenas::narenas::read().unwrap_or(0);
    let is_small = budget.bytes < SMALL_BELOW_BYTES;

    if is_small && let Err(error) = "arenas.dirty_decay_ms\0".name().write(0_isize) {
        tracing::warn!(
            %error,
            "the allocator could not be configured; the process may exceed its memory budget"
        );
    }
    for arena in (0..count).filter(|arena| is_small || arena + 1 == count) {
        // This fails for a jemalloc arena that does not exist yet. Such an arena will use the
        // default that was set above.
        let _ = format!("arena.{arena}.dirty_decay_ms\0").name().write(0_isize);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[cfg_attr(not(optimised), ignore = "an unoptimised build may have no jemalloc: make test-all")]
    fn large_blocks_return_at_once_and_others_only_under_a_small_budget() {
        let large = tikv_jemalloc_ctl::opt::narenas::read().expect("known");
        let returns_at_once = |bytes| {
            fit_allocator_to(&Budget { bytes, source: String::new() });
            drop(black_box(vec![1_u8; 32 << 20]));
            ["arenas", "arena.0", &format!("arena.{large}")].map(|arena| {
                let decay_ms: isize =
                    format!("{arena}.dirty_decay_ms\0").name().read().expect("known");
                decay_ms == 0
            })
        };
        assert_eq!(returns_at_once(SMALL_BELOW_BYTES), [false, false, true]);
        assert_eq!(returns_at_once(SMALL_BELOW_BYTES - 1), [true, true, true]);
    }

    fn budget(files: &[(&str, &str)]) -> (usize, String) {
        let files =
            [&[("/proc/meminfo", "MemTotal:        8388608 kB\nMemFree: 1 kB\n")], files].concat();
        let read = |path: &Path| {
            files
                .iter()
                .find(|(name, _)| Path::new(name) == path)
                .map(|(_, text)| (*text).to_owned())
        };
        budget_by(read).map(|budget| (budget.bytes >> 20, budget.source)).expect("known")
    }

    #[test]
    fn the_default_is_half_of_the_lowest_limit() {
        let machine = (4096, "half of the machine's memory of 8192 MiB".to_owned());
        assert_eq!(budget(&[]), machine);
        let second = ("/proc/self/cgroup", "0::/a.slice/b\n");
        let own = "/sys/fs/cgroup/a.slice/b/memory.max";
        assert_eq!(budget(&[second, (own, "max\n")]), machine);
        let nested = budget(&[
            second,
            (own, "2147483648\n"),
            ("/sys/fs/cgroup/a.slice/memory.high", "1073741824\n"),
        ]);
        assert_eq!(nested, (512, "half of the cgroup's limit of 1024 MiB".to_owned()));

        let first = ("/proc/self/cgroup", "4:memory:/docker/f0\n0::/\n");
        let root = "/sys/fs/cgroup/memory/memory.limit_in_bytes";
        assert_eq!(budget(&[first, (root, "9223372036854771712\n")]), machine);
        assert_eq!(budget(&[first, (root, "1073741824\n")]).0, 512);
        assert_eq!(
            budget(&[first, (root, "104857600\n")]).0,
            MEMORY_BYTES_MIN >> 20,
            "a small container still starts"
        );
        assert_eq!(budget_by(|_| None), None);
    }
}
