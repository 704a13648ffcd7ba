# `make` lists the main targets, and `make help-all` lists all of them.

.DEFAULT_GOAL := help
SHELL := bash
.SHELLFLAGS := -eu -o pipefail -c

# No target may change Cargo.lock.
CARGO_FLAGS ?= --locked
TARGET_DIR := $(or $(CARGO_TARGET_DIR),target)

# With this selection, all targets share the build of `make test`. The workspace gives each crate the same features.
# Cargo builds a dependency of a macro or a build script differently if other code uses it too, so the test of dev/tidy
# uses each one that only tests would share.
SHARED := --workspace --test workspace
BUILD = cargo build $(SHARED) --bin snapctl $(CARGO_FLAGS)
TEST = PATH=$$PATH:/usr/sbin cargo test $(SHARED) $(CARGO_FLAGS)
SUITE = $(TEST) --test suite --

# Runs tests side by side, each with a timeout, and prints their durations. It needs cargo-nextest.
NEXTEST = PATH=$$PATH:/usr/sbin cargo nextest run $(SHARED) $(CARGO_FLAGS) --profile slow \
	--test-threads $(or $(THREADS),$$(nproc))
SLOW = $(NEXTEST) --run-ignored only

# For tests whose output is a report: show it without the harness's lines. With a single thread the harness would
# write into the report's first and last lines.
SHOWN := --nocapture --test-threads 2
WITHOUT_HARNESS := | grep --line-buffered -vE '^(running [0-9]+ tests?|test .* \.\.\. ok|test result: ok.*|)$$'

# The releases in testdata/compat/releases.txt, oldest first. FROM=COMMIT replaces them.
RELEASES = $(or $(FROM),$(shell dev/scripts/releases list))

# A command that builds the snapctl of a commit and prints its path.
RELEASED_SNAPCTL = dev/scripts/earlier $(1) $(TARGET_DIR)/earlier
# Commands that tell the tests of a commit's snapctl, and of the last release that the commit contains.
WITH_RELEASE = SUSTAIN_OLD_SNAPCTL=$$($(call RELEASED_SNAPCTL,$(1))); \
	SUSTAIN_OLD_RELEASE=$$(dev/scripts/releases of $(1)); export SUSTAIN_OLD_SNAPCTL SUSTAIN_OLD_RELEASE;

# Runs one test of a fault checker and prints its JSON summary last, also after a failure.
CHECK_FAULTS = $(SUITE) --ignored --exact $(SHOWN) \
	$(or $(2),faults)::$(1)_survives_the_nemesis $(WITHOUT_HARNESS) | sed -un '/^{/h; /^{/!p; $${x;p}'

# dev/scripts/summarise fails a suite that reports no tests, so a suite that is one script ends with this command.
COUNT_AS_ONE_TEST := @echo "1 passed, 0 failed"

# Debian 12 has promtool only in the server's package.
PROMTOOL_PACKAGE = $(if $(shell apt-cache pkgnames promtool),promtool,prometheus)

# Commands that install the S3 server, and tell the tests where it is.
WITH_SEAWEEDFS = SUSTAIN_WEED=$$(dev/scripts/setup-seaweedfs $(TARGET_DIR)/seaweedfs); export SUSTAIN_WEED;

# The last release whose checkpoints need twice today's system calls.
RELEASE_WITH_COSTLY_CHECKPOINTS := 75efc0d8

GUEST := $(or $(SUSTAIN_GUEST_DIR),target/guest)
GUEST_CLOUD := $(or $(SUSTAIN_GUEST_CLOUD_DIR),target/guest-cloud)

MAIN_TARGETS := help help-all setup build deb appliance demo lint check test test-slow bench-kvm bench-failover \
	bench-sync bench-store experiments fixture

# A command that prints the named targets under their headings, or all targets if none is named.
LIST_TARGETS = awk -F ':.*\#\# ' -v names='$(1)' '/^\#\#@ / { heading = "\n" substr($$0, 5) "\n" } \
	/^[a-z0-9.-]+:.*\#\# / && (names == "" || index(" " names " ", " " $$1 " ")) { \
		printf "%s  %-26s %s\n", heading, $$1, $$2; heading = "" }' $(MAKEFILE_LIST)

# The parts of the slow tier are read from this file, so that a new one cannot be forgotten.
PARTS_OF_SLOW_TIER = $(filter-out test-slow, \
	$(shell sed -nE 's/^\.PHONY: (test-[^.]*|soak-[^.]*|sim|fuzz)$$/\1/p' $(firstword $(MAKEFILE_LIST))))

