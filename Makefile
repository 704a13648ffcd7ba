# Everything that is done with this repository. `make` alone lists it.

.DEFAULT_GOAL := help
SHELL := bash
.SHELLFLAGS := -eu -o pipefail -c

# Cargo.lock is what was tested: nothing here may change it.
CARGO_FLAGS ?= --locked
TARGET_DIR := $(or $(CARGO_TARGET_DIR),target)

# For tests that show people something: what they print, and not what the test harness says of itself. With one thread it
# would begin the first line, and end the last one.
SHOWN := --nocapture --test-threads 2
WITHOUT_HARNESS := | grep --line-buffered -vE '^(running [0-9]+ tests?|test .* \.\.\. ok|test result: ok.*|)$$'

.PHONY: help
help: ## List the targets
	@awk -F ':.*## ' '/^[a-z-]+:.*## / { printf "  make %-18s %s\n", $$1, $$2 }' $(firstword $(MAKEFILE_LIST))

.PHONY: setup
setup: ## Install what a fresh Debian 12 or 13 lacks, and build the test guest
	dev/scripts/setup

.PHONY: build
build: ## Build everything
	cargo build --workspace $(CARGO_FLAGS)

.PHONY: lint
lint: ## Check formatting, lints, shell scripts and the documentation's links
	cargo fmt --all --check
	dev/scripts/lint-shell
	cargo clippy --workspace --all-targets $(CARGO_FLAGS) -- -D warnings
	RUSTDOCFLAGS="-D warnings" cargo doc --workspace --no-deps $(CARGO_FLAGS)

# What the guest is made of is downloaded while the tests are built, and the lints run in the time that the tests leave:
# those wait a lot. So that neither waits for cargo's lock, the runner is told what was built. The run's last lines are
# the runner's count of tests. `make`, as a dry run would run $(MAKE), and setup with it.
.PHONY: test
test: ## Set up, lint, and run every test
	dev/scripts/setup --no-guest
	cargo fmt --all --check
	@if ! cargo nextest --version > /dev/null 2>&1; then \
		dev/scripts/setup; \
		make lint; \
		set -x; \
		exec cargo test --workspace --no-fail-fast $(CARGO_FLAGS); \
	fi; \
	dev/scripts/setup & guest=$$!; \
	mkdir -p $(TARGET_DIR); \
	set -x; \
	cargo nextest list --workspace --lib --bins --tests $(CARGO_FLAGS) \
		--list-type binaries-only --message-format json > $(TARGET_DIR)/tests.json || { wait $$guest; exit 1; }; \
	cargo test --workspace --doc $(CARGO_FLAGS) || { wait $$guest; exit 1; }; \
	wait $$guest; \
	chrt --idle 0 make lint > $(TARGET_DIR)/lint.log 2>&1 & lint=$$!; \
	trap 'kill $$lint 2> /dev/null || :' EXIT; \
	tests=0; \
	cargo nextest run --profile make --test-threads $$((2 * $$(nproc))) \
		--binaries-metadata $(TARGET_DIR)/tests.json || tests=$$?; \
	{ set +x; } 2> /dev/null; \
	wait $$lint || { cat $(TARGET_DIR)/lint.log >&2; exit 1; }; \
	exit $$tests

# Those that `make test` leaves out, and then all others again.
.PHONY: test-guests
test-guests: setup ## Test whole virtual machines at length: hanging, killed, without their disk's data (some minutes)
	cargo test -p sustain-vmdriver --test qemu $(CARGO_FLAGS) -- --include-ignored --test-threads 1
	cargo test -p sustain-cli --test suite $(CARGO_FLAGS) -- --include-ignored --test-threads 1 \
		guest_crashes guest_disk guest_failover guest_channel guest_demo held_clients::load

.PHONY: test-disk
test-disk: setup ## Test the guest's disk at length: 200 kills under load, fio with verification
	dev/scripts/setup-packages fio:fio
	cargo build -p sustain-vmdriver --bins $(CARGO_FLAGS)
	SUSTAIN_DISK_KILLS=200 cargo test -p sustain-vmdriver --test disk $(CARGO_FLAGS) -- --include-ignored --nocapture --test-threads 1
	cargo test -p sustain-vmdriver --test qemu $(CARGO_FLAGS) -- disk:: --nocapture --test-threads 1

# The last release.
UPGRADE_FROM := cffee6f24103de63618732a201389cba667b2d1e

