# shellcheck shell=sh
# Runs in a guest, and puts the file or directory NAME from the tar archive on standard input at DESTINATION. Nothing
# changes there until the archive's last member, MARK, has arrived. The script prints the path of the copy.
# Arguments: DESTINATION NAME MARK keep|replace CONTAINER NEW_NAME
set -eu
target=$1
name=$2
mark=$3
existing=$4
container=$5
new_name=$6

fail() {
    echo "$*" >&2
    exit 1
}

# exists PATH: whether the guest or the container has the path. One that ends in /. must be a directory.
exists() {
    if [ -z "$container" ]; then
        [ -e "$1" ] || [ -L "$1" ]
        return
    fi
    start=$(docker cp "$id:$1" - 2>&1 | head -c 300 | tr '\0' '\1')
    case $start in
    *"$(printf '\1')"*) return 0 ;;
    *'Could not find'* | *'No such'* | *'not a directory'*) return 1 ;;
    *) fail "cannot examine $1: $start" ;;
    esac
}

is_directory() {
    [ -d "$1" ] && [ ! -L "$1" ]
}

# walk FUNCTION FROM TO: calls the function for each pair of paths, and descends instead if both are directories.
walk() {
    if is_directory "$2" && [ -d "$3" ]; then
        for entry in "$2"/* "$2"/.[!.]* "$2"/..?*; do
            if exists "$entry"; then
                walk "$1" "$entry" "$3/${entry##*/}"
            fi
        done
    else
        "$@"
    fi
}

check_kinds() {
    if is_directory "$2" || { is_directory "$1" && exists "$2"; }; then
        fail "cannot replace $2, because only one of the two is a directory"
    fi
}

# place FROM TO: a file of root gets the owner of the file that it replaces.
place() {
    if [ -f "$1" ] && [ ! -L "$1" ] && [ -f "$2" ] && [ ! -L "$2" ]; then
        # A container that mounts this very file would keep the old one after a rename.
        if cut -f 3 /data/current/mounts 2>/dev/null | grep -qxF "$2"; then
            cat "$1" >"$2"
            return
        fi
        [ "$(stat -c %u:%g "$1")" != 0:0 ] || chown "$(stat -c %u:%g "$2")" "$1"
    fi
    mv -fT "$1" "$2"
}

check_target() {
    if [ "$existing" = keep ] && exists "$target"; then
        fail "$target exists; --force replaces files, and adds to directories"
    fi
}

if [ -n "$container" ]; then
    id=$(docker ps --all --quiet --filter "label=com.docker.compose.service=$container" \
        --filter label=com.docker.compose.oneoff=False --filter label=com.docker.compose.container-number=1)
    [ -n "$id" ] || fail "the application has no container $container"
fi
if exists "$target/."; then
    target=${target%/}/$new_name
elif ! exists "${target%/*}/."; then
    fail "there is no directory ${target%/*}"
fi
check_target

# On the file system of the destination, each file appears at once.
work=${target%/*}/$mark
[ ! -d "$target" ] || work=$target/$mark
[ -z "$container" ] || work=/data/$mark
mkdir -m 700 "$work"
trap 'rm -rf "$work"' EXIT
trap 'exit 143' TERM HUP
tar -C "$work" --numeric-owner -xpf -
cat >/dev/null
[ -e "$work/$mark" ] || fail "the upload is incomplete"
sync
check_target
if [ -z "$container" ]; then
    walk check_kinds "$work/$name" "$target"
    walk place "$work/$name" "$target"
elif [ -d "$work/$name" ]; then
    docker cp --quiet "$work/$name/." "$id:$target"
else
    docker cp --quiet "$work/$name" "$id:$target"
fi
rm -rf "$work"
sync
printf %s "$target"