# A part that would take more than 45 minutes has slices. `make PART SLICE=NAME` runs one, and `make PART` runs all.
# The exception is test-faults, which without a slice runs the mode in DURABILITY.
SCENARIOS := lan sites uplink bridged witness
SLICES.test-faults := async $(addprefix sync-,$(SCENARIOS)) $(addprefix disk-,$(SCENARIOS)) command
SLICES.test-compose := projects moving shares application gitea disk faults stacks barrier uploads home-sync home-disk
SLICES.test-connections := gateway lan dns page
SLICES.test-package := install quick-start features household systemd arm64
SLICES.soak-household := weeks trims
SLICES.test-images := cloud_image iso
SLICES.test-qemu-versions := failover 10 11
SLICES.test-long := 1 2 3 4
SLICES.soak-crash := 1 2 3 4 concurrency
SLICES.soak-tracking := kernel compare instant
SLICES.sim := $(if $(SEED),replay,elections small middle large-2000 large-2002 large-2004 large-2006 large-2008)
SLICES.soak-alarms := 1 2
SLICES.fuzz := $(if $(NAMES),,1 2)
# The slices that the current target runs.
SLICES = $(or $(SLICE),$(SLICES.$@))
ifneq ($(filter-out $(SLICES.$(lastword $(MAKECMDGOALS))),$(SLICE)),)
$(error SLICE must be a slice of $(lastword $(MAKECMDGOALS)); `make help-all` lists the slices)
endif
ifneq ($(filter-out sync disk async,$(DURABILITY)),)
$(error DURABILITY must be sync or disk or async)
endif
# The option with which nextest runs one of the current target's numbered slices.
PARTITION = $(if $(SLICE),--partition count:$(SLICES)/$(words $(filter 1 2 3 4,$(SLICES.$@))))
# The targets of a part whose slices have their own prerequisites.
SLICE_TARGETS = $(addprefix $(1).,$(or $(filter $(SLICES.$(1)),$(SLICE)),$(SLICES.$(1))))

##@ Getting started

.PHONY: help
help: ## List the main targets
	@$(call LIST_TARGETS,$(MAIN_TARGETS))

.PHONY: help-all
help-all: ## List all targets, with every suite, soak test, benchmark and guest
	@$(call LIST_TARGETS)
	@printf '\nSlices (make PART SLICE=NAME, or make test-slow PARTS=PART.NAME)\n'
	@printf '  %-20s %s\n' $(foreach part,$(PARTS_OF_SLOW_TIER),$(if $(SLICES.$(part)),$(part) '$(SLICES.$(part))'))

.PHONY: setup
setup: ## Install missing packages on Debian 12 or 13, and build the test guest
	dev/scripts/setup

.PHONY: build
build: ## Build snapctl
	$(BUILD)

.PHONY: deb
deb: ## Build the Debian package in target/deb (SNAPCTL=FILE packages that binary)
	dev/scripts/setup --build
	dev/scripts/setup-packages dpkg-dev:dpkg-shlibdeps binutils:strip
	$(if $(SNAPCTL),,cargo build --release -p sustain-cli $(CARGO_FLAGS))
	packaging/build-deb $(or $(SNAPCTL),$(TARGET_DIR)/release/snapctl) $(TARGET_DIR)/deb

.PHONY: deb-arm64
deb-arm64: ## Cross-build the package for arm64 witnesses and storage-only nodes in target/deb-arm64
	packaging/setup-arm64
	CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_LINKER=aarch64-linux-gnu-gcc \
		cargo build --release -p sustain-cli --target aarch64-unknown-linux-gnu $(CARGO_FLAGS)
	packaging/build-deb $(TARGET_DIR)/aarch64-unknown-linux-gnu/release/snapctl $(TARGET_DIR)/deb-arm64

.PHONY: appliance
appliance: appliance-disk ## Build the guest for Compose applications, and its Debian package in target/deb
	packaging/build-appliance-deb $(TARGET_DIR)/appliance $(TARGET_DIR)/deb

.PHONY: appliance-disk
appliance-disk:
	dev/scripts/setup-packages mmdebstrap:mmdebstrap fakeroot:fakeroot fdisk:/sbin/sfdisk e2fsprogs:/sbin/mke2fs \
		binutils:readelf cpio:cpio xz-utils:xz
	appliance/build $(TARGET_DIR)/appliance

.PHONY: demo
demo: ## Kill the primary of a five-node cluster and watch its VM fail over
	@echo "make demo installs missing packages, builds a small guest and snapctl, and then shows a failover."
	@echo "On two cores, this takes 6 to 12 minutes the first time, and less than a minute afterwards."
	dev/scripts/with-setup $(BUILD)
	$(TARGET_DIR)/debug/snapctl demo

