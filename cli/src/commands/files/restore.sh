# shellcheck shell=sh
# Runs in a guest, and performs one step of `snapctl restore`. Nothing changes at TARGET before the last one.
# Arguments: examine|unpack|replace|clean TARGET MARK [gnu|any|keep|replace]
#
# `examine` prints what TARGET is, how many directories above it are missing, where the disk's paths begin, and the
# containers that use it. `unpack` reads a tar archive, whose member `copy` is to become TARGET, and whose last member
# is `end`.
set -eu
export LC_ALL=C
step=$1
target=$2
mark=$3

fail() {
    echo "$*" >&2
    exit 1
}

exists() {
    [ -e "$1" ] || [ -L "$1" ]
}

is_appliance() {
    [ -e /usr/lib/sustain/system ]
}

# Lists the running containers that have TARGET, a part of it, or a directory above it in a mount, and those that share
# their networks. The oldest comes first, which is the order in which they can start.
users() {
    is_appliance || return 0
    running=$(docker ps --quiet)
    [ -n "$running" ] || return 0
    # A volume can be a bind mount of a folder.
    folders=$(docker volume ls --quiet | xargs -r docker volume inspect --format \
        '{{with .Options}}{{with index . "device"}}folder {{$.Mountpoint}} {{.}}{{end}}{{end}}')
    # shellcheck disable=SC2016,SC2046 # Docker expands the template. Each ID is one word.
    mounts=$(docker inspect --format '{{println "container" .Name .Id .HostConfig.NetworkMode}}
        {{- range .Mounts}}{{println "mount -" .Source}}{{end}}' $(echo "$running" | tac))
    printf '%s\n' "$folders" "$mounts" | TARGET=$target/ awk '
        function take() { if (!taken[id]++) print name }
        { rest = substr($0, length($1 $2) + 3) }
        $1 == "folder" { folders[$2] = rest }
        $1 == "container" { name = substr($2, 2); id = "container:" $3; if (taken[$4]) take() }
        $1 == "mount" {
            source = (rest in folders ? folders[rest] : rest) "/"
            if (rest != "" && (index(source, ENVIRON["TARGET"]) == 1 || index(ENVIRON["TARGET"], source) == 1)) take()
        }'
}

# A file system that is mounted in TARGET would move with it, and would then be emptied.
check_mounts() {
    while read -r _ point _; do
        # The kernel writes some characters as three octal digits.
        case $point in *\\*) point=$(printf %b "$(printf %s "$point" | sed 's/\\/\\0/g')") ;; esac
        case $point/ in "$target"/*) fail "a file system is mounted at $point; restore what is in it or beside it" ;; esac
    done </proc/mounts
}

# Swaps two names in one step, with renameat2, so that a crash leaves one version or the other.
exchange() {
    perl -e 'exit(syscall(316, -100, $ARGV[0], -100, $ARGV[1], 2) != 0)' "$1" "$2" 2>/dev/null
}

# Starts the containers again, and removes what was replaced.
finish() {
    status=$?
    # shellcheck disable=SC2086 # Each name is one word.
    [ -z "$stopped" ] || docker start $stopped >/dev/null || status=1
    exec 9>&-
    ! exists "$work/former" || exists "$target" || fail "the former version is in $work/former"
    rm -rf "$work"
    exit $status
}

replace() {
    # The caller may be gone before the containers run again. After this rename, its `clean` finds nothing.
    trap '' TERM HUP PIPE
    mv -T "$work" "$work-replacing"
    work=$work-replacing
    stopped=
    trap finish EXIT
    [ -e "$work/end" ] || fail "the upload is incomplete"
    # No update and no boot may start a container meanwhile.
    if is_appliance; then
        exec 9>/run/sustain.lock
        flock 9
    fi
    if ! exists "$target"; then
        mv -T "$work/copy" "$target"
        sync
        return
    fi
    [ "$1" = replace ] || fail "$target has appeared meanwhile"
    stopped=$(users)
    # shellcheck disable=SC2086 # Each name is one word.
    [ -z "$stopped" ] || docker stop $stopped >/dev/null
    check_mounts
    # If this fails, as in an appliance of release 0.4, updates take the files for the application's and keep them.
    case $target in /data/files/*) /usr/lib/sustain/helper inherit "$work/copy" "$target" 2>/dev/null || : ;; esac
    if ! exchange "$work/copy" "$target"; then
        mv -T "$target" "$work/former"
        mv -T "$work/copy" "$target" || { mv -T "$work/former" "$target" && exit 1; }
    fi
    sync
}

# If the guest's root is in memory, the paths of a snapshot begin at the place where its disk is mounted.
root=$(awk '$2 == "/" { type = $3 } $1 ~ /^\/dev\/vda/ { point = $2; count++ }
    END { if (type ~ /^(rootfs|tmpfs|ramfs)$/) print (count == 1 ? point : "?") }' /proc/mounts)
[ "$root" != '?' ] || fail "it is not clear where the guest has the files of its disk"
target=$root$target
missing=0
parent=${target%/*}
until exists "$parent/."; do
    missing=$((missing + 1))
    parent=${parent%/*}
done
if [ $missing = 0 ]; then
    parent=$(readlink -f "$parent/.")
    target=${parent%/}/${target##*/}
fi
# A rename needs the same file system. In the appliance, no container sees this place.
place=${parent%/}
if is_appliance; then
    case $target in /data/?*) ;; *) fail "only /data is writable in this guest" ;; esac
    place=/data
fi
work=$place/.sustain-restore-$mark

case $step in
examine)
    # A restore that a reboot has interrupted leaves such a directory. No snapshot may have what is in `former`.
    for left in "$place"/.sustain-restore-*; do
        if [ -d "$left" ] && ! exists "$left/former"; then
            find "$left" -maxdepth 0 -mtime +7 -exec rm -rf {} +
        fi
    done
    check_mounts
    if ! exists "$target"; then
        echo "absent $missing $root/"
        exit
    fi
    if [ -d "$target" ] && [ ! -L "$target" ]; then echo "directory 0 $root/"; else echo "file 0 $root/"; fi
    users
    ;;
unpack)
    mkdir -m 700 "$work"
    if [ "$4" = gnu ]; then
        tar -C "$work" -b 128 --numeric-owner --xattrs --xattrs-include='*' --warning=no-timestamp -xpf -
    else
        tar -C "$work" --numeric-owner -xpf -
    fi
    cat >/dev/null
    ! exists "$work/name" || fail "this tar has ignored the name of a file"
    [ -e "$work/end" ] || fail "the upload is incomplete"
    sync
    ;;
replace)
    replace "$4"
    ;;
clean)
    [ ! -d "$work" ] || mv -T "$work" "$work-unused"
    rm -rf "$work-unused"
    ;;
esac