.PHONY: test-upgrade
test-upgrade: ## Upgrade a running cluster node by node from an earlier commit, and go back (FROM=COMMIT for another one)
	old=$$(dev/scripts/earlier $(or $(FROM),$(UPGRADE_FROM)) $(TARGET_DIR)/earlier); \
	if [[ -n "$$old" ]]; then \
		SUSTAIN_OLD_SNAPCTL="$$old" \
			cargo test --workspace --test suite $(CARGO_FLAGS) -- --ignored --nocapture upgrade::; \
	fi

# Every call with several seeds, thousands of random histories, and hundreds of kills of real processes.
.PHONY: soak-crash
soak-crash: ## Crash the store at every call of its scripts, in its recovery, and by kill -9 (about 30 minutes)
	SUSTAIN_CRASH_SEEDS=$(or $(SEEDS),4) SUSTAIN_CRASH_CASES=$(or $(CASES),2000) \
		cargo test -p sustain-store --test it $(CARGO_FLAGS) -- crash --nocapture
	SUSTAIN_KILLS=$(or $(KILLS),200) cargo test -p sustain-cli --test suite $(CARGO_FLAGS) -- kills:: --nocapture

.PHONY: fuzz
fuzz: ## Fuzz every parser with libFuzzer (SECONDS_EACH=60; NAMES="pack manifest" for some; needs a C++ compiler)
	dev/scripts/fuzz $(or $(SECONDS_EACH),60) $(TARGET_DIR) $(NAMES)

# Writes what a test then expects. What is stored in version 1 stays as it is: store/tests/store-v1 is never written anew.
.PHONY: fixture
fixture: ## Write docs/format.md's examples and the fuzzing corpus anew, for whoever adds to a format on purpose
	SUSTAIN_WRITE_FIXTURE=1 cargo test -p sustain-store --test it $(CARGO_FLAGS) -- format --nocapture
	SUSTAIN_WRITE_FIXTURE=1 cargo test -p sustain-fuzz --test seeds $(CARGO_FLAGS) -- --nocapture

.PHONY: soak-concurrency
soak-concurrency: ## Run all of the store's commands at once on one store, and kill some (2 minutes; SOAK_SECONDS=600 for more)
	SUSTAIN_CONCURRENCY_SECONDS=$(or $(SOAK_SECONDS),120) \
		cargo test -p sustain-cli --test suite $(CARGO_FLAGS) -- concurrency::concurrent_commands --nocapture

.PHONY: soak-marks
soak-marks: ## Kill the server 50 times under a client who counts only what is durable (about 5 minutes; KILLS=N)
	SUSTAIN_MARKS_KILLS=$(or $(KILLS),50) \
		cargo test -p sustain-cli --test suite $(CARGO_FLAGS) -- marks::writes_reported_durable --nocapture

# The last line is one JSON object. Root, or the rights to make network namespaces.
.PHONY: soak-alarms
soak-alarms: ## Run five nodes where packets get lost and all cores are busy, and fail at any false alarm (MINUTES=60)
	dev/scripts/setup-packages iproute2:ip nftables:nft
	SUSTAIN_ALARMS_MINUTES=$(or $(MINUTES),60) \
		cargo test -p sustain-cli --test suite $(CARGO_FLAGS) -- --ignored --exact $(SHOWN) \
		soak_alarms::no_false_alarms_under_packet_loss_and_cpu_load $(WITHOUT_HARNESS)

.PHONY: soak-instant
soak-instant: setup ## Snapshot and restore a guest 100 times: memory and disk of one instant each time
	SUSTAIN_INSTANT_ROUNDS=100 cargo test -p sustain-vmdriver --test qemu $(CARGO_FLAGS) -- one_instant --nocapture

.PHONY: demo
demo: setup build ## Kill the server of a five-node cluster and watch its VM live on
	$(TARGET_DIR)/debug/snapctl demo

# The last line is one JSON object.
.PHONY: bench-failover
bench-failover: setup ## Lose the server of a VM again and again, beside keepalived and a VM that boots (6 minutes; root for that)
	dev/scripts/setup-packages keepalived:keepalived
	PATH=$$PATH:/usr/sbin cargo test -p sustain-cli --test suite $(CARGO_FLAGS) -- --ignored --exact $(SHOWN) \
		bench_failover::guest_failover_times $(WITHOUT_HARNESS)