.PHONY: demo-mail
demo-mail: guest-mail ## Partition a mail server, accept mail on both sides, and merge (root)
	dev/scripts/setup-packages iproute2:ip nftables:nft
	$(SUITE) --ignored --exact $(SHOWN) \
		guest_mail::guest_mail_accepted_on_both_sides_of_a_partition_is_merged $(WITHOUT_HARNESS)

##@ The gate

# These crates have their own lock files, which go out of date when a crate of the workspace gains a dependency.
SEPARATE_CRATES := dev/fuzz/driver dev/experiments

.PHONY: lint
lint: ## Check formatting, lints, lock files and shell scripts
	@dev/scripts/require-cargo-tools fmt clippy
	cargo fmt --all --check
	dev/scripts/lint-shell
	if command -v git > /dev/null; then dev/scripts/check-slow-tier; fi
	for crate in $(SEPARATE_CRATES); do cargo tree --depth 0 --manifest-path $$crate/Cargo.toml $(CARGO_FLAGS); done
	cargo clippy --workspace --all-targets $(CARGO_FLAGS) -- -D warnings
	cargo tree -p sustain-cli --edges normal --format '{p} {f}' $(CARGO_FLAGS) \
		| awk '/sustain-.*testing/ { print "snapctl must not enable the testing feature:", $$0; found = 1 } END { exit found }'

# The libraries that a command of cargo builds.
LIBRARIES = $(1) --quiet --message-format json | grep -o '[^"]*\.rlib' | sort -u

.PHONY: shared-build
shared-build: ## Check that the tests use every library that make demo compiles
	! comm -23 <($(call LIBRARIES,$(BUILD))) <($(call LIBRARIES,$(TEST) --no-run --lib --bins --tests)) | grep .

.PHONY: doctests
doctests: ## Run the examples in the API documentation
	cargo test --workspace --doc $(CARGO_FLAGS)

.PHONY: check
check: ## Lint and run the fast tests (needs cargo-nextest)
	@echo "make check runs the lints, and the tests that need neither a VM nor a cluster."
	@echo "On two cores, this takes about 4 minutes after a small change."
	@dev/scripts/require-cargo-tools fmt clippy nextest
	$(MAKE) --no-print-directory lint
	cargo nextest run --profile check --workspace --lib --bins --tests --test-threads $$((4 * $$(nproc))) $(CARGO_FLAGS)

.PHONY: only
only: setup ## Run the gate's tests whose names contain NAME=TEXT
	$(TEST) --lib --bins --tests -- --list $(or $(NAME),$(error NAME is missing)) | grep -c ': test$$' \
		> /dev/null || { echo "no test's name contains $(NAME)" >&2; exit 1; }
	$(TEST) --lib --bins --tests -- $(NAME)

.PHONY: test
test: ## Set up, lint and run the gate's tests
	@echo "make test installs missing packages, builds a small guest and the tests, and runs them and the lints."
	@echo "On two cores, this takes 26 to 40 minutes the first time, 20 to 30 after make demo, and 17 after a change."
	@dev/scripts/gate $(TARGET_DIR) $(CARGO_FLAGS)

##@ The slow tier (most parts need root and cargo-nextest)

.PHONY: test-slow
test-slow: ## Run the slow tier and print a table (resumes, unless ANEW=1; PARTS="test-vm sim" selects parts)
	$(if $(UNKNOWN_PARTS),$(error there is no part $(UNKNOWN_PARTS); `make help-all` lists the parts))
	$(if $(DURABILITY),$(error name the slices of a mode in PARTS, such as test-faults.disk-lan))
	@echo "make test-slow runs parts of up to 45 minutes each, and skips those that have already passed."
	@echo "On two cores, all parts together take most of a day."
	@dev/scripts/slow-tier $(TARGET_DIR)/slow-tier \
		$(foreach part,$(or $(PARTS),$(PARTS_OF_SLOW_TIER)),$(or $(addprefix $(part).,$(SLICES.$(part))),$(part)))

UNKNOWN_PARTS = $(filter-out $(PARTS_OF_SLOW_TIER),$(basename $(PARTS)))

# A commit that is not a release is compared with the records of the last release before it.
.PHONY: test-upgrade
test-upgrade: setup build ## Run all upgrades from the newest release, and the migrations of older ones (FROM=COMMIT)
	failed=0; \
	for release in $(RELEASES); do \
		$(call WITH_RELEASE,$$release) \
		tests=$$(dev/scripts/releases upgrades $$release); \
		echo "Upgrades from $$release"; \
		$(SLOW) --test suite -- $$tests || failed=1; \
	done; \
	exit $$failed

.PHONY: test-vm
test-vm: setup ## Test the QEMU driver, and clusters of VMs with hangs, kills, remote disks and client load
	$(SLOW) --test qemu --test suite -E '$(VM_TESTS)'

