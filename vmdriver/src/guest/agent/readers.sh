# shellcheck shell=sh
# kill_readers DIR: kills the process groups that read a streamed program's input. Some may have left the program's
# group, as under timeout or su. They would take the death of the relay for the end of the input.
kill_readers() {
    read -r reader <"$1/reader" && [ -p "/proc/$reader/fd/0" ] || return 0
    tr '\0' '\n' <"/proc/$reader/environ" | grep -qxF "SUSTAIN_RUN=$1" || return 0
    groups=
    for input in /proc/[0-9]*/fd/0; do
        # shellcheck disable=SC3013 # dash, bash and busybox have -ef.
        [ "$input" -ef "/proc/$reader/fd/0" ] || continue
        read -r status <"${input%/fd/0}/stat" || continue
        # The state, the parent and the group follow the name.
        # shellcheck disable=SC2086
        set -- ${status##*) }
        [ "$3" -gt 1 ] && groups="$groups -$3"
    done
    for signal in STOP KILL; do
        for group in $groups; do kill "-$signal" "$group"; done
    done
} 2>/dev/null
