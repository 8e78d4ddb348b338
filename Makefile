# The habits of this repository: everything people and CI do goes through these targets. `make` alone prints them.
#
# Each target that compiles does its own set-up first (scripts/setup: a look, and apt only for what is missing), so that
# `make demo` and `make test` work on a fresh Debian 12 with nothing but a Rust toolchain.

SHELL := /bin/bash
.SHELLFLAGS := -euo pipefail -c
.DEFAULT_GOAL := help
.PHONY: help setup check fix api proto build test test-quick upgrade sim sweep meta planted chaos chaos-all alerts alerts-drill etcd-alerts-drill etcd-move-drill backup-drill chart chart-drill trace-drill token-cost slow-disk-drill demo cluster bench bench-quick bench-nodes bench-tls bench-txn bench-watch bench-size bench-growth bench-splits bench-neighbour bench-micro bench-guard doc deny package install-test

# ccache stands in for the C++ compiler by coming first in PATH; where it is not installed the folder is not there and nothing
# changes. CC and CXX stay unset on purpose: cargo would see a change of theirs as a reason to build RocksDB again.
export PATH := $(CURDIR)/scripts/cxx:/usr/lib/ccache:$(PATH)

# For a short cycle of editing and testing: compiles the workspace incrementally and without optimisation, beside the usual build.
ifdef UNOPTIMISED
export RUSTC_WORKSPACE_WRAPPER := $(CURDIR)/scripts/rustc/unoptimised
endif

# Always the whole workspace: single packages enable other features of the shared dependencies, and cargo builds them again.
# Only the benchmarks name their packages: they have a profile of their own, and need no tests in it.
CARGO ?= cargo
LOCKED := --locked

# What waits for fsyncs starts with a calm disk. A build leaves gigabytes that the kernel writes out when it likes, and an fsync waits behind
# them: up to half a second was measured.
CALM_DISK = sync

# For test, sim and sweep.
SEED ?= 1
N ?= 200
FROM ?= 1
ARGS ?=

# For upgrade.
RELEASES ?= d5c9ecd 9499897 2b37cc0 9ff9579 321a46d 2f73202 59cf90b c5bae57 1620320 c547a44 3ffb787 f8bf137 999d3f4 56127fe 0cc6b3e 26ca443 a1cd9fd f536008 2a26ff5 de2d191 3041ba2 ad9f7ee

help: ## Print this list
	@echo "Kontiki. Targets:"
	@grep -hE '^[a-z-]+:.*## ' Makefile | sed -E 's/^([a-z-]+):.*## (.*)/\1\t\2/' | while IFS=$$'\t' read -r name text; do printf '  make %-12s %s\n' "$$name" "$$text"; done
	@echo "The first build compiles RocksDB, once: README.md says how long that takes."

setup: ## Look for what the build needs beside Rust; install it with apt where it is missing
	@scripts/setup

check: setup ## Format, clippy, ruff, mypy, docs, layering, the released API: everything that needs no run. Changes no file
	$(CARGO) fmt --all --check
	$(CARGO) clippy $(LOCKED) --workspace --all-targets -- -D warnings
	RUSTDOCFLAGS="-D warnings" $(CARGO) doc $(LOCKED) --workspace --no-deps --document-private-items
	$(CARGO) test $(LOCKED) --workspace --test layering
	scripts/python check

fix: setup ## Format, and apply what clippy can repair by itself
	$(CARGO) fmt --all
	$(CARGO) clippy $(LOCKED) --workspace --all-targets --fix --allow-dirty --allow-staged
	scripts/python fix

api: setup ## Record new public items in tests/released/api.txt; from then on `make check` holds them
	KONTIKI_WRITE=1 $(CARGO) test $(LOCKED) --workspace --test layering the_released_api

proto: setup ## Generate the gRPC code from proto/ again
	KONTIKI_WRITE=1 $(CARGO) test $(LOCKED) --workspace --test generated
	scripts/python proto

build: setup ## Build everything (the dev profile: the one that tests, demo and cluster use)
	$(CARGO) build $(LOCKED) --workspace --all-targets

