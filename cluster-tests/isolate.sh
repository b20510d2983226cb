#!/bin/sh
# Runs a command in a new network namespace that has only a loopback interface, so that parallel
# tests cannot collide on ports and no packet leaves the machine. test.sh makes it cargo's runner.
set -eu
user=
[ "$(id -u)" -eq 0 ] || user=--map-root-user
# .config/nextest.toml explains the groups.
[ "${NEXTEST_TEST_GROUP:-}" != virtual-time ] || set -- chrt --idle 0 "$@"
# baresip does not dial without a default route.
exec unshare $user --net -- sh -ec 'ip -batch - <<END
link set lo up
address add 192.0.2.50/32 dev lo
route add default dev lo
END
exec "$@"' isolate "$@"
