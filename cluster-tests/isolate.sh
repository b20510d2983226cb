#!/bin/sh
# Runs a command in a new network namespace that is connected to nothing, so that parallel
# tests cannot collide on ports and no packet leaves the machine. test.sh makes it cargo's runner.
set -eu
user=
[ "$(id -u)" -eq 0 ] || user=--map-root-user
# .config/nextest.toml explains the groups.
[ "${NEXTEST_TEST_GROUP:-}" != virtual-time ] || set -- chrt --idle 0 "$@"
# The namespace has an address and a default route, as a host does.
# Both ends of the veth pair stay inside the namespace.
exec unshare $user --net -- sh -ec 'ip -batch - <<END
link set lo up
link add eth0 type veth peer name sink
link set sink up
link set eth0 arp off up
address add 192.0.2.50/32 dev eth0
route add default dev eth0
END
exec "$@"' isolate "$@"