test: setup ## Every test: units, golden scripts, crash tests, the API suite, three real processes, Python (ARGS=backup:: for some; SEED=7 gives property tests other cases)
	$(CARGO) build $(LOCKED) --workspace --all-targets # the end-to-end tests run the real program, which cargo test does not build
	$(CALM_DISK)
	PROPTEST_RNG_SEED=$(SEED) scripts/run_tests.py $(ARGS)

test-quick: setup ## The unit tests of the libraries (the section [quick] of tests/schedule.txt)
	$(CARGO) build $(LOCKED) --workspace --all-targets # as for the tests
	$(CALM_DISK)
	PROPTEST_RNG_SEED=$(SEED) scripts/run_tests.py --quick $(ARGS)

upgrade: setup ## From each released program to this one, node by node, under load, and back (builds each once; RELEASES=COMMIT for one)
	$(CARGO) build $(LOCKED) --workspace --all-targets
	for commit in $(RELEASES); do \
	    released=$$(KEEP_BUILD=1 scripts/released "$$commit"); \
	    $(CALM_DISK); \
	    KONTIKI_RELEASED=$$released $(CARGO) test $(LOCKED) --workspace --test integration -- --ignored --nocapture released::upgrade released::closing; \
	done
	rm -rf "$${CARGO_TARGET_DIR:-target}/released/build"

sim: setup ## One simulated cluster from a seed, its story and its verdict: make sim SEED=7 (ARGS="--log kontiki=debug" and more: sim run --help)
	$(CARGO) build $(LOCKED) --workspace --all-targets # as for the tests
	"$${CARGO_TARGET_DIR:-target}/debug/sim" run --seed $(SEED) $(ARGS)

sweep: setup ## Many seeds in parallel, up to the first that fails: make sweep N=200 (FROM=1, ARGS="--all" and more: sim sweep --help)
	$(CARGO) build $(LOCKED) --workspace --all-targets # as for the tests
	"$${CARGO_TARGET_DIR:-target}/debug/sim" sweep --seeds $(N) --from $(FROM) $(ARGS)

meta: setup ## Ten seeds, each twice: the complete traces must be equal
	$(CARGO) build $(LOCKED) --workspace --all-targets # as for the tests
	"$${CARGO_TARGET_DIR:-target}/debug/sim" meta --seeds 10

planted: setup ## Does the simulator find bugs? Each of tests/planted, in a copy, up to the first seed that fails (an hour; ARGS="--seeds 300 03": scripts/planted --help)
	scripts/planted $(ARGS)

chaos: setup ## Real processes, real faults, a report to read: a minute of everything (ARGS="--time 10m --nemesis kill --seed 7" and more: kontiki-chaos run --help)
	$(CARGO) build $(LOCKED) --workspace --all-targets # as for the tests
	$(CALM_DISK)
	"$${CARGO_TARGET_DIR:-target}/debug/kontiki-chaos" run $(ARGS)

chaos-all: setup ## Ten minutes of each nemesis, then thirty of all combined: more than three hours, a report for each
	$(CARGO) build $(LOCKED) --workspace --all-targets # as for the tests
	$(CALM_DISK)
	scripts/chaos-all $(ARGS)

alerts: ## Test the alerting rules in deploy/prometheus (needs promtool)
	@command -v promtool >/dev/null || { echo "promtool is not installed: run 'apt install prometheus' as root, then 'make alerts' again."; exit 1; }
	promtool check config deploy/prometheus/prometheus.yml deploy/prometheus/compose.yml
	promtool test rules deploy/prometheus/alerts.test.yml

alerts-drill: setup ## A real Prometheus scrapes three nodes with faults: alerts fire and clear, and the dashboard's queries return data (needs prometheus)
	$(CARGO) build $(LOCKED) --workspace --all-targets # as for the tests
	scripts/alerts_drill.py