VM_TESTS := (binary(qemu) - test(/^(kvm|versions)::/) \
	+ test(/^(access|common_cpu|created_services|guest_(channel|crashes|demo|disk_.*|outbound)|held_clients|lifecycle)::/) \
	+ test(/^tutorial::/)) \
	- test(/long_/)

.PHONY: setup-disks
setup-disks: setup
	dev/scripts/setup-packages strace:strace dmsetup:/sbin/dmsetup btrfs-progs:/sbin/mkfs.btrfs \
		xfsprogs:/sbin/mkfs.xfs fio:fio

.PHONY: test-sync
test-sync: setup-disks ## Test synchronous mode with bulk data, sick disks, sick guests, updates and several services
	$(WITH_SEAWEEDFS) $(SLOW) --test suite \
		-E 'test(/^(synchronous|health|household|probes|public_entry|updates)::/) - test(/::soak::/)'

.PHONY: test-disk
test-disk: setup-disks ## Test disk mode, and the guest's disk with 200 kills under load and with fio
	SUSTAIN_DISK_KILLS=200 $(NEXTEST) --run-ignored all --test disk --test qemu --test suite \
		-E 'binary(disk) + (binary(qemu) & test(/^disk::/)) + (binary(suite) & test(/^disk_mode::/) - test(/::library::/))'

.PHONY: test-library
test-library: setup-disks ## Fill file systems with a guest's data, through kills, power cuts and a recovery (needs 50 GiB)
	$(SLOW) --test suite --no-capture -E 'test(/^disk_mode::library::/) - test(/saved_by_the_release/)'

.PHONY: setup-connections
setup-connections: guest-db
	dev/scripts/setup-packages postgresql-client:psql openssh-client:ssh bind9-dnsutils:dig dnsmasq-base:/usr/sbin/dnsmasq

.PHONY: test-connections
test-connections: $(call SLICE_TARGETS,test-connections) ## Test how clients reach a service

.PHONY: test-connections.gateway
test-connections.gateway: setup-connections build ## Test client addresses, UDP, and connections that outlive the primary
	$(SLOW) --test suite -E 'test(/^connections::/) - test(/^connections::(lan|certificates)::/)'

.PHONY: test-connections.lan
test-connections.lan: setup-connections ## Test a guest on a LAN, with DHCP, IPv6, SSH and PostgreSQL through the loss of each node
	$(SLOW) --test suite -E 'test(/^connections::lan::/)'

.PHONY: test-connections.dns
test-connections.dns: setup ## Test the DNS hook with BIND, the DNS server with Unbound, and certificates with Caddy and Pebble
	dev/scripts/setup-packages bind9:/usr/sbin/named bind9-utils:/usr/sbin/tsig-keygen bind9-dnsutils:nsupdate \
		unbound:/usr/sbin/unbound caddy:caddy pebble:pebble curl:curl openssl:openssl
	$(SLOW) --test suite -E 'test(/^(dns_hook|dns_resolver|connections::certificates)::/)'

.PHONY: test-connections.page
test-connections.page: ## Watch a failover on the status page in Chromium, and check the metrics and alert rules with promtool
	dev/scripts/setup-packages chromium:chromium $(PROMTOOL_PACKAGE):promtool
	$(SUITE) --ignored --nocapture --test-threads 1 status_page::

.PHONY: test-archive
test-archive: setup ## Test the archive on SeaweedFS, and read a snapshot's LVM, XFS and btrfs as the manual says
	dev/scripts/setup-packages curl:curl rclone:rclone fuse3:fusermount3 guestfish:guestfish libguestfs-xfs:/usr/share/doc/libguestfs-xfs \
		linux-image-cloud-amd64:/usr/share/doc/linux-image-cloud-amd64
	$(WITH_SEAWEEDFS) $(SLOW) --test suite -E 'test(/^(archive::(s3|locked|damage)|disk_files)::/)'

.PHONY: test-mail
test-mail: guest-mail ## Save, restore, fail over and merge the mail guest
	$(TEST) --test mail -- --ignored --nocapture --test-threads 1
	$(SUITE) --ignored --nocapture --test-threads 1 guest_mail

.PHONY: test-images
test-images: setup guest-cloud ## Boot a cloud image by UEFI through a failover, and install from an ISO
	dev/scripts/setup-packages ovmf:/usr/share/OVMF/OVMF_CODE_4M.fd mtools:mformat grub-common:grub-mkrescue \
		grub-pc-bin:/usr/lib/grub/i386-pc/cdboot.img grub-efi-amd64-bin:/usr/lib/grub/x86_64-efi/linux.mod
	$(SUITE) --ignored --test-threads 1 $(foreach slice,$(SLICES),$(IMAGE_TESTS.$(slice)))