.PHONY: bench-pause
bench-pause: setup ## Measure a guest's pauses by snapshots, beside QEMU's own ways (about 7 minutes)
	cargo build $(CARGO_FLAGS) -p sustain-bench --example bench-pause
	$(TARGET_DIR)/debug/examples/bench-pause

# In the target folder, not in memory: the store and the guest's writes take hundreds of MiB.
.PHONY: bench-pause-mail
bench-pause-mail: guest-mail ## Measure the mail guest's pauses, disk and all, at 800 mails a minute (about 2 minutes)
	command -v postal > /dev/null || { echo "postal is missing: apt-get install postal" >&2; exit 1; }
	cargo build $(CARGO_FLAGS) -p sustain-vmdriver -p sustain-bench --bins --example bench-pause
	$(TARGET_DIR)/debug/examples/bench-pause --mail $(or $(SUSTAIN_GUEST_MAIL_DIR),target/guest-mail) \
		--scratch $(TARGET_DIR)/debug --snapshots 30

.PHONY: soak-tracking
soak-tracking: setup ## Compare 1,000 snapshots under load with all memory, for each way of tracking writes
	SUSTAIN_SOAK_SNAPSHOTS=1000 cargo test $(CARGO_FLAGS) -p sustain-vmdriver --test qemu -- \
		--test-threads 1 --nocapture consistency::with_

.PHONY: test-dns
test-dns: ## Have a name in a real BIND lead to the next server (half a minute)
	dev/scripts/setup-packages bind9:/usr/sbin/named bind9-utils:/usr/sbin/tsig-keygen bind9-dnsutils:nsupdate
	PATH=$$PATH:/usr/sbin cargo test -p sustain-cli --test suite $(CARGO_FLAGS) -- --ignored --nocapture --exact \
		dns_hook::a_name_resolves_to_the_next_primary

# Where there is only one QEMU it says so. A script will do, for one in a folder of its own.
.PHONY: test-qemu-versions
test-qemu-versions: setup ## Restore states of one QEMU in another and back: SUSTAIN_QEMU_OTHER=/path/to/another
	cargo test $(CARGO_FLAGS) -p sustain-vmdriver --test qemu -- versions:: --nocapture
	if [[ -n "$${SUSTAIN_QEMU_OTHER:-}" ]]; then \
		SUSTAIN_QEMU="$$SUSTAIN_QEMU_OTHER" cargo test $(CARGO_FLAGS) -p sustain-vmdriver --test qemu -- --test-threads 1; \
	fi

.PHONY: bench-restore
bench-restore: setup ## Measure a restore from "go" to the guest's first answer, and its parts
	cargo build $(CARGO_FLAGS) -p sustain-bench --example bench-restore
	$(TARGET_DIR)/debug/examples/bench-restore

.PHONY: setup-mail
setup-mail: setup ## Install what building the mail guest takes
	dev/scripts/setup-mail

.PHONY: guest-mail
guest-mail: setup-mail ## Build the mail guest: Debian with Postfix, Dovecot and the guest agent
	testdata/guest-mail/build

# Minutes, so it is no part of `make test`.
.PHONY: test-mail
test-mail: guest-mail ## Save and restore the mail guest, lose its server twice, cut its network in two (about 10 minutes)
	cargo test -p sustain-vmdriver --test mail $(CARGO_FLAGS) -- --include-ignored --nocapture --test-threads 1
	cargo test -p sustain-cli --test suite $(CARGO_FLAGS) -- --ignored --nocapture --test-threads 1 guest_mail

# The last line is one JSON object.
.PHONY: demo-mail
demo-mail: guest-mail ## Cut the network of a mail server in two, have both sides accept mail, and mend it (3 minutes; root)
	dev/scripts/setup-packages iproute2:ip nftables:nft
	cargo test -p sustain-cli --test suite $(CARGO_FLAGS) -- --ignored --exact $(SHOWN) \
		guest_mail::guest_mail_accepted_on_both_sides_of_a_partition_is_merged $(WITHOUT_HARNESS)

.PHONY: guest-db
guest-db: setup-mail ## Build the database guest: a self-booting Debian disk with PostgreSQL and nginx
	dev/scripts/setup-packages fdisk:sfdisk
	testdata/guest-db/build