etcd-alerts-drill: setup ## etcd's own alerting rules and dashboard, in a real Prometheus, against three nodes that lose their leader (needs prometheus, jsonnet, ETCD_MIXIN)
	$(CARGO) build $(LOCKED) --workspace --all-targets # as for the tests
	scripts/etcd_alerts_drill.py

etcd-move-drill: setup ## Patroni and four clients move from a protected etcd while a stranger tries to read (needs root, etcd, PostgreSQL and the clients)
	$(CARGO) build $(LOCKED) --workspace --all-targets # as for the tests
	scripts/etcd_move_drill.py

chart: ## A real kube-apiserver checks the Helm chart and its upgrades, and Compose its file (needs helm, kubectl, kube-apiserver, etcd, docker-compose)
	scripts/chart.py

chart-drill: setup ## The chart's pods as processes, under load: start, rolling restart, lost volume, 3 to 5 to 3 to 5 nodes; also Compose (needs root, helm, kubectl, docker-compose)
	$(CARGO) build $(LOCKED) --workspace --all-targets # as for the tests
	$(CALM_DISK)
	scripts/chart_drill.py

backup-drill: setup ## Three nodes take scheduled backups to SeaweedFS under faults, and every backup that is kept is restored (needs weed and curl)
	$(CARGO) build $(LOCKED) --workspace --all-targets # as for the tests
	scripts/backup_drill.py

token-cost: setup ## Compare the processor time of etcd calls with a token and without one (needs an idle machine)
	$(CARGO) build $(LOCKED) --workspace --all-targets
	$(CARGO) test $(LOCKED) --workspace --test integration -- --ignored --nocapture etcd::token_cost

trace-drill: setup ## An OTLP receiver gets the spans of three nodes: a forwarded transaction is one tree, without keys or values
	$(CARGO) build $(LOCKED) --workspace --all-targets # as for the tests
	scripts/python trace-drill

slow-disk-drill: setup ## Three nodes on disks of 10 MB/s: an import fails no call, and overload leaves no outcome unknown (needs root and cgroup v1)
	$(CARGO) build $(LOCKED) --workspace --all-targets # as for the tests
	scripts/slow-disk-drill $(ARGS)

demo: setup ## Three nodes, a real import, a killed leader, and proof that nothing was lost
	$(CARGO) build $(LOCKED) --workspace --bin kontiki --bin demo
	$(CALM_DISK)
	"$${CARGO_TARGET_DIR:-target}/debug/demo"

cluster: setup ## Start three nodes on loopback (scripts/local-cluster says how to stop them)
	scripts/local-cluster up

bench: setup ## Kontiki beside etcd, in turns, held against the targets: tables, JSON and a page (dist profile; 20 minutes, or 4 with ARGS="--rounds 1"; without ARGS also bench-watch; more: bench compare --help)
	$(CARGO) build $(LOCKED) --profile dist -p kontiki-cli -p kontiki-bench --bins
	"$${CARGO_TARGET_DIR:-target}/dist/bench" compare $(ARGS)
	$(if $(ARGS),,"$${CARGO_TARGET_DIR:-target}/dist/bench" watch)

bench-quick: setup ## Puts and gets per second, latency and CPU per operation, in a few minutes (dist profile)
	$(CARGO) build $(LOCKED) --profile dist -p kontiki-cli -p kontiki-bench --bins
	"$${CARGO_TARGET_DIR:-target}/dist/bench" quick

bench-nodes: setup ## What it costs that nodes come and go: catch-up, join, decommission, hand-overs, restarts, overwritten keys (dist profile; a quarter of an hour, 30 GB)
	$(CARGO) build $(LOCKED) --profile dist -p kontiki-cli -p kontiki-bench --bins
	"$${CARGO_TARGET_DIR:-target}/dist/bench" nodes $(ARGS)

bench-tls: setup ## What TLS and rights cost, as ratios to an open cluster (dist profile; two minutes)
	$(CARGO) build $(LOCKED) --profile dist -p kontiki-cli -p kontiki-bench --bins
	"$${CARGO_TARGET_DIR:-target}/dist/bench" tls $(ARGS)

