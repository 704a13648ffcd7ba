# shellcheck shell=sh
# Runs in a guest, and puts the file or directory NAME from the tar archive on standard input at DESTINATION. Nothing
# changes there until the archive's last member, MARK, has arrived. The script prints the path of the copy.
# Arguments: DESTINATION NAME file|directory NEW_NAME MARK keep|replace source|existing gnu|any CONTAINER OWN
#
# The copy gets NEW_NAME in a directory that exists, which takes only its contents if that is empty. The next words say
# what happens to existing files, whose mode a replaced file gets, and which tar the archive needs. Files whose owner is
# OWN are the caller's own, and get the owner of their place.
set -eu
target=$1
name=$2
kind=$3
new_name=$4
mark=$5
existing=$6
owners=$7
format=$8
container=$9
own=${10}

warn() {
    echo "warning: $*" >&2
}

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

is_file() {
    [ -f "$1" ] && [ ! -L "$1" ]
}

# each_entry FROM TO COMMAND...: runs the command with each entry of the directory FROM, and its counterpart in TO.
each_entry() {
    for entry in "$1"/* "$1"/.[!.]* "$1"/..?*; do
        if [ -e "$entry" ] || [ -L "$entry" ]; then
            "$3" ${4:+"$4"} "$entry" "${2%/}/${entry##*/}"
        fi
    done
}

# walk FUNCTION FROM TO: calls the function for each pair of paths, and descends instead if both are directories.
walk() {
    if is_directory "$2" && is_directory "$3"; then
        each_entry "$2" "$3" walk "$1"
    else
        "$@"
    fi
}

check_kinds() {
    if is_directory "$2" || { is_directory "$1" && { [ -e "$2" ] || [ -L "$2" ]; }; }; then
        fail "cannot replace ${2#"$root"}, because only one of the two is a directory"
    elif [ "$kind" = file ] && [ -e "$2" ] && [ ! -f "$2" ]; then
        fail "cannot replace ${2#"$root"}, because it is not a plain file"
    fi
}

# inherit FROM TO: prepares a copy for a new place. The caller's own files get the owner of the directory there.
inherit() {
    [ -n "$own" ] && [ "$(stat -c %u:%g "$1")" = "$own" ] || return 0
    owner=$(stat -c %u:%g "${2%/*}/.")
    if [ "$owner" != 0:0 ] && [ "$owner" != "$own" ]; then
        find "$1" -user "${own%:*}" -group "${own#*:}" -exec chown -h "$owner" {} +
        [ "$own" = 0:0 ] || warn "${2#"$root"} gets its directory's owner $owner; --keep-owners keeps $own"
    elif [ "$own" = 0:0 ] && [ -n "$(find "$1" ! -perm -004 | head -n 1)" ]; then
        warn "${2#"$root"} has files that only root can read; a copy by root keeps their owners"
    fi
}

# adopt FROM TO: prepares a copy to take the place of TO. One that belongs to root or the caller gets the owner of that.
adopt() {
    old_mode=$(stat -c %a "$2")
    new_mode=$(stat -c %a "$1")
    old_owner=$(stat -c %u:%g "$2")
    new_owner=$(stat -c %u:%g "$1")
    case $new_owner in
    "$old_owner") ;;
    0:0 | "$own") chown "$old_owner" "$1" ;;
    *) warn "${2#"$root"} now belongs to $new_owner instead of $old_owner" ;;
    esac
    # A copy that is no more open than the existing file keeps its mode.
    if [ "$owners" = source ] || { [ "$old_mode" != "$new_mode" ] && [ $((0$new_mode & ~0$old_mode)) = 0 ]; }; then
        [ "$old_mode" = "$new_mode" ] || warn "${2#"$root"} now has the mode $new_mode instead of $old_mode"
        return
    fi
    # GNU cp also passes the ACL on.
    cp --attributes-only --preserve=mode -T "$2" "$1" 2>/dev/null || chmod "$old_mode" "$1"
    [ "$old_mode" = "$new_mode" ] || warn "${2#"$root"} keeps its mode $old_mode, and does not get $new_mode"
}

# place FROM TO
place() {
    if [ -L "$2" ] && [ ! -L "$1" ]; then
        warn "the link $2 is replaced"
    elif is_file "$1" && is_file "$2"; then
        # A container that mounts this very file would keep the old one after a rename.
        if cut -f 3 /data/current/mounts 2>/dev/null | grep -qxF "$2"; then
            cat "$1" >"$2"
            return
        fi
        adopt "$1" "$2"
    fi
    is_file "$2" || inherit "$1" "$2"
    mv -fT "$1" "$2"
}

