# shellcheck shell=sh
# Frees the serial port named $1 and prints its device. Prints nothing if the guest cannot stream through it.
head -c 1 </dev/null && command -v setsid >/dev/null || exit 0
for entry in /sys/class/virtio-ports/*; do
    read -r name <"$entry/name" && [ "$name" = "$1" ] && port=/dev/${entry##*/}
done
[ -c "$port" ] || exit 0
# Only one process can open the port. The relays of an earlier program have it as descriptor 3.
for descriptor in /proc/[0-9]*/fd/3; do
    process=${descriptor%/fd/3}
    # shellcheck disable=SC3013 # dash, bash and busybox have -ef.
    [ "$descriptor" -ef "$port" ] && kill -KILL "${process#/proc/}"
done
for _ in 1 2 3; do
    (: <"$port") && printf %s "$port" && exit 0
    sleep 1
done