bench-txn: setup ## Transactions: latency beside a put's, transfers beside etcd's (dist profile; two minutes)
	$(CARGO) build $(LOCKED) --profile dist -p kontiki-cli -p kontiki-bench --bins
	"$${CARGO_TARGET_DIR:-target}/dist/bench" txn $(ARGS)

bench-watch: setup ## Watchers, leases and locks beside etcd, held against the targets (dist profile; time, disk and more: bench watch --help)
	$(CARGO) build $(LOCKED) --profile dist -p kontiki-cli -p kontiki-bench --bins
	"$${CARGO_TARGET_DIR:-target}/dist/bench" watch $(ARGS)

bench-size: setup ## Millions of keys beside etcd, 10 GB under a memory budget, catch-up of a large partition (dist profile; time, disk and more: bench size --help)
	$(CARGO) build $(LOCKED) --profile dist -p kontiki-cli -p kontiki-bench --bins
	"$${CARGO_TARGET_DIR:-target}/dist/bench" size $(ARGS)

bench-growth: setup ## The parts of bench-size for a store that grows, a hot counter and gets on a follower; without ARGS also the stall at a split (ARGS="--gigabytes 0.2" to try)
	$(CARGO) build $(LOCKED) --profile dist -p kontiki-cli -p kontiki-bench --bins
	$(if $(ARGS),,"$${CARGO_TARGET_DIR:-target}/dist/bench" splits --part standstill --callers 64)
	"$${CARGO_TARGET_DIR:-target}/dist/bench" size $(if $(findstring --part,$(ARGS)),,--part=counter --part=follower --part=grown --part=five-nodes) $(ARGS)

bench-splits: setup ## Splits: standstill of the keys, an import of 10 GB without cuts, a Zipfian load (dist profile; time, disk and more: bench splits --help)
	$(CARGO) build $(LOCKED) --profile dist -p kontiki-cli -p kontiki-bench --bins
	"$${CARGO_TARGET_DIR:-target}/dist/bench" splits $(ARGS)

bench-neighbour: setup ## A quiet namespace beside a noisy one (dist profile; time, disk and more: bench neighbour --help)
	$(CARGO) build $(LOCKED) --profile dist -p kontiki-cli -p kontiki-bench --bins
	"$${CARGO_TARGET_DIR:-target}/dist/bench" neighbour $(ARGS)

bench-micro: setup ## One operation of each hot path, timed with criterion (dist profile; ARGS="storage/get" for some)
	$(CARGO) build $(LOCKED) --profile dist -p kontiki-micro
	"$${CARGO_TARGET_DIR:-target}/dist/micro" time $(ARGS)

bench-guard: setup ## The same paths, counted: fails if one costs over 15 % more instructions or allocations than recorded (needs valgrind; ARGS=--record)
	@command -v valgrind >/dev/null || { echo "valgrind is not installed, and it counts the instructions: run 'apt install valgrind' as root, then 'make bench-guard' again."; exit 1; }
	$(CARGO) build $(LOCKED) --profile dist -p kontiki-micro
	"$${CARGO_TARGET_DIR:-target}/dist/micro" guard $(ARGS)

doc: setup ## Build the API documentation and say where it is
	$(CARGO) doc $(LOCKED) --workspace --no-deps
	@echo "Open $${CARGO_TARGET_DIR:-target}/doc/kontiki/index.html"

deny: ## Licences, sources and banned packages (needs cargo-deny; the layering test holds the offline part)
	@if command -v cargo-deny >/dev/null; then $(CARGO) deny --offline check bans licenses sources; \
	else echo "cargo-deny is not installed: run 'cargo install --locked cargo-deny', then 'make deny' again."; exit 1; fi

package: setup ## The crates and a Debian package, into target/package (dist profile; ARGS="crates" for these alone; needs debhelper)
	scripts/package $(ARGS)

install-test: setup ## Install in each way that users do, and use it: cargo install, cargo add, and what `make package` has made (ARGS="program library crates debian")
	scripts/install-test $(ARGS)