IMAGE_TESTS.cloud_image := stock_images::guest_cloud_image
IMAGE_TESTS.iso := stock_images::guest_is_installed

# One test runs QEMU as nobody, who may not reach the target directory, so the tests use a copy of each unpacked QEMU.
# The slice `failover` takes a service from each version to the same and to the next. The others run the driver's tests.
.PHONY: test-qemu-versions
test-qemu-versions: setup ## Fail over on QEMU 7.2, 10 and 11 and between them, and test the driver with 10 and 11
	copies=$$(mktemp -d); \
	trap 'rm -rf "$$copies"' EXIT; \
	for version in 7.2 10 11; do \
		unpacked=$$(dev/scripts/other-qemu $(TARGET_DIR)/qemu $$version); \
		cp -a "$${unpacked%/*}" "$$copies/$$version"; \
	done; \
	chmod -R a+rX "$$copies"; \
	for slice in $(SLICES); do \
		qemu=$$copies/$$slice/qemu-system-x86_64; \
		if [[ $$slice == failover ]]; then \
			SUSTAIN_QEMU_VERSIONS="$$copies" $(SUITE) --ignored --nocapture qemu_versions::; \
		else \
			SUSTAIN_QEMU="$$copies/7.2/qemu-system-x86_64" SUSTAIN_QEMU_OTHER="$$qemu" \
				$(TEST) --test qemu -- --ignored versions:: --nocapture; \
			SUSTAIN_QEMU="$$qemu" $(TEST) --test qemu -- --include-ignored --test-threads 1 \
				--skip versions:: --skip kvm:: --skip long_; \
		fi; \
	done

.PHONY: test-kvm
test-kvm: setup build ## Test failover, write tracking and the clock under nested KVM, and count calls and exits (FROM=COMMIT)
	dev/scripts/setup-packages kmod:depmod
	$(call WITH_RELEASE,$(or $(FROM),$(RELEASE_WITH_COSTLY_CHECKPOINTS))) \
	dev/scripts/test-kvm $(TARGET_DIR)/nested-kvm $(CARGO_FLAGS)

.PHONY: setup-compose
setup-compose: setup appliance-disk
	dev/scripts/setup-packages skopeo:skopeo docker-registry:docker-registry openssl:openssl iproute2:ip nftables:nft \
		buildah:buildah
	testdata/compose/build $(TARGET_DIR)/compose-images

.PHONY: test-compose
test-compose: setup-compose ## Read projects, take an application through kills, updates and sick containers, and move a Gitea (IDLE_SECONDS=600)
	$(if $(filter projects,$(SLICES)),$(SLOW) --test suite \
		-E 'test(/^compose::(guest_application_starts|projects::|safeguards::)|_through_a_long_update$$/)')
	$(if $(filter moving,$(SLICES)),$(SLOW) --test suite -E 'test(/^compose::moving::/)')
	$(if $(filter shares,$(SLICES)), \
		dev/scripts/setup-packages samba:/usr/sbin/smbd nfs-ganesha:ganesha.nfsd rpcbind:rpcbind \
			nfs-ganesha-vfs:/usr/share/doc/nfs-ganesha-vfs/copyright dnsmasq-base:/usr/sbin/dnsmasq; \
		$(SLOW) --test suite --no-capture -E 'test(/^compose::shares::/)')
	$(if $(filter application,$(SLICES)), \
		SUSTAIN_IDLE_SECONDS=$(IDLE_SECONDS) $(call CHECK_FAULTS,guest_application,compose))
	$(if $(filter gitea home-%,$(SLICES)), \
		dev/scripts/setup-packages dnsmasq-base:/usr/sbin/dnsmasq curl:curl git:git zstd:zstd; \
		testdata/compose/gitea/build $(TARGET_DIR)/gitea-images)
	$(if $(filter gitea,$(SLICES)),$(call CHECK_FAULTS,guest_with_gitea,compose::gitea))
	$(if $(filter home-sync,$(SLICES)),$(call CHECK_FAULTS,guest_in_sync_mode,compose::household))
	$(if $(filter home-disk,$(SLICES)),$(call CHECK_FAULTS,guest_in_disk_mode,compose::household))
	$(if $(filter disk,$(SLICES)), \
		SUSTAIN_IDLE_SECONDS=$(IDLE_SECONDS) $(call CHECK_FAULTS,guest_in_disk_mode,compose::disk_mode))
	$(if $(filter faults,$(SLICES)),$(call CHECK_FAULTS,guest_with_faults,compose::faults))
	$(if $(filter stacks,$(SLICES)),$(SLOW) --test suite -E 'test(/^compose::stacks::/)')
	$(if $(filter barrier,$(SLICES)),$(SLOW) --test suite --no-capture -E 'test(/^compose::barrier::guest_has/)')
	$(if $(filter uploads,$(SLICES)), \
		dev/scripts/setup-packages dnsmasq-base:/usr/sbin/dnsmasq; \
		$(SLOW) --test suite -E 'test(/^compose::barrier::.*_through_kills$$/)')

