//! A readable text format for histories, with one lane per process and time running to the right.
//!
//! ```text
//!   p1  [put x 1 @3]    [put x 2        ?
//!   p2          [get x 1 @3]     [get x 2]    [cas x 2 3 no]
//!   p3                      [del x)
//! ```
//!
//! `[` starts a call, and the character after its text ends it: `]` if it was acknowledged, `)` if
//! it failed without effect, and `?` if the process stopped waiting with an unknown outcome. Two
//! calls overlap if their columns do, and each column is 10 us. The text is the call's name, its
//! key, and its arguments or results:
//!
//! | call | text | | call | text |
//! |---|---|---|---|---|
//! | get | `get x 1`, absent: `get x -` | | set | `add s a`, `members s a,b`, empty: `members s -` |
//! | put, delete | `put x 1`, `del x` | | lists | `append f a:1`, `lists f a:1,2 b:3` |
//! | compare-and-swap | `cas x 1 2`, by version: `cas x =7 2` | | snapshot | `snapshot r/ r/a=1@3 r/b=2@4 @5` |
//! | counter | `inc n`, `inc n 4`, `count n 4` | | | |
//!
//! Optional suffixes are `@7` for the version, `#7` for the session, `%7` for the partition, and
//! `no` for a condition that did not hold. `get~` is a read that may be stale, and its suffix `<7`
//! is the upper bound on staleness that it reported, in microseconds.

mod parse;
mod render;

pub use parse::parse;
pub use render::{notation, render};
