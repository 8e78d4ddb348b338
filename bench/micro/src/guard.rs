//! Counts the cost of the hot paths, each in its own process under callgrind.
//!
//! ```text
//!   guard ── valgrind --tool=callgrind micro count storage/apply      one process per path
//!              │ stdout: allocations, bytes                           by the allocator of the process
//!              └ storage-apply.callgrind.1: "totals: N M"             instructions and atomic operations between two functions (meter.rs)
//! ```

use std::path::{Path as File, PathBuf};
use std::process::{Command, Stdio};

use kontiki_bench::Failure;
use kontiki_micro::{Cost, Figures};

use crate::meter;
use crate::paths::{ALL, Kind, Path};

/// Runs a hot path `path.count` times. Returns the line for the counting process to print: the
/// number of allocations, their total bytes, and the atomic operations that counting them took.
pub(crate) fn count(path: &Path) -> Result<String, Failure> {
    let allocated = match path.kind {
        Kind::Cluster(run) => run(path.count)?,
        Kind::Alone(prepare) => {
            let mut operation = prepare()?;
            // Warm up, so that buffers have grown and caches are filled before counting begins.
            operation.prepare(path.count / 4 + path.count)?;
            (0..path.count / 4).try_for_each(|_| operation.run())?;
            let begun = meter::counting_begins();
            (0..path.count).try_for_each(|_| operation.run())?;
            meter::counting_ends(&begun)
        }
    };
    Ok(format!("{} {} {}", allocated.allocations, allocated.bytes, allocated.own_atomics))
}

/// Measures the hot paths whose names contain one of `only`, or all paths if `only` is empty. The
/// callgrind profiles are kept in `profiles`.
pub(crate) fn figures(only: &[String], profiles: &File) -> Result<Figures, Failure> {
    let mut figures = Figures { counted_with: counted_with()?, paths: Vec::new() };
    std::fs::create_dir_all(profiles)
        .map_err(Failure::doing(format!("creating {}", profiles.display())))?;
    for path in chosen(only)? {
        eprintln!("counting {}: {}", path.name, path.operation);
        figures.paths.push((path.name.to_owned(), cost(path, &profile(profiles, path.name))?));
    }
    Ok(figures)
}

/// Returns the hot paths whose names contain one of `only`, or all paths if `only` is empty.
pub(crate) fn chosen(only: &[String]) -> Result<Vec<&'static Path>, Failure> {
    let wanted =
        |path: &&Path| only.is_empty() || only.iter().any(|part| path.name.contains(part.as_str()));
    let chosen: Vec<_> = ALL.iter().filter(wanted).collect();
    if chosen.is_empty() {
        return Err(Failure::new(format!(
            "no path is called {}; `micro list` names them all",
            only.join(" or ")
        )));
    }
    Ok(chosen)
}

/// Returns the file to which callgrind writes a hot path's profile.
pub(crate) fn profile(profiles: &File, name: &str) -> PathBuf {
    // callgrind's first dump (suffix `.1`) covers the code between `counting_begins` and
    // `counting_ends`.
    profiles.join(format!("{}.callgrind.1", name.replace('/', "-")))
}

fn cost(path: &Path, profile: &File) -> Result<Cost, Failure> {
    let doing = |what: &str| format!("{what} {}", path.name);

    // A profile from an earlier run must not be mistaken for this run's.
    let _ = std::fs::remove_file(profile);
    let own = std::env::current_exe().map_err(Failure::doing("finding this program's own path"))?;
    let mut valgrind = Command::new("valgrind");
    valgrind.args(["--tool=callgrind", "--collect-bus=yes", "--quiet"]);
    valgrind.arg(format!("--callgrind-out-file={}", profile.with_extension("").display()));
    valgrind
        .args([format!("--zero-before={}", meter::BEGIN), format!("--dump-before={}", meter::END)]);

    let output = valgrind.arg(own).args(["count", path.name]).stderr(Stdio::inherit()).output();
    let output = output.map_err(Failure::doing("starting valgrind"))?;
    if !output.status.success() {
        return Err(Failure::new(format!(
            "{} ended with {}; see above",
            doing("counting"),
            output.status
        )));
    }

    let said = String::from_utf8_lossy(&output.stdout);
    let numbers: Vec<f64> =
        said.split_whitespace().filter_map(|number| number.parse().ok()).collect();
    let [allocations, bytes, own_atomics] = numbers[..] else {
        return Err(Failure::new(format!(
            "{} gave `{}`, not three numbers",
            doing("counting"),
            said.trim()
        )));
    };

    let seen = std::fs::read_to_string(profile)
        .map_err(Failure::doing(format!("reading {}", profile.display())))?;
    let totals = seen.lines().find_map(|line| line.strip_prefix("totals: ")).unwrap_or_default();
    let mut totals = totals.split_whitespace().filter_map(|total| total.parse::<f64>().ok());
    let instructions = totals
        .next()
        .ok_or_else(|| Failure::new(format!("{} names no totals", profile.display())))?;
    // callgrind leaves out a trailing zero.
    let atomics = (totals.next().unwrap_or(0.0) - own_atomics).max(0.0);

    let each = |total: f64| total / path.count as f64;
    Ok(Cost {
        instructions: each(instructions),
        allocations: each(allocations),
        bytes: each(bytes),
        atomics: Some(each(atomics)),
    })
}

/// Returns the tool versions and CPU features that affect the counts. CPU features select the
/// implementations of both the C library's `memcpy` and the frame checksum.
fn counted_with() -> Result<Vec<(String, String)>, Failure> {
    let valgrind = first_line("valgrind", &["--version"]).map_err(|_| {
        Failure::new(
            "valgrind is not there, which counts the instructions; install it (Debian: apt install \
             valgrind) and try again",
        )
    })?;
    let rustc = first_line("rustc", &["--version"])?;
    let libc =
        first_line("getconf", &["GNU_LIBC_VERSION"]).unwrap_or_else(|_| "unknown".to_owned());
    let known =
        [("rustc", rustc), ("valgrind", valgrind), ("libc", libc), ("processor", processor())];
    Ok(known.map(|(name, version)| (name.to_owned(), version)).into())
}

fn first_line(program: &str, arguments: &[&str]) -> Result<String, Failure> {
    let output = Command::new(program)
        .args(arguments)
        .output()
        .map_err(Failure::doing(format!("starting {program}")))?;
    let said = String::from_utf8_lossy(&output.stdout);
    let line = said
        .lines()
        .next()
        .map(|line| line.trim_start_matches(program).trim_start_matches('-').trim().to_owned());
    line.ok_or_else(|| Failure::new(format!("{program} says nothing of its version")))
}

/// Returns the architecture, and the features that select which variant of a function runs.
#[cfg(target_arch = "x86_64")]
fn processor() -> String {
    let features = [
        ("avx2", std::is_x86_feature_detected!("avx2")),
        ("pclmulqdq", std::is_x86_feature_detected!("pclmulqdq")),
    ];
    let there = features.iter().filter(|(_, there)| *there).map(|(name, _)| *name);
    std::iter::once("x86_64").chain(there).collect::<Vec<_>>().join(" ")
}

#[cfg(not(target_arch = "x86_64"))]
fn processor() -> String {
    std::env::consts::ARCH.to_owned()
}
