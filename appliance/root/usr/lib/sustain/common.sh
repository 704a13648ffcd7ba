# shellcheck shell=dash disable=SC2034 # The scripts that source this file use the variables.
# The layout of the disk, and what the appliance's scripts share. docs/design/appliance.md describes both.

first_slot_mib=1
slot_mib=768
data_mib=$((first_slot_mib + 2 * slot_mib))
# The largest partition that an MBR can describe. sfdisk would record a larger one modulo 2 TiB.
entry_sectors_max=$(((1 << 32) - 1))
repository=sustain.invalid/image
# What snapctl may expect of this appliance.
features='lan exact-files shares large-disk barrier projects terminal'

fail() {
    echo "$*" >&2
    exit 1
}

# Every guest with a private network has the same MAC address.
is_on_lan() {
    [ "$(cat /sys/class/net/eth0/address)" != 52:54:00:12:34:56 ]
}

# Waits up to a minute for an address, because a container keeps the name servers with which it has started.
await_address() {
    local tries=0
    until [ -e /run/address ] || [ $tries -ge 60 ]; do
        tries=$((tries + 1))
        sleep 1
    done
}

spare_slot_mib() {
    echo $((2 * first_slot_mib + slot_mib - $(cat /sys/block/vda/vda1/start) / 2048))
}

edit_partitions() {
    sfdisk --quiet --no-reread --no-tell-kernel --wipe never --wipe-partitions never "$@"
}

# mount_data DISK PARTITION DIRECTORY: extends the data partition to the end of the disk, and mounts it.
mount_data() {
    local sectors entry_sectors
    sectors=$(($(blockdev --getsz "$1") - data_mib * 2048))
    entry_sectors=$((sectors < entry_sectors_max ? sectors : entry_sectors_max))
    # The partition has the type "da" until it is formatted, so a damaged file system is never taken for a new one.
    # It begins small, because sfdisk adds no partition that ends beyond 2 TiB.
    if [ ! -b "$2" ]; then
        echo "start=${data_mib}MiB, size=1MiB, type=da" | edit_partitions --append "$1"
        partx --update --nr 2 "$1"
    fi
    if [ "$entry_sectors" -gt "$(blockdev --getsz "$2")" ]; then
        echo "size=$entry_sectors" | edit_partitions -N 2 "$1"
    fi
    # The kernel also gets the part that the table cannot describe.
    if [ "$sectors" -gt "$(blockdev --getsz "$2")" ]; then
        resizepart "$1" 2 "$sectors"
    fi
    if [ "$(sfdisk --part-type "$1" 2)" = da ]; then
        mke2fs -q -F -t ext4 -b 4096 -m 1 -L data -E nodiscard,assume_storage_prezeroed=1 "$2"
        edit_partitions --part-type "$1" 2 83
    fi
    e2fsck -p "$2" || [ $? -lt 4 ]
    mount -t ext4 -o noatime,discard "$2" "$3"
    # resize2fs cannot shrink a file system that is mounted.
    resize2fs "$2" >/dev/null 2>&1 || echo "cannot grow the data partition"
}

# Waits for Docker, and for any other script that changes the application.
take_turn() {
    local tries=0
    # Requests wait in the socket until Docker is ready.
    until [ -S /run/docker.sock ]; do
        tries=$((tries + 1))
        [ $tries -lt 300 ] || fail "Docker does not start: $(tail -n 5 /run/docker.log)"
        sleep 1
    done
    exec 9>/run/sustain.lock
    flock 9
}

# projects REVISION_DIR: lists the directories of its projects, in the order in which they start.
projects() {
    if [ -e "$1/order" ]; then sed "s|^|$1/projects/|" "$1/order"; else echo "$1"; fi
}

# project_name PROJECT_DIR
project_name() {
    sed -n 's/^  "name": "\([^"]*\)".*/\1/p' "$1/compose.json"
}

# prefix PROJECT_DIR: prints what precedes the names of its services. That is PROJECT/ if the guest has several.
prefix() {
    case $1 in */projects/*) echo "${1##*/}/" ;; esac
}

# name_format REVISION_DIR: prints the template with which Docker gives a container that name.
name_format() {
    [ ! -e "$1/order" ] || printf %s '{{index .Config.Labels "com.docker.compose.project"}}/'
    printf %s '{{index .Config.Labels "com.docker.compose.service"}}'
}

# qualify REVISION_DIR NAME: prints the full name of the only service that has this one.
qualify() {
    local found
    if [ ! -e "$1/order" ]; then
        printf '%s\n' "${2#"$(project_name "$1")/"}"
        return
    fi
    found=$(NAME=$2 awk '{ split($1, parts, "/") }
        $1 == ENVIRON["NAME"] || parts[2] == ENVIRON["NAME"] { printf "%s%s", count++ ? ", " : "", $1 }' \
        "$1/containers")
    case $found in
    '') fail "the application has no container $2; it has $(cut -d ' ' -f 1 "$1/containers" | xargs)" ;;
    *,*) fail "several projects have a container $2; name one of $found" ;;
    esac
    echo "$found"
}

# show_logs [SERVICE]: writes the end of the containers' logs to standard error, without colours.
show_logs() {
    compose logs --tail=10 -- "$@" | sed "s/$(printf '\033')\[[0-9;]*[A-Za-z]//g" >&2
}

# without_mount_options COMMAND...: runs it, and removes the options of a failed mount from its messages. They can
# include a password.
without_mount_options() {
    rm -f /run/sustain.succeeded
    { "$@" 2>&1 && touch /run/sustain.succeeded; } | awk '{ sub(/, data: .*: /, ": "); print; fflush() }' >&2
    [ -e /run/sustain.succeeded ]
}

loaded_images() {
    docker images --format '{{.Tag}}' "$repository"
}

# needs_system REVISION_DIR: whether the revision asks for another appliance than the running one.
needs_system() {
    [ -e "$1/system" ] && ! cmp -s "$1/system" /usr/lib/sustain/version
}

# missing REVISION_DIR: lists what must be staged before the revision can be applied.
missing() {
    local id loaded
    loaded=$(loaded_images)
    while read -r id; do
        case $loaded in *"$id"*) ;; *) echo "image $id" ;; esac
    done <"$1/images"
    while read -r id _; do
        [ "$id" = - ] || [ -e "/data/staged/$id" ] || grep -qs "^$id" /data/current/mounts || echo "files $id"
    done <"$1/mounts"
    if [ -e "$1/volumes" ]; then
        while read -r id _; do
            [ -e "/data/staged/$id" ] || [ -e "$1/imported-$id" ] || echo "files $id"
        done <"$1/volumes"
    fi
    if needs_system "$1" && ! cmp -s "$1/system" /data/spare; then
        echo "system $(cat "$1/system")"
    fi
}

# prune REVISION_DIR: removes what neither this revision nor the current one needs. Volumes always stay.
prune() {
    local path id
    for path in /data/revisions/*; do
        [ "$path" = "$1" ] || [ "$path" -ef /data/current ] || rm -rf "$path"
    done
    for path in /data/staged/*; do
        grep -qF "${path##*/}" "$1/mounts" || grep -qsF "${path##*/}" "$1/volumes" || rm -rf "$path"
    done
    for id in $(loaded_images); do
        # Docker keeps an image that one of the operator's own containers uses.
        grep -qsx "$id" /data/revisions/*/images || docker rmi "$repository:$id" >/dev/null 2>&1 || :
    done
}
