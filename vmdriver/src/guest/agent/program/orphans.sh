# shellcheck shell=sh
# Terminates the programs of every owner but $1, provided that the process id still belongs to them, and removes their
# directories. $2 is the number of seconds between SIGTERM and SIGKILL.
is_ours() { tr '\0' '\n' <"/proc/$1/environ" | grep -qxF "SUSTAIN_EXEC=$2"; }
if [ -n "$TMPDIR" ]; then set -- "$@" "$TMPDIR"; else set -- "$@" /run /tmp /var/tmp; fi
owner=$1
grace=$2
shift 2
for base; do
    for old in "$base"/sustain-exec.*; do
        # Other users can create such names in /tmp.
        # shellcheck disable=SC3067 # dash, bash and busybox have -O.
        [ -O "$old" ] || continue
        case $old in "$base/sustain-exec.$owner."*) continue ;; esac
        pid=$(cat "$old/pid")
        case $pid in
        '' | *[!0-9]*) ;;
        *) (is_ours "$pid" "$old" && kill -TERM "-$pid" && sleep "$grace" && kill -KILL "-$pid") >/dev/null 2>&1 & ;;
        esac
        rm -rf "$old"
    done
done
