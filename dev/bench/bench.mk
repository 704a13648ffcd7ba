# The benchmarks and experiments. The Makefile includes this file.

##@ Benchmarks (release profile; ACCEL=kvm demands KVM; scratch data goes to the target directory, which is on disk)

# With ACCEL=kvm, every guest and its peer run under KVM, or the benchmark fails. Otherwise KVM is used if it works.
$(if $(filter-out kvm,$(ACCEL)),$(error ACCEL can only be kvm))
export SUSTAIN_ACCEL := $(ACCEL)

RELEASE_SNAPCTL = $(or $(SNAPCTL),$(TARGET_DIR)/release/snapctl)

# snapctl is built apart from the benchmarks, whose dependencies would enable the testing feature in it.
.PHONY: release
release:
	$(if $(SNAPCTL),,cargo build --release -p sustain-cli $(CARGO_FLAGS))

.PHONY: bench-kvm
bench-kvm: ## Test failovers under this host's KVM, and print what a client sees in each mode
	@grep -qwE 'vmx|svm' /proc/cpuinfo && test -r /dev/kvm -a -w /dev/kvm || { \
		echo "KVM is not usable: it needs virtualization enabled in the firmware, and access to /dev/kvm" >&2; exit 1; }
	$(MAKE) --no-print-directory bench-modes ACCEL=kvm

.PHONY: bench-modes
bench-modes: setup release ## Measure a client's writes, waits and losses through failovers in each mode (SNAPCTL=FILE)
	SUSTAIN_BENCH_SNAPCTL=$(abspath $(RELEASE_SNAPCTL)) \
		$(SUITE) --ignored --exact $(SHOWN) bench_modes::guest_fails_over_in_each_mode $(WITHOUT_HARNESS)

.PHONY: bench-failover
bench-failover: setup release ## Measure failover, beside keepalived with a booting VM (root; SNAPCTL=FILE)
	dev/scripts/setup-packages keepalived:keepalived
	SUSTAIN_BENCH_SNAPCTL=$(abspath $(RELEASE_SNAPCTL)) \
		$(SUITE) --ignored --exact $(SHOWN) bench_failover::guest_failover_times $(WITHOUT_HARNESS)

.PHONY: bench-sync
bench-sync: setup guest-bench release ## Measure synchronous mode, beside PostgreSQL's own (root; PARTS=latency,wan, QUICK=1, SNAPCTL=FILE)
	dev/scripts/setup-packages iproute2:ip nftables:nft postgresql-client:psql postgresql:pgbench curl:curl
	cargo build --release $(CARGO_FLAGS) -p sustain-bench --example bench-sync --example bench-pause
	rm -rf $(TARGET_DIR)/bench-sync
	PATH=$$PATH:/usr/sbin $(TARGET_DIR)/release/examples/bench-sync --scratch $(TARGET_DIR)/bench-sync \
		--snapctl $(RELEASE_SNAPCTL) --guest-db target/guest-bench \
		$(if $(QUICK),--quick) $(PARTS)

.PHONY: bench-network
bench-network: setup guest-db release ## Measure throughput and connection rate, beside plain QEMU (root; QUICK=1, SNAPCTL=FILE)
	dev/scripts/setup-packages iproute2:ip nftables:nft e2fsprogs:debugfs
	cargo build --release $(CARGO_FLAGS) -p sustain-bench --example bench-network
	rm -rf $(TARGET_DIR)/bench-network
	PATH=$$PATH:/usr/sbin $(TARGET_DIR)/release/examples/bench-network --scratch $(TARGET_DIR)/bench-network \
		--snapctl $(RELEASE_SNAPCTL) --guest-db $(or $(SUSTAIN_GUEST_DB_DIR),target/guest-db) \
		$(if $(QUICK),--quick)

.PHONY: bench-archive
bench-archive: setup guest-db release ## Measure uploads to SeaweedFS, beside restic (root; SNAPCTL=FILE)
	dev/scripts/setup-packages restic:restic
	$(WITH_SEAWEEDFS) SUSTAIN_BENCH_SNAPCTL=$(abspath $(RELEASE_SNAPCTL)) \
		SUSTAIN_BENCH_IMAGE=$(abspath $(or $(SUSTAIN_GUEST_DB_DIR),target/guest-db))/disk.raw \
		$(SUITE) --ignored $(SHOWN) archive::benchmark:: $(WITHOUT_HARNESS)

.PHONY: bench-pause
bench-pause: setup ## Measure snapshot pauses, beside QEMU's own methods
	cargo build --release $(CARGO_FLAGS) -p sustain-bench --example bench-pause
	$(TEST) --lib -- --ignored --nocapture measured_scan | grep -o 'scan of .*'
	$(TARGET_DIR)/release/examples/bench-pause

