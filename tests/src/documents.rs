//! Compiles and runs the examples in the documentation as doc tests. They are included here because a packaged crate does not
//! contain the documentation. `tests/examples/manual.rs` runs the examples that are marked `no_run`, except one that needs S3.

#[doc = include_str!("../../README.md")]
struct Readme;

#[doc = include_str!("../../docs/embedding.md")]
struct Embedding;

#[doc = include_str!("../../docs/keys.md")]
struct Keys;

#[doc = include_str!("../../docs/testing.md")]
struct Testing;

#[doc = include_str!("../../docs/security.md")]
struct Security;

#[doc = include_str!("../../docs/transactions.md")]
struct Transactions;

#[doc = include_str!("../../docs/watch.md")]
struct Watch;

#[doc = include_str!("../../docs/leases.md")]
struct Leases;

#[doc = include_str!("../../docs/counters.md")]
struct Counters;

#[doc = include_str!("../../docs/namespaces.md")]
struct Namespaces;

#[doc = include_str!("../../docs/recipes.md")]
struct Recipes;

#[doc = include_str!("../../docs/console.md")]
struct Console;

#[doc = include_str!("../../docs/tables.md")]
struct Tables;

#[doc = include_str!("../../docs/tutorial.md")]
struct Tutorial;