# A slice is `async`, a mode and one of its scenarios, or `command`, which has a service without a VM.
FAULTS_SLICE = $(subst -, ,$(if $(SLICE),$(SLICES),$(or $(DURABILITY),async)))
FAULTS_MODE = $(firstword $(FAULTS_SLICE))
FAULTS_TEST.async := guest_db
FAULTS_TEST.sync := guest_db_in_sync_mode
FAULTS_TEST.disk := guest_db_in_disk_mode
FAULTS_TEST.command := list

.PHONY: test-faults
test-faults: $(if $(filter command,$(SLICE)),,guest-db) ## Inject faults under PostgreSQL and check what its clients wrote (DURABILITY=async, sync or disk)
	dev/scripts/setup-packages iproute2:ip nftables:nft postgresql-client:psql strace:strace dnsmasq-base:/usr/sbin/dnsmasq
	$(addprefix SUSTAIN_FAULTS_SCENARIOS=,$(word 2,$(FAULTS_SLICE))) $(call CHECK_FAULTS,$(FAULTS_TEST.$(FAULTS_MODE)))

.PHONY: test-sites
test-sites: ## Check a cluster behind home routers, with changing addresses and slow uplinks
	dev/scripts/setup-packages iproute2:ip nftables:nft
	export SUSTAIN_TIMED=1; $(call CHECK_FAULTS,wide_area_cluster)

.PHONY: test-timed
test-timed: setup-disks ## Enforce the tight bounds on clients' waits and on rates (needs an idle machine)
	export SUSTAIN_TIMED=1; $(WITH_SEAWEEDFS) $(SUITE) --include-ignored --nocapture --test-threads 1 \
		synchronous::availability::guest_answers synchronous::archive:: voters::witness::the_service \
		keeps_answering_while_its_primary_is_removed guest_on_the_lan_sends_only a_healed_partition_has \
		a_relayed_node_is_served synchronous::native_speed:: guest_answers_during_a_large_trim synchronous::volumes:: \
		guest_bulk_data_leaves_the_primary_once shared_address::
	SUSTAIN_TIMED=1 $(TEST) --lib --test command -- --test-threads 1 removing_a_node_closes_its_connections \
		a_service_is_restored_to_the_state a_service_resumes_after_a_snapshot_fails

.PHONY: test-long
test-long: setup ## Run the full-size variants of the gate's tests, whose names begin with long_, and lint the API documentation
	$(if $(filter 1,$(SLICES)),cargo clippy -p sustain-cli $(CARGO_FLAGS) -- -D warnings)
	$(if $(filter 1,$(SLICES)),RUSTDOCFLAGS="-D warnings" cargo doc --workspace --no-deps $(CARGO_FLAGS))
	$(SLOW) --lib --tests $(PARTITION) -E 'test(/(^|::)(guest_)?long_/)'

# The arguments of the replication simulator for each slice: a size, the first seed and the number of seeds.
SIM.small := small 0 900
SIM.middle := middle 1000 90
SIM_ARGUMENTS = $(if $(SEED),,$(foreach slice,$(SLICES),$(or $(SIM.$(slice)),$(patsubst large-%,large % 2,$(filter large-%,$(slice))))))

.PHONY: sim
sim: ## Simulate elections, and 1,000 clusters of up to 1,000 nodes (SEED=N replays one)
	$(if $(SEED),,$(if $(filter elections,$(SLICES)),SUSTAIN_SEEDS=$(or $(SERVICES),1000) \
		$(TEST) --lib -- --nocapture tests::stores:: tests::synchronous:: branches::tests::))
	$(if $(filter-out elections,$(SLICES)), \
		cargo run --release $(CARGO_FLAGS) -p sustain-bench --example sim -- $(SIM_ARGUMENTS))

