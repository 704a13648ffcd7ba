# shellcheck shell=bash
# Hosts that are containers with their own systemd, on a network that reaches nothing else. Host N has the address
# 192.0.2.N, and its files are an overlay on `root` in `work`.
# shellcheck disable=SC2154 # The caller sets package and work, and common.sh the rest.

network=sustain-test-$$
declare -A supervisors=()

connect() {
    ip netns exec "$network" ssh "${ssh_options[@]}" -i "$root.key" "alice@192.0.2.$1" "${@:2}"
}

as_client() { ip netns exec "$network" "$@"; }

# enter HOST COMMAND: types the command in a terminal, confirms if it asks, and sets `printed`.
enter() {
    say "host$1\$ $2"
    printed=$(connect "$1" -tt "TERM=dumb timeout --foreground $patience $2" <<<y 2>&1) || fail "$2: $printed"
    printed=${printed//$'\r'/}
    echo "$printed" >>"$work/printed.log"
}

printed_token() { grep -oE '^[^ ]{60,}$' <<<"$printed"; }

create_network() {
    ip netns add "$network"
    ip -n "$network" link add lan type bridge
    ip -n "$network" address add 192.0.2.254/24 dev lan
    ip -n "$network" link set lan up
}

create_host() {
    local host=$work/$1 namespace=$network-$1
    ip netns add "$namespace"
    ip -n "$network" link add "host$1" type veth peer name eth0 netns "$namespace"
    ip -n "$network" link set "host$1" master lan up
    ip -n "$namespace" address add "192.0.2.$1/24" dev eth0
    ip -n "$namespace" link set eth0 up
    ip -n "$namespace" route add default via 192.0.2.254
    mkdir -p "$host"/{upper,overlay,root}
    mount -t overlay overlay -o "lowerdir=$root,upperdir=$host/upper,workdir=$host/overlay" "$host/root"
    echo "host$1" >"$host/root/etc/hostname"
    echo "127.0.0.1 localhost host$1" >"$host/root/etc/hosts"
}

# Without systemd on this machine, nothing gives a container its own control group. Prints the directories for one,
# below this process's own.
control_groups() {
    local name mount
    [[ ! -d /run/systemd/system ]] || return 0
    mount=$(findmnt --first-only --noheadings --types cgroup2 --output TARGET) || fail "cgroup2 is not mounted"
    echo "$mount$(sed -n 's/^0:://p' /proc/self/cgroup)/$network-$1"
    name=$(sed -n 's/^[0-9]*:name=systemd://p' /proc/self/cgroup)
    [[ -z $name ]] || echo "/sys/fs/cgroup/systemd$name/$network-$1"
}

power_on() {
    local group options=()
    ip -n "$network" link set "host$1" up
    (
        for group in $(control_groups "$1"); do
            mkdir -p "$group"
            echo $BASHPID >"$group/cgroup.procs"
            options=(--keep-unit)
        done
        # Write tracking needs userfaultfd, which containers do not have by default.
        SYSTEMD_NSPAWN_UNIFIED_HIERARCHY=1 exec systemd-nspawn --quiet --boot --register=no "${options[@]}" \
            --directory="$work/$1/root" --machine="$network-$1" --network-namespace-path="/run/netns/$network-$1" \
            --capability=CAP_NET_ADMIN --system-call-filter=userfaultfd --resolv-conf=off --link-journal=no \
            --console=read-only
    ) </dev/null >>"$work/host$1.console" 2>&1 &
    supervisors[$1]=$!
}

# Like a power failure: the peers receive nothing more, and no process gets to clean up.
power_off() {
    local first group
    ip -n "$network" link set "host$1" down
    for first in $(pgrep --parent "${supervisors[$1]}"); do kill -KILL "$first" || true; done
    wait "${supervisors[$1]}" || true
    unset "supervisors[$1]"
    for group in $(control_groups "$1"); do find "$group" -depth -type d -delete || true; done
}

# start_hosts N...: boots new hosts, which are removed when the script ends.
start_hosts() {
    local host
    build_root "$package" "$(dirname "$work")"
    find "$work" -maxdepth 1 -type f -delete
    # shellcheck disable=SC2064 # The arguments are those of this call.
    trap "destroy_hosts $*" EXIT
    create_network
    for host in "$@"; do
        create_host "$host"
        power_on "$host"
    done
    for host in "$@"; do eventually "host$host is up" on "$host" true; done
}

# Removes the hosts, and keeps their logs in `work`.
destroy_hosts() {
    local host
    for host in "$@"; do
        [[ -d $work/$host ]] || continue
        if [[ -n ${supervisors[$host]:-} ]]; then
            on "$host" 'sudo journalctl --no-pager --unit sustain' >"$work/host$host.log" 2>&1 || true
            power_off "$host"
        fi
        umount "$work/$host/root" && rm -rf "${work:?}/$host"
        ip netns delete "$network-$host"
    done
    ip netns delete "$network"
}
