# shellcheck shell=sh
# Executes the program: $1 is its directory, followed by the program and its arguments. The pid file tells the host
# that the pipes are open. A new session allows terminating the program together with its children.
exec <"$1/in" >"$1/out" 2>"$1/err"
echo $$ >"$1/pid"
shift
cd 2>/dev/null || cd / || exit
if command -v setsid >/dev/null; then exec setsid "$@"; fi
exec "$@"
