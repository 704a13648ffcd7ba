# Executes the program: $1 is the run's directory, followed by the program and its arguments. A new session allows
# killing the program together with its children.
dir=$1
shift
echo $$ >"$dir/pid"
if [ -e "$dir/in" ]; then exec <"$dir/in"; else exec </dev/null; fi
exec >"$dir/out" 2>"$dir/err"
if command -v setsid >/dev/null; then exec setsid "$@"; fi
exec "$@"