# Runs one test of the fault checker and prints its JSON summary last, also after a failure.
CHECK_FAULTS = PATH=$$PATH:/usr/sbin cargo test -p sustain-cli --test suite $(CARGO_FLAGS) -- --ignored --exact $(SHOWN) \
	faults::$(1)_survives_the_nemesis $(WITHOUT_HARNESS) | sed -un '/^{/h; /^{/!p; $${x;p}'

.PHONY: test-faults
test-faults: guest-db ## Inject 44 faults under PostgreSQL and check what its clients wrote (root; docs/fault-testing.md)
	dev/scripts/setup-packages postgresql-client:psql
	$(call CHECK_FAULTS,guest_db)

.PHONY: soak-faults
soak-faults: ## Inject the same faults under a service without a VM (root; docs/fault-testing.md)
	dev/scripts/setup-packages iproute2:ip nftables:nft
	$(call CHECK_FAULTS,list)

.PHONY: bench-data
bench-data: guest-mail ## Make the states that the store is measured with: the mail guest's, under load (about 4 minutes)
	command -v postal > /dev/null || { echo "postal is missing: apt-get install postal" >&2; exit 1; }
	cargo build $(CARGO_FLAGS) -p sustain-vmdriver -p sustain-bench --bins --example bench-data
	$(TARGET_DIR)/debug/examples/bench-data --guest $(or $(SUSTAIN_GUEST_MAIL_DIR),target/guest-mail) \
		--to $(TARGET_DIR)/bench-data

.PHONY: bench-encodings
bench-encodings: ## Compare ways to store what changed between those states, beside whole programs (about 5 minutes)
	test -d $(TARGET_DIR)/bench-data || $(MAKE) bench-data
	cargo build $(CARGO_FLAGS) -p sustain-cli -p sustain-bench --bin snapctl --example bench-store
	rustic=$$(dev/scripts/bench-peers $(TARGET_DIR)/peers); \
	$(TARGET_DIR)/debug/examples/bench-store --data $(TARGET_DIR)/bench-data --snapctl $(TARGET_DIR)/debug/snapctl \
		--scratch $(TARGET_DIR)/bench-store --rustic "$$rustic" --only-encodings

# QUICK=1: one round, and without what takes minutes. In the target folder, so on its disk.
.PHONY: bench-store
bench-store: ## Compare the store with restic, borg, rustic and casync (about 10 minutes; QUICK=1 for 3)
	test -d $(TARGET_DIR)/bench-data || $(MAKE) bench-data
	cargo build $(CARGO_FLAGS) -p sustain-cli -p sustain-bench --bin snapctl --example bench-store
	rustic=$$(dev/scripts/bench-peers $(TARGET_DIR)/peers); \
	$(TARGET_DIR)/debug/examples/bench-store --data $(TARGET_DIR)/bench-data --snapctl $(TARGET_DIR)/debug/snapctl \
		--scratch $(TARGET_DIR)/bench-store --rustic "$$rustic" $(if $(QUICK),--quick)

.PHONY: bench-million
bench-million: ## Measure what a million chunks cost in memory, and how long their store takes to open (under a minute)
	SUSTAIN_STORE_INDEX_TEST_CHUNKS=1000000 cargo test $(CARGO_FLAGS) -p sustain-store --test it index_memory -- --nocapture

# In the target folder, so on its disk. The last line is one JSON object.
.PHONY: bench-keeping
bench-keeping: ## Measure how long snapshots take until they are durable on five nodes (2 minutes)
	mkdir -p $(TARGET_DIR)/bench-keeping
	TMPDIR=$(abspath $(TARGET_DIR))/bench-keeping cargo test $(CARGO_FLAGS) -p sustain-gossip --lib -- \
		--ignored --exact tests::replication::measured --nocapture | grep -E 'durable|^{'

# In the target folder, not in memory: what is kept is synced.
.PHONY: bench-fragments
bench-fragments: ## Measure cutting packs into fragments, keeping these and building packs (half a minute)
	cargo build $(CARGO_FLAGS) -p sustain-bench --example bench-fragments
	$(TARGET_DIR)/debug/examples/bench-fragments $(TARGET_DIR)/debug

# In the target folder, so on its disk. As root one of the neighbours is slowed, too.
.PHONY: bench-gather
bench-gather: ## Gather 384 MiB from five daemons, beside a QUIC stream, scp, rsync and sendme (a minute, and to build sendme)
	cargo build $(CARGO_FLAGS) -p sustain-cli -p sustain-bench --bin snapctl --example bench-gather
	sendme=$$(dev/scripts/bench-gather-peers $(TARGET_DIR)/peers); \
	$(TARGET_DIR)/debug/examples/bench-gather --snapctl $(TARGET_DIR)/debug/snapctl \
		--scratch $(TARGET_DIR)/bench-gather --sendme "$$sendme" $(if $(NODES),--nodes $(NODES))

