# shellcheck shell=bash
# The steps that the builds of self-booting Debian disks share. Source it after setting `here`, the guest's
# directory with its scripts `build` and `configure`, and `out`, the directory for the results.
# shellcheck disable=SC2154 # The caller sets here and out.

say() { echo "$(basename "$here"): $*" >&2; }
fail() {
    say "error: $*"
    exit 1
}

PATH=$PATH:/usr/sbin:/sbin
# mke2fs copies file owners as it sees them, so other users than root need fakeroot.
as_owner=()
[[ $(id -u) -eq 0 ]] || as_owner=(fakeroot)

# begin DISK PROGRAM...: exits if DISK is up to date, and otherwise enters a scratch directory.
begin() {
    local disk=$1 program
    shift
    for program in mmdebstrap mke2fs sfdisk flock "${as_owner[@]}" "$@"; do
        command -v "$program" >/dev/null || fail "$program is missing: run 'make $(basename "$here")'"
    done
    mkdir -p "$out"
    out=$(cd "$out" && pwd)
    exec 9>"$out/.lock"
    flock 9
    stamp=$(cat "$here/build" "$here/configure" "${BASH_SOURCE[0]}" | sha256sum)
    if [[ -s $out/$disk && $(cat "$out/stamp" 2>/dev/null) == "$stamp" ]]; then
        exit 0
    fi
    work=$(mktemp -d "$out/.build.XXXXXX")
    trap 'rm -rf "$work"' EXIT
    # Without root, mmdebstrap runs as another user in a user namespace.
    chmod 755 "$work"
    cd "$work" || exit
}

# install_debian PACKAGES: writes rootfs.tar and packages.txt.
install_debian() {
    local mirror
    # shellcheck disable=SC2016 # apt expands these.
    mirror=${SUSTAIN_DEBIAN_MIRROR:-$(apt-get indextargets --format '$(ORIGIN) $(LABEL) $(REPO_URI)' |
        awk '$1 == "Debian" && $2 == "Debian" && !found++ { print $3 }')}
    [[ -n $mirror ]] || fail "apt knows no Debian mirror: run 'apt-get update' or set SUSTAIN_DEBIAN_MIRROR"
    say "installing Debian 12"
    # shellcheck disable=SC2016 # mmdebstrap passes the new root to its hooks as $1.
    mmdebstrap --quiet --variant=minbase --format=tar --components=main --include="$1" \
        --customize-hook="upload '$here/configure' /configure" \
        --customize-hook='chroot "$1" sh /configure' \
        --customize-hook="download /packages.txt '$work/packages.txt'" \
        --customize-hook='rm "$1/configure" "$1/packages.txt"' \
        bookworm "$work/rootfs.tar" "$mirror" >&2 || fail "mmdebstrap failed: see its messages above"
}

# write_root OFFSET_MIB SIZE_MIB: unpacks the system into rootfs/ and writes it to disk.raw as ext4.
write_root() {
    mkdir rootfs
    "${as_owner[@]}" sh -euc "
        tar -C rootfs --exclude='./dev/*' --numeric-owner -xpf rootfs.tar
        mke2fs -q -t ext4 -L system -E offset=$(($1 << 20)),lazy_itable_init=0,lazy_journal_init=0 \
            -d rootfs -F disk.raw ${2}M"
}

# finish DISK: publishes the results.
finish() {
    mv "$1" packages.txt "$out"
    echo "$stamp" >"$out/stamp"
    say "built $out/$1: $(du -m "$out/$1" | cut -f1) MiB, $(wc -l <"$out/packages.txt") packages"
}
