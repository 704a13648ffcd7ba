# shellcheck shell=bash
# What the tests of the package share: a Debian system with the package's dependencies, and commands over SSH.
# The caller defines `connect HOST SSH_ARGUMENT...`.

PATH=$PATH:/usr/sbin:/sbin
# Everything is emulated and may share two cores, so deadlines are generous.
patience=${SUSTAIN_TEST_PATIENCE:-900}

say() { printf '%4d s  %s\n' $SECONDS "$*" >&2; }
fail() {
    say "FAILED: $*"
    exit 1
}

set -o errtrace
trap '((BASH_SUBSHELL)) || say "FAILED: $BASH_COMMAND, in ${FUNCNAME[*]}"' ERR

[[ $(id -u) -eq 0 ]] || fail "this test needs root"

# build_root PACKAGE DIR: sets `root` to a minimal Debian with a kernel, an administrator `alice`, and only those
# packages that PACKAGE depends on. It is built once, and has no sources for apt. DEBIAN_SUITE=trixie selects Debian 13,
# and `further_packages` can name more, each after a comma.
build_root() {
    local suite=${DEBIAN_SUITE:-bookworm} depends mirror stamp
    local packages=systemd-sysv,udev,dbus,sudo,openssh-server,iproute2,iputils-arping,curl,procps,zstd
    packages+=,linux-image-cloud-amd64${further_packages:-}
    depends=$(dpkg-deb --field "$1" Depends)
    root=$2/$suite${further_packages:+-extended}
    stamp=$(declare -f build_root | cat - <(echo "$depends${further_packages:-}") | sha256sum)
    [[ $(cat "$root.stamp" 2>/dev/null) != "$stamp" ]] || return 0
    # shellcheck disable=SC2016 # apt expands these.
    mirror=${SUSTAIN_DEBIAN_MIRROR:-$(apt-get indextargets --format '$(ORIGIN) $(LABEL) $(REPO_URI)' |
        awk '$1 == "Debian" && $2 == "Debian" && !found++ { print $3 }')}
    say "installing Debian $suite in $root"
    rm -rf --one-file-system "$root" "$root.stamp" "$root.key"{,.pub}
    ssh-keygen -q -t ed25519 -N '' -f "$root.key"
    # shellcheck disable=SC2016 # mmdebstrap passes the new root to its hooks as $1.
    DEPENDS=$depends mmdebstrap --quiet --variant=minbase --include="$packages" \
        --customize-hook='APT_CONFIG=$MMDEBSTRAP_APT_CONFIG apt-get -qq satisfy -o DPkg::Chroot-Directory="$1" "$DEPENDS" >/dev/null' \
        --customize-hook='chroot "$1" useradd --create-home --shell /bin/bash --password "*" alice' \
        "$suite" "$root" "$mirror" >&2 || fail "mmdebstrap failed"
    echo 'alice ALL=(ALL:ALL) NOPASSWD: ALL' >"$root/etc/sudoers.d/alice"
    install -D -m 600 "$root.key.pub" "$root/home/alice/.ssh/authorized_keys"
    chroot "$root" sh -c 'chown -R alice: /home/alice && chmod 700 /home/alice'
    : >"$root/etc/machine-id"
    : >"$root/etc/resolv.conf"
    : >"$root/etc/apt/sources.list"
    echo "$stamp" >"$root.stamp"
}

# shellcheck disable=SC2034 # For `connect`.
ssh_options=(-F /dev/null -o BatchMode=yes -o StrictHostKeyChecking=no -o UserKnownHostsFile=/dev/null
    -o LogLevel=ERROR -o ConnectTimeout=60 -o ServerAliveInterval=30 -o ServerAliveCountMax=6)

# on HOST COMMAND: runs a shell command as alice, in her home directory.
on() { connect "$1" -n "$2"; }

# put HOST FILE NAME: copies a file to alice's home directory.
put() { connect "$1" "cat >$3" <"$2"; }

# eventually WHAT COMMAND...: waits until the command succeeds.
eventually() {
    local what=$1 deadline=$((SECONDS + patience)) output
    shift
    until output=$("$@" 2>&1); do
        ((SECONDS < deadline)) || fail "timed out waiting until $what: $output"
        sleep 2
    done
    say "ok: $what"
}

# check WHAT COMMAND...: the command must succeed.
check() {
    local what=$1 output
    shift
    output=$("$@" 2>&1) || fail "$what: $output"
    say "ok: $what"
}

# same WHAT FOUND EXPECTED
same() {
    [[ $2 == "$3" ]] || fail "$1: expected '$3', found '$2'"
    say "ok: $1"
}

# refused HOST COMMAND TEXT: the command must fail and print the text.
refused() {
    local output
    ! output=$(on "$1" "$2" 2>&1) || fail "'$2' succeeded: $output"
    [[ $output == *"$3"* ]] || fail "'$2' did not mention '$3': $output"
    say "ok: '$2' is refused"
}

# unit HOST PROPERTY
unit() { on "$1" "systemctl show --value --property=$2 sustain"; }

# status_number HOST FIELD: a number from the status of the first service.
status_number() { on "$1" 'sudo snapctl status --json' | grep -oP "\"$2\":\K[0-9]+" | sed -n 1p; }

# wait_until_durable PRIMARY: waits until the guest's earlier writes would survive the loss of that host.
wait_until_durable() {
    # The next snapshot may have begun before the writes.
    local number=$(($(status_number "$1" running_seq) + 2))
    eventually "snapshot $number is durable" is_durable "$1" $number
}
is_durable() { (($(status_number "$1" durable_seq) >= $2)); }

# newer PACKAGE FILE: writes the same package with a higher version.
newer() {
    dpkg-deb --raw-extract "$1" "$2.files"
    sed -i 's/^Version: .*/&+1/' "$2.files/DEBIAN/control"
    dpkg-deb -Zzstd -z1 --build "$2.files" "$2" >/dev/null
    rm -r "$2.files"
}