FUZZ_TARGETS = $(sort $(notdir $(wildcard dev/fuzz/corpus/*)))
FUZZ.1 = $(wordlist 1,20,$(FUZZ_TARGETS))
FUZZ.2 = $(filter-out $(FUZZ.1),$(FUZZ_TARGETS))

.PHONY: fuzz
fuzz: ## Fuzz every parser (SECONDS_EACH=60, NAMES="pack manifest"; needs a C++ compiler)
	dev/scripts/fuzz $(or $(SECONDS_EACH),60) $(TARGET_DIR) $(or $(NAMES),$(foreach slice,$(SLICES),$(FUZZ.$(slice))))

.PHONY: test-package
test-package: $(call SLICE_TARGETS,test-package) ## Test the Debian packages

.PHONY: test-package.install
test-package.install: deb setup guest-cloud ## Check the package with lintian, and run a cloud image on three containers
	dev/scripts/setup-packages lintian:lintian systemd-container:systemd-nspawn
	lintian --fail-on error,warning $(TARGET_DIR)/deb/sustain_*.deb
	packaging/tests/cloud-image $(TARGET_DIR)/deb/sustain_*.deb $(GUEST_CLOUD)/disk.qcow2 $(TARGET_DIR)/package-tests
	$(COUNT_AS_ONE_TEST)

.PHONY: test-package.quick-start
test-package.quick-start: deb setup-compose appliance ## Follow the README's quick start on three containers
	dev/scripts/setup-packages systemd-container:systemd-nspawn curl:curl socat:socat
	$(WITH_SEAWEEDFS) packaging/tests/quick-start $(TARGET_DIR)/deb/sustain_*.deb $(TARGET_DIR)/deb/sustain-appliance_*.deb \
		$(TARGET_DIR)/compose-images/httpd-1.tar "$$SUSTAIN_WEED" $(TARGET_DIR)/package-tests
	$(COUNT_AS_ONE_TEST)

.PHONY: test-package.features
test-package.features: deb setup setup-mail ## Test hooks, the demo, root's commands and a rolling upgrade in containers
	dev/scripts/setup-packages systemd-container:systemd-nspawn
	packaging/tests/features $(TARGET_DIR)/deb/sustain_*.deb $(GUEST) $(TARGET_DIR)/package-tests
	$(COUNT_AS_ONE_TEST)

.PHONY: test-package.household
test-package.household: deb setup-compose appliance ## Use the address, notifications, restores, a clone and a recovery in containers
	dev/scripts/setup-packages systemd-container:systemd-nspawn curl:curl
	packaging/tests/household $(TARGET_DIR)/deb/sustain_*.deb $(TARGET_DIR)/deb/sustain-appliance_*.deb \
		$(TARGET_DIR)/compose-images/httpd-1.tar $(GUEST) $(TARGET_DIR)/package-tests
	$(COUNT_AS_ONE_TEST)

.PHONY: test-package.systemd
test-package.systemd: deb setup setup-mail ## Install, upgrade and remove the package in a VM, and let its OOM killer strike
	dev/scripts/setup-packages curl:curl
	packaging/tests/systemd $(TARGET_DIR)/deb/sustain_*.deb $(GUEST) $(TARGET_DIR)/package-tests
	$(COUNT_AS_ONE_TEST)

.PHONY: test-package.arm64
test-package.arm64: setup deb-arm64 ## Emulate the arm64 package in a cluster of x86-64 nodes (SNAPCTL=FILE for those)
	dev/scripts/setup-packages curl:curl
	$(if $(SNAPCTL),,$(BUILD))
	packaging/tests/arm64 $(TARGET_DIR)/deb-arm64/sustain_*.deb $(or $(SNAPCTL),$(TARGET_DIR)/debug/snapctl) $(GUEST) \
		$(TARGET_DIR)/package-tests
	$(COUNT_AS_ONE_TEST)

.PHONY: soak-node
soak-node: ## Mix faults and commands on whole nodes over a fake VM (SEEDS=45, SEED=0)
	dev/scripts/setup-packages iproute2:ip nftables:nft
	SUSTAIN_NODE_SEEDS=$(or $(SEEDS),45) SUSTAIN_NODE_SEED=$(or $(SEED),0) \
		$(SUITE) --ignored --exact $(SHOWN) seeds::many_seeds_lose_nothing $(WITHOUT_HARNESS)

.PHONY: soak-sync
soak-sync: setup ## Kill nodes at random moments under a synchronous service (KILLS=300, SEED=1)
	SUSTAIN_SYNC_KILLS=$(KILLS) SUSTAIN_SYNC_SEED=$(SEED) $(call CHECK_FAULTS,guest,synchronous::soak)

.PHONY: soak-household
soak-household: $(call SLICE_TARGETS,soak-household) ## Live with a cluster in accelerated time

.PHONY: soak-household.weeks
soak-household.weeks: setup-disks ## Run four VMs on two PCs for five accelerated weeks, with reboots and an archive (DAYS=36)
	dev/scripts/setup-packages iproute2:ip nftables:nft
	$(WITH_SEAWEEDFS) SUSTAIN_HOUSEHOLD_DAYS=$(DAYS) $(call CHECK_FAULTS,guest_household,household::soak)

.PHONY: soak-household.trims
soak-household.trims: setup ## Check in each mode that trimmed data leaves all stores within an hour, without gc
	$(SUITE) --ignored --nocapture --test-threads 3 household::soak::trims::

.PHONY: soak-crash
soak-crash: ## Crash the store at every disk call, and kill concurrent commands (SEEDS, CASES, KILLS, SOAK_SECONDS)
	$(if $(filter-out concurrency,$(SLICES)), \
		SUSTAIN_CRASH_SEEDS=$(or $(SEEDS),4) SUSTAIN_CRASH_CASES=$(or $(CASES),2000) SUSTAIN_KILLS=$(or $(KILLS),200) \
		$(NEXTEST) --test it --test suite $(PARTITION) \
		-E '(binary(it) & test(crash)) + (binary(suite) & test(/^kills::/))')
	$(if $(filter concurrency,$(SLICES)), \
		SUSTAIN_CONCURRENCY_SECONDS=$(or $(SOAK_SECONDS),120) $(SUITE) concurrency::concurrent_commands --nocapture; \
		SUSTAIN_MARKS_KILLS=$(or $(KILLS),50) $(SUITE) marks::writes_reported_durable --nocapture)

.PHONY: soak-alarms
soak-alarms: ## Fail on any false failover under packet loss and CPU load (MINUTES=60)
	dev/scripts/setup-packages iproute2:ip nftables:nft
	SUSTAIN_ALARMS_MINUTES=$(or $(MINUTES),$$((30 * $(words $(SLICES))))) \
		$(SUITE) --ignored --exact $(SHOWN) \
		soak_alarms::no_false_alarms_under_packet_loss_and_cpu_load $(WITHOUT_HARNESS)
	$(SUITE) --ignored $(SHOWN) soak_alarms::guest_stays_on_its_primary $(WITHOUT_HARNESS)

.PHONY: soak-tracking
soak-tracking: setup ## Compare 1,000 snapshots with all of memory for each write tracker, and 100 with their disks
	$(if $(filter-out instant,$(SLICES)),SUSTAIN_SOAK_SNAPSHOTS=1000 $(TEST) --test qemu -- --include-ignored \
		--test-threads 1 --nocapture $(patsubst %,consistency::with_%,$(filter-out instant,$(SLICES))))
	$(if $(filter instant,$(SLICES)),SUSTAIN_INSTANT_ROUNDS=100 $(TEST) --test qemu -- one_instant --nocapture)

include dev/bench/bench.mk

##@ Guests and generated files

.PHONY: setup-mail
setup-mail: setup ## Install the packages that building the Debian guests needs
	dev/scripts/setup-mail

.PHONY: guest-mail
guest-mail: setup-mail ## Build the mail guest: Debian with Postfix, Dovecot and the guest agent
	testdata/guest-mail/build

.PHONY: guest-db
guest-db: setup-mail ## Build the database guest: a self-booting Debian disk with PostgreSQL, nginx and Postfix
	dev/scripts/setup-packages fdisk:sfdisk
	testdata/guest-db/build

.PHONY: guest-bench
guest-bench: setup-mail ## Build the benchmark guest: the database guest with Redis, Node.js and Docker
	dev/scripts/setup-packages fdisk:sfdisk
	testdata/guest-bench/build

.PHONY: guest-cloud
guest-cloud: setup-mail ## Build the cloud guest: Debian with cloud-init, bootable by BIOS and UEFI
	dev/scripts/setup-packages fdisk:sfdisk mtools:mformat
	testdata/guest-cloud/build

.PHONY: clean-guest
clean-guest: ## Remove the built guests
	rm -rf $(TARGET_DIR)/guest $(TARGET_DIR)/guest-mail $(TARGET_DIR)/guest-db $(TARGET_DIR)/guest-cloud \
		$(TARGET_DIR)/guest-bench $(TARGET_DIR)/appliance $(TARGET_DIR)/compose-images

.PHONY: record-compat
record-compat: setup build ## Record the last release in testdata/compat; existing records are never replaced (FROM=COMMIT)
	$(call WITH_RELEASE,$$(dev/scripts/releases of $(lastword $(RELEASES)))) \
	tests=$$(dev/scripts/releases recorders $$SUSTAIN_OLD_RELEASE); \
	$(SUITE) --ignored --test-threads 1 $$tests; \
	if [[ $$tests == *record_a_log* ]]; then $(TEST) --test released_log -- --ignored; fi

# store/tests/store-v1 is never rewritten.
.PHONY: fixture
fixture: ## Rewrite the format examples, the fuzzing corpus and the command reference
	SUSTAIN_WRITE_FIXTURE=1 $(TEST) --test it -- format --nocapture
	SUSTAIN_WRITE_FIXTURE=1 $(TEST) --test seeds -- --nocapture
	SUSTAIN_WRITE_FIXTURE=1 $(TEST) --bin snapctl -- cli_reference_is_current
