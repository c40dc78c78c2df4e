#!/bin/sh
# Writes to /dev/shm/seen what this container sees: the addresses of $NAMES, and whether it can connect to $PEERS and to
# $STRANGER. The engine empties that directory at each start of the container.
connect() {
    if nc -w "$2" "$1" 80 </dev/null 2>/dev/null; then echo "connection $1 yes"; else echo "connection $1 no"; fi
}

{
    for name in $NAMES; do
        echo "UDP $name $(lookup "$name" | busybox xargs)" &
        echo "TCP $name $(RES_OPTIONS=use-vc lookup "$name" | busybox xargs)" &
    done
    for peer in $PEERS; do connect "$peer" 20 & done
    connect "$STRANGER" 1
    wait
} >>/dev/shm/new
mv /dev/shm/new /dev/shm/seen