.PHONY: bench-codes
bench-codes: ## Compare libraries for erasure codes (under a minute)
	cargo run $(CARGO_FLAGS) --manifest-path dev/bench/codes/Cargo.toml --target-dir $(TARGET_DIR)/bench-codes

.PHONY: sim
sim: ## Simulate a thousand clusters of up to 1,000 nodes, a seed each (30 to 60 minutes; SEED=n replays one)
	[[ -n "$(SEED)" ]] || SUSTAIN_SEEDS=$(or $(SERVICES),1000) \
		cargo test -p sustain-node --lib $(CARGO_FLAGS) -- logic::tests::stores logic::branches --nocapture
	cargo run $(CARGO_FLAGS) -p sustain-bench --example sim

.PHONY: plots
plots: ## Play the placement's rules through, and draw what they cost and survive into docs/simulation (6 minutes)
	cargo run --manifest-path dev/experiments/Cargo.toml --target-dir $(TARGET_DIR)/experiments \
		--features placement --bin placement -- \
		--out docs/simulation

EXPERIMENTS := $(TARGET_DIR)/experiments
# In the target folder, so on its disk.
EXPERIMENTS_USE = --snapctl $(TARGET_DIR)/debug/snapctl --scratch $(EXPERIMENTS)/scratch \
	--guest $(or $(SUSTAIN_GUEST_MAIL_DIR),target/guest-mail)

.PHONY: build-experiments
build-experiments: guest-mail
	dev/scripts/setup-packages postal:postal zstd:zstd librsvg2-bin:rsvg-convert iproute2:ip nftables:nft \
		fonts-dejavu-core:/usr/share/fonts/truetype/dejavu/DejaVuSans.ttf
	cargo build $(CARGO_FLAGS) -p sustain-cli --bin snapctl
	cargo build $(CARGO_FLAGS) --manifest-path dev/experiments/Cargo.toml --target-dir $(EXPERIMENTS)

.PHONY: experiments
experiments: build-experiments ## Repeat the paper's experiments (root; by estimate 3 hours for each of ROUNDS=2; goes on if interrupted, ANEW=1 begins again)
	dev/scripts/count-code $(EXPERIMENTS)/count-code > docs/experiments/code.csv
	$(if $(ANEW),rm -rf $(EXPERIMENTS)/parts)
	export PATH=$$PATH:/usr/sbin; \
	for rounds in $$(seq $(or $(ROUNDS),2)); do \
		for program in uplink scale outage split merge snapshots; do \
			$(EXPERIMENTS)/debug/$$program $(EXPERIMENTS_USE) --parts $(EXPERIMENTS)/parts --rounds $$rounds; \
		done; \
	done

# Into the target folder: it shows that the programs work, and means nothing.
.PHONY: experiments-quick
experiments-quick: build-experiments ## The same in small, to see that the programs work (root; under 10 minutes once all is built)
	cargo test $(CARGO_FLAGS) --lib --manifest-path dev/experiments/Cargo.toml --target-dir $(EXPERIMENTS)
	export PATH=$$PATH:/usr/sbin; \
	quick="$(EXPERIMENTS_USE) --parts $(EXPERIMENTS)/quick/parts --out $(EXPERIMENTS)/quick --rounds 1 --anew"; \
	$(EXPERIMENTS)/debug/uplink $$quick --megabits 100 --sizes 1; \
	$(EXPERIMENTS)/debug/scale $$quick --nodes 5 --planned 9,25 --mib 8 --settle-seconds 3; \
	$(EXPERIMENTS)/debug/outage $$quick --sizes 128; \
	$(EXPERIMENTS)/debug/snapshots $$quick --intervals 2 --loads 800 --snapshots 3 --most-seconds 4; \
	$(EXPERIMENTS)/debug/split $$quick --seconds 15; \
	$(EXPERIMENTS)/debug/merge $$quick --sizes 1

.PHONY: clean-guest
clean-guest: ## Remove the built guests, so that they are built anew
	rm -rf $(TARGET_DIR)/guest $(TARGET_DIR)/guest-mail $(TARGET_DIR)/guest-db
