# shellcheck shell=sh
# Runs a program between two relays on the serial port $1. $2 is the run's nonce and $3 the length of the input. The
# program and its arguments follow. stream.rs describes the protocol.
exec 3<>"$1"
sustain_nonce=$2
sustain_length=$3
shift 3
# head wakes the program for every few kilobytes, so a large input goes through the dd of GNU or BusyBox instead.
sustain_relay() {
    if [ "$sustain_length" -gt 1048576 ] && dd --help 2>&1 | grep -qE 'GNU coreutils|^BusyBox' &&
        dd iflag=fullblock,count_bytes count=0 </dev/null 2>/dev/null; then
        dd bs=65536 iflag=fullblock,count_bytes count="$sustain_length" 2>/dev/null
    else
        head -c "$sustain_length"
    fi
}
printf '<%s>' "$sustain_nonce" >&3
while IFS= read -r sustain_line <&3 && [ "$sustain_line" != "$sustain_nonce" ]; do :; done
# If the relay fails, the pipe stays open, so that the input does not appear to be complete.
{ sustain_relay || exec sleep 2147483647; } <&3 | {
    read -r sustain_reader _ </proc/self/stat
    echo "$sustain_reader" >"$SUSTAIN_RUN/reader"
    (exec "$@" 3>&-)
    printf '<%s>%03d' "$sustain_nonce" $?
} | {
    # A process that outlives the program may keep the pipe open. Once port.sh has killed the relay, its output is
    # discarded.
    exec >&3 3>&-
    (exec cat 3>&1)
    exec cat >/dev/null
}