.PHONY: bench-native
bench-native: setup release ## Measure disk mode on gigabit links, beside Ceph, qemu-nbd and PostgreSQL (root; SNAPCTL=FILE, and the script's variables)
	dev/scripts/setup-packages iproute2:ip fio:fio libnbd-bin:nbdfuse postgresql:pgbench sqlite3:sqlite3 jq:jq \
		ceph-mon:ceph-mon ceph-osd:ceph-osd ceph-common:rbd
	PATH=$$PATH:/usr/sbin dev/scripts/bench-native $(RELEASE_SNAPCTL) $(GUEST)

.PHONY: bench-upload
bench-upload: setup-compose release ## Measure uploads into the appliance, on loopback and at 20 Mbit/s (root; SNAPCTL=FILE)
	for test in on_loopback over_slow_links; do \
		SUSTAIN_BENCH_SNAPCTL=$(abspath $(RELEASE_SNAPCTL)) \
			$(SUITE) --ignored $(SHOWN) compose::upload_rate::guest_receives_files_$$test $(WITHOUT_HARNESS); \
	done

.PHONY: bench-throttle
bench-throttle: setup release ## Measure synchronous replies at 20 Mbit/s beside memory writes at the host's speed (root; SNAPCTL=FILE)
	dev/scripts/setup-packages iproute2:ip nftables:nft
	SUSTAIN_BENCH_SNAPCTL=$(abspath $(RELEASE_SNAPCTL)) \
		$(SUITE) --ignored $(SHOWN) synchronous::native_speed:: $(WITHOUT_HARNESS)

.PHONY: bench-tracking
bench-tracking: setup release ## Measure synchronous replies on kernels without write tracking (root; SNAPCTL=FILE)
	dev/scripts/setup-packages iproute2:ip curl:curl
	PATH=$$PATH:/usr/sbin dev/scripts/bench-tracking $(RELEASE_SNAPCTL) $(GUEST) \
		$(TARGET_DIR)/bench-tracking

.PHONY: bench-data
bench-data: guest-mail ## Record the mail guest states that the store benchmarks use
	command -v postal > /dev/null || { echo "postal is missing: apt-get install postal" >&2; exit 1; }
	cargo build --release $(CARGO_FLAGS) -p sustain-vmdriver -p sustain-bench --bins --example bench-data
	$(TARGET_DIR)/release/examples/bench-data --guest $(or $(SUSTAIN_GUEST_MAIL_DIR),target/guest-mail) \
		--to $(TARGET_DIR)/bench-data

.PHONY: bench-store
bench-store: guest-db release ## Compare the store with restic, borg, rustic and casync (QUICK=1 for one round, INPUTS="dense mail")
	dev/scripts/setup-packages restic:restic borgbackup:borg
	$(if $(filter mail,$(STORE_INPUTS)),test -d $(TARGET_DIR)/bench-data || $(MAKE) bench-data)
	cargo build --release $(CARGO_FLAGS) -p sustain-bench --example bench-store
	$(if $(filter dense,$(STORE_INPUTS)), \
		$(BENCH_STORE) --dense $(or $(SUSTAIN_GUEST_DB_DIR),target/guest-db)/disk.raw --only-speeds)
	$(if $(filter mail,$(STORE_INPUTS)),rustic=$$(dev/scripts/bench-peers $(TARGET_DIR)/peers); \
		$(BENCH_STORE) --data $(TARGET_DIR)/bench-data --rustic "$$rustic")

STORE_INPUTS = $(or $(INPUTS),dense mail)
BENCH_STORE = $(TARGET_DIR)/release/examples/bench-store --snapctl $(RELEASE_SNAPCTL) --scratch $(TARGET_DIR)/bench-store \
	$(if $(QUICK),--quick)

.PHONY: bench-commands
bench-commands: setup release ## Time the commands for snapshots, beside restic and plain copies (root; SNAPCTL=FILE, and the script's variables)
	dev/scripts/setup-packages iproute2:ip jq:jq restic:restic fuse3:fusermount3
	PATH=$$PATH:/usr/sbin dev/scripts/bench-commands $(RELEASE_SNAPCTL) $(GUEST)

.PHONY: bench-encodings
bench-encodings: ## Compare delta encodings
	test -d $(TARGET_DIR)/bench-data || $(MAKE) bench-data
	cargo build --release -p sustain-cli $(CARGO_FLAGS)
	cargo build --release $(CARGO_FLAGS) -p sustain-bench --example bench-store
	rustic=$$(dev/scripts/bench-peers $(TARGET_DIR)/peers); \
	$(TARGET_DIR)/release/examples/bench-store --data $(TARGET_DIR)/bench-data --snapctl $(TARGET_DIR)/release/snapctl \
		--scratch $(TARGET_DIR)/bench-store --rustic "$$rustic" --only-encodings

