# shellcheck shell=bash
# Unpacks Debian 13's packages. No maintainer script runs, so neither root nor a user namespace is needed.

# apt_mirror LABEL: prints the address of this machine's Debian archive with that label.
apt_mirror() {
    # shellcheck disable=SC2016 # apt expands these.
    apt-get indextargets --format '$(ORIGIN) $(LABEL) $(REPO_URI)' |
        awk -v label="$1" '$1 == "Debian" && $2 == label && !found++ { print $3 }'
}

# extract_debian DIR PACKAGES: unpacks the packages and their dependencies, and lists them in DIR/packages.txt. A
# result is reused for one day, so that a later build has the security updates.
extract_debian() {
    local root=$1 packages=$2 mirror security name
    if [[ $(cat "$root.stamp" 2>/dev/null) == "$packages" && -n $(find "$root.stamp" -mtime -1) ]]; then
        return
    fi
    mirror=${SUSTAIN_DEBIAN_MIRROR:-$(apt_mirror Debian)}
    security=${SUSTAIN_DEBIAN_SECURITY_MIRROR:-$(apt_mirror Debian-Security)}
    if [[ -z $mirror || -z $security ]]; then
        echo "error: apt lacks a Debian mirror: run 'apt-get update', or set SUSTAIN_DEBIAN_MIRROR and" \
            "SUSTAIN_DEBIAN_SECURITY_MIRROR" >&2
        return 1
    fi
    rm -rf "$root" "$root.stamp"
    local mode=chrootless
    [[ $(id -u) -ne 0 ]] || mode=root
    # shellcheck disable=SC2016 # mmdebstrap passes the new root to its hooks as $1.
    mmdebstrap --quiet --mode="$mode" --variant=extract --format=directory --include="$packages" \
        --extract-hook='ls "$1/var/cache/apt/archives" | sed -n "s/\.deb$//p" >"$1/packages.txt"' \
        trixie "$root" "deb $mirror trixie main" "deb $security trixie-security main" >&2
    rm -rf "${root:?}/dev"
    for name in bin sbin lib lib64; do
        ln -sfn "usr/$name" "$root/$name"
    done
    echo "$packages" >"$root.stamp"
}

# run_from DIR PROGRAM ARGUMENT...: runs an unpacked program with the unpacked libraries.
run_from() {
    local libraries=$1/usr/lib/x86_64-linux-gnu
    "$libraries/ld-linux-x86-64.so.2" --library-path "$libraries" "$1/$2" "${@:3}"
}

# copy_programs FROM TO PROGRAM...: copies unpacked programs, with the libraries that they need.
copy_programs() {
    local from=$1 to=$2 program library
    for program in "${@:3}"; do
        [[ ! -e $to/$program ]] || continue
        install -D "$from/$program" "$to/$program"
        for library in $(readelf -d "$to/$program" | sed -n 's/.*(NEEDED).*\[\(.*\)\]/\1/p'); do
            copy_programs "$from" "$to" "usr/lib/x86_64-linux-gnu/$library"
        done
    done
}

# add_busybox FROM TO: completes a system with the usual links, and with BusyBox for each command that it lacks.
add_busybox() {
    local name
    copy_programs "$1" "$2" usr/bin/busybox
    mkdir -p "$2/usr/sbin"
    cp -a "$1"/{bin,sbin,lib,lib64} "$2"
    cp -a "$1/usr/lib64" "$2/usr"
    for name in $("$1/usr/bin/busybox" --list); do
        [[ -e $2/usr/bin/$name || -e $2/usr/sbin/$name ]] || ln -s busybox "$2/usr/bin/$name"
    done
}
