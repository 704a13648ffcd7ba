# shellcheck shell=sh
# Connects the standard streams to the TCP port $1 on the guest's loopback address.
if command -v bash >/dev/null; then
    # shellcheck disable=SC2016 # bash expands this.
    exec bash -c 'exec 3<>"/dev/tcp/127.0.0.1/$0" || exit; cat <&0 >&3 2>/dev/null & exec cat <&3' "$1"
fi
if command -v nc >/dev/null; then
    exec nc 127.0.0.1 "$1"
fi
echo '(no bash/nc)'