.PHONY: bench-scale
bench-scale: setup guest-db ## Measure costs at large sizes, idle and under load (root; SECTIONS="sizes idle", QUICK=1)
	dev/scripts/setup-packages iproute2:ip nftables:nft postgresql-client:psql postgresql:pgbench
	cargo build --release -p sustain-cli $(CARGO_FLAGS)
	cargo build --release $(CARGO_FLAGS) -p sustain-bench --example bench-scale
	rm -rf $(TARGET_DIR)/bench-scale
	PATH=$$PATH:/usr/sbin $(TARGET_DIR)/release/examples/bench-scale --snapctl $(TARGET_DIR)/release/snapctl \
		--scratch $(TARGET_DIR)/bench-scale --guest $(GUEST) --guest-db $(or $(SUSTAIN_GUEST_DB_DIR),target/guest-db) \
		$(if $(QUICK),--quick) $(SECTIONS)

.PHONY: bench-gather
bench-gather: ## Gather from five daemons, beside a QUIC stream, scp, rsync and sendme
	cargo build --release -p sustain-cli $(CARGO_FLAGS)
	cargo build --release $(CARGO_FLAGS) -p sustain-bench --example bench-gather
	sendme=$$(dev/scripts/bench-gather-peers $(TARGET_DIR)/peers); \
	$(TARGET_DIR)/release/examples/bench-gather --snapctl $(TARGET_DIR)/release/snapctl \
		--scratch $(TARGET_DIR)/bench-gather --sendme "$$sendme" $(if $(NODES),--nodes $(NODES))

##@ Experiments

EXPERIMENTS := $(TARGET_DIR)/experiments
EXPERIMENTS_USE = --snapctl $(TARGET_DIR)/release/snapctl --scratch $(EXPERIMENTS)/scratch \
	--guest $(or $(SUSTAIN_GUEST_MAIL_DIR),target/guest-mail)

# The mail guest reaches the paper's load under emulation only with a thread for each CPU, which needs QEMU 10.
EXPORT_EXPERIMENTS_PATH = if [[ $$(qemu-system-x86_64 --version) == *"version 7.2."* ]]; then \
	other=$$(dev/scripts/other-qemu $(TARGET_DIR)/qemu 10); PATH=$${other%/*}:$$PATH; fi; \
	export PATH=$$PATH:/usr/sbin

.PHONY: build-experiments
build-experiments: guest-mail
	dev/scripts/setup-packages postal:postal zstd:zstd iproute2:ip nftables:nft \
		fonts-dejavu-core:/usr/share/fonts/truetype/dejavu/DejaVuSans.ttf
	cargo build --release $(CARGO_FLAGS) -p sustain-cli --bin snapctl
	cargo build $(CARGO_FLAGS) --manifest-path dev/experiments/Cargo.toml --target-dir $(EXPERIMENTS)

.PHONY: experiments
experiments: build-experiments ## Repeat the paper's experiments (root; hours for each of ROUNDS=2; resumes, unless ANEW=1)
	dev/scripts/count-code $(EXPERIMENTS)/count-code
	$(if $(ANEW),rm -rf $(EXPERIMENTS)/parts)
	$(EXPORT_EXPERIMENTS_PATH); \
	for rounds in $$(seq $(or $(ROUNDS),2)); do \
		for program in uplink scale outage split merge snapshots; do \
			$(EXPERIMENTS)/debug/$$program $(EXPERIMENTS_USE) --parts $(EXPERIMENTS)/parts --rounds $$rounds; \
		done; \
	done

.PHONY: experiments-quick
experiments-quick: build-experiments ## Check that the experiment programs work, without meaningful results (root)
	cargo test $(CARGO_FLAGS) --lib --manifest-path dev/experiments/Cargo.toml --target-dir $(EXPERIMENTS)
	$(EXPORT_EXPERIMENTS_PATH); \
	quick="$(EXPERIMENTS_USE) --parts $(EXPERIMENTS)/quick/parts --out $(EXPERIMENTS)/quick --rounds 1 --anew"; \
	$(EXPERIMENTS)/debug/uplink $$quick --megabits 100 --sizes 1; \
	$(EXPERIMENTS)/debug/scale $$quick --nodes 5 --planned 9,25 --mib 8 --settle-seconds 3; \
	$(EXPERIMENTS)/debug/outage $$quick --sizes 128; \
	$(EXPERIMENTS)/debug/snapshots $$quick --intervals 2 --loads 800 --snapshots 3 --most-seconds 4; \
	$(EXPERIMENTS)/debug/split $$quick --seconds 15; \
	$(EXPERIMENTS)/debug/merge $$quick --sizes 1

.PHONY: plots
plots: ## Simulate placement and draw the plots in docs/simulation
	cargo run --manifest-path dev/experiments/Cargo.toml --target-dir $(TARGET_DIR)/experiments \
		--features placement --bin placement -- \
		--out docs/simulation
