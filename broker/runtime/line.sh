#!/bin/bash
# broker-line [COMMAND...]: runs a container's command behind an emulated line (docs/uses/fault-injection.md).
#
# TESTBED_LINE is the prefix of the line's variables, such as SPOKE. Without it, this only runs the command. Without a
# command, it holds the network for another container. It is bash and not Python, because it waits in every container of
# a testbed, and starts the emulator (broker/lab/line.py) only if a variable or a scenario asks for one.
[ -n "${TESTBED_LINE:-}" ] || exec "${@:?TESTBED_LINE is not set}"

given() { env | grep -Eq "^($1)_(DELAY|LOSS|UPLINK)=."; }

with() { /usr/local/libexec/setpriv-line --inh-caps "+$1" --ambient-caps "+$1" --no-new-privs "${@:2}"; }

requested() {
    for address in $addresses; do
        [ -e "/lines/$address" ] && ! flock --shared --nonblock 0 <"/lines/$address" && return
    done
    return 1
}

# Runs the emulator whenever it is needed. $1 is the process of the container's command.
keep() {
    addresses=$(hostname -I)
    while :; do
        [ "$always" ] || until requested; do sleep 1; done
        # Docker's `devices` would keep the container from starting on a host that has no such node.
        [ -e /dev/net/tun ] || with mknod mknod /dev/net/tun c 10 200
        with net_admin python3 -P -m broker.lab.line /lines
        status=$?
        if [ "$always" ] && [[ $status == 2 || $status == 12[67] ]]; then
            echo "line: the emulator cannot run, so this container stops; docs/uses/fault-injection.md#bad-networks lists what it needs" >&2
            kill "$1"
            exit
        elif [ $status != 0 ]; then
            echo "line: the emulator ended with status $status; traffic is not shaped until it has restarted" >&2
            sleep 1
        fi
    done
}

always=$(given "$TESTBED_LINE" && echo yes)
if [ "${1:-}" = --keep ]; then keep "$2"; fi
if given "HUB|SPOKE|GUEST|$TESTBED_LINE"; then python3 -P -m broker.lab.line --check || exit; fi
# The init process adopts this one. It must not have the command's arguments, by which a fault injector finds its target.
("$0" --keep $$ &)
[ -z "$always" ] || until [ -n "$(ip route show table 77 2>/dev/null)" ]; do sleep 0.2; done
if [ $# = 0 ]; then
    echo none >"/dev/shm/broker-health-$(stat -L -c %i /proc/self/ns/pid)" # healthcheck.sh then passes
    set -- sleep infinity
fi
exec setpriv --no-new-privs "$@"