# resolve PATH: prints where the guest sees a path of the running container. Its links refer to the container's root.
resolve() {
    rest=$1
    resolved=
    links=0
    while [ -n "$rest" ]; do
        rest=${rest#/}
        part=${rest%%/*}
        rest=${rest#"$part"}
        if [ "$part" = .. ]; then
            resolved=${resolved%/*}
        elif [ -L "$root$resolved/$part" ] && [ $((links += 1)) -le 40 ]; then
            link=$(readlink "$root$resolved/$part")
            [ "$link" = "${link#/}" ] || resolved=
            rest=/$link$rest
        elif [ -n "$part" ] && [ "$part" != . ]; then
            resolved=$resolved/$part
        fi
    done
    printf %s "$root${resolved:-/.}"
}

# mirror FROM TO: Docker imposes the owner and mode of the copy on what exists, so the copy adopts those first.
mirror() {
    if [ -L "$2" ] && [ ! -L "$1" ]; then
        warn "the link ${2#"$root"} is replaced"
    elif is_file "$1" && is_file "$2"; then
        adopt "$1" "$2"
    elif is_directory "$1" && is_directory "$2"; then
        each_entry "$1" "$2" mirror
        chown "$(stat -c %u:%g "$2")" "$1"
        chmod "$(stat -c %a "$2")" "$1"
    else
        inherit "$1" "$2"
    fi
}

into_container() {
    pid=$(docker inspect --format '{{.State.Pid}}' "$id")
    if [ "$pid" != 0 ]; then
        root=/proc/$pid/root
        resolved=$(resolve "$target")
        walk check_kinds "$work/$name" "$resolved"
        # Docker cannot replace a file that is a mount point.
        if is_file "$work/$name" && cut -d ' ' -f 2 "/proc/$pid/mounts" | grep -qxF "${resolved#"$root"}"; then
            cat "$work/$name" >"$resolved"
            return
        fi
        mirror "$work/$name" "$resolved"
    elif exists "$target"; then
        warn "the container does not run, so what exists at $target gets the owners and modes of the copy"
    fi
    [ "$kind" = file ] || name=$name/.
    docker cp --quiet "$work/$name" "$id:$target"
}

# check_free FROM TO
check_free() {
    ! exists "$2" || fail "$2 exists; --force replaces files, and adds to directories"
}

check_target() {
    if [ "$existing" = replace ]; then
        return
    elif [ -n "$new_name" ]; then
        check_free - "$target"
    else
        each_entry "$work/$name" "$target" check_free
    fi
}

root=
if [ -n "$container" ]; then
    project=
    if [ -e /data/current/order ]; then
        # shellcheck source=/dev/null
        container=$(. /usr/lib/sustain/common.sh && qualify /data/current "$container")
    fi
    case $container in */*) project="=${container%/*}" ;; esac
    id=$(docker ps --all --quiet --filter "label=com.docker.compose.service=${container#*/}" \
        --filter "label=com.docker.compose.project$project" \
        --filter label=com.docker.compose.oneoff=False --filter label=com.docker.compose.container-number=1)
    [ -n "$id" ] || fail "the application has no container $container"
fi
if exists "$target/."; then
    target=${target%/.}
    target=${target%/}${new_name:+/$new_name}
    target=${target:-/}
else
    case $kind:$target in
    */. | file:*/) fail "there is no directory ${target%/*}" ;;
    esac
    while [ "$target" != "${target%/}" ]; do target=${target%/}; done
    exists "${target%/*}/." || fail "there is no directory ${target%/*}"
    new_name=${target##*/}
fi

# On the file system of the destination, each file appears at once.
work=${target%/*}/$mark
[ ! -d "$target" ] || work=$target/$mark
[ -z "$container" ] || work=/data/$mark
check_target
if ! mkdir -m 700 "$work"; then
    [ -z "$container" ] && [ -e /data/current ] || exit 1
    fail "only /data is writable in this guest; --container names a path in a container"
fi
trap 'rm -rf "$work"' EXIT
trap 'exit 143' TERM HUP
if [ "$format" = gnu ]; then
    tar -C "$work" -b 128 --numeric-owner --xattrs --xattrs-include='*' --warning=no-timestamp -xpf -
else
    tar -C "$work" --numeric-owner -xpf -
fi
cat >/dev/null
[ -e "$work/$mark" ] || fail "the upload is incomplete"
sync
check_target
if [ -z "$container" ]; then
    # As with `docker cp`, only a link that the command names is followed.
    if [ "$kind" = file ] && [ -L "$target" ]; then
        linked=$(readlink -f "$target") || fail "cannot write through the link $target"
        target=$linked
    fi
    start=$target
    [ -n "$new_name" ] || [ ! -L "$target" ] || start=$target/.
    walk check_kinds "$work/$name" "$start"
    walk place "$work/$name" "$start"
else
    into_container
fi
rm -rf "$work"
sync
printf %s "$target"
