# Creates the directory for one run and prints its name. Only one program runs at a time, so any existing directory
# is left over from before a restore or an agent restart. Its orphaned program is killed, provided that the process
# id still belongs to it. Set TMPDIR in the agent's environment to use a location with more space.
umask 077
for base in "${TMPDIR:-/var/tmp}" /var/tmp /tmp /run; do
    [ -d "$base" ] && [ -w "$base" ] || continue
    for old in "$base"/sustain-run.*; do
        [ -d "$old" ] || continue
        kill_readers "$old"
        pid=$(cat "$old/pid" 2>/dev/null)
        case $pid in
        '' | *[!0-9]*) ;;
        *) tr '\0' '\n' <"/proc/$pid/environ" 2>/dev/null | grep -qx "SUSTAIN_RUN=$old" &&
            kill -KILL "-$pid" ;;
        esac
        rm -rf "$old"
    done
    if dir=$(mktemp -d "$base/sustain-run.XXXXXX"); then
        : >"$dir/out" && : >"$dir/err" && printf %s "$dir"
        exit
    fi
done
echo 'no writable temporary directory' >&2
exit 1
