//! Compiles and runs the examples in the documentation as doc tests. They are included here because
//! a packaged crate does not contain the documentation. `tests/support/examples` runs the examples
//! that are marked `no_run`, except one that needs S3.

#[doc = include_str!("../../../README.md")]
struct Readme;

#[doc = include_str!("../../../docs/develop/embedding.md")]
struct Embedding;

#[doc = include_str!("../../../docs/develop/production.md")]
struct Production;

#[doc = include_str!("../../../docs/develop/keys.md")]
struct Keys;

#[doc = include_str!("../../../docs/develop/testing.md")]
struct Testing;

#[doc = include_str!("../../../docs/develop/chaos.md")]
struct Chaos;

#[doc = include_str!("../../../docs/operate/security.md")]
struct Security;

#[doc = include_str!("../../../docs/develop/transactions.md")]
struct Transactions;

#[doc = include_str!("../../../docs/develop/watch.md")]
struct Watch;

#[doc = include_str!("../../../docs/develop/leases.md")]
struct Leases;

#[doc = include_str!("../../../docs/operate/namespaces.md")]
struct Namespaces;

#[doc = include_str!("../../../docs/develop/recipes.md")]
struct Recipes;

#[doc = include_str!("../../../docs/develop/tables.md")]
struct Tables;

#[doc = include_str!("../../../docs/start/tutorial.md")]
struct Tutorial;

#[doc = include_str!("../../compat/released-examples.txt")]
struct Released;
