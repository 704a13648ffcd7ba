# shellcheck shell=sh
# Creates the directory for one program, with its pipes, and prints its name. $1 names the owner and $2 the program.
# /run is preferred because it is in memory, so a guest with a full disk can still be repaired.
umask 077
for base in "${TMPDIR:-/run}" /run /tmp /var/tmp; do
    dir=$base/sustain-exec.$1.$2
    if mkdir "$dir" 2>/dev/null; then
        mkfifo "$dir/in" "$dir/out" "$dir/err" && printf %s "$dir"
        exit
    fi
done
echo 'no writable temporary directory' >&2
exit 1
