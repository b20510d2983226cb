#!/bin/sh
# Starts compose.yaml from the program that deploy/package.sh has packed, kills the node that owns fifty
# calls, and ends with 0 if all of them were kept. Needs docker with its compose plugin, or podman and
# podman-compose; and debootstrap, where no registry is in reach for the base image.
set -eu
cd "$(dirname "$0")"
callring=${CARGO_TARGET_DIR:-../target}/package/root/usr/bin/callring
base=docker.io/library/debian:12-slim

say() { printf 'try: %s\n' "$*" >&2; }
if docker compose version >/dev/null 2>&1; then
    engine=docker compose='docker compose'
else
    engine=podman compose=podman-compose
fi

if ! $engine image inspect $base >/dev/null 2>&1 && ! timeout 60 $engine pull -q $base >/dev/null 2>&1; then
    say "no registry in reach: a base image by debootstrap"
    fresh=$(mktemp -d)
    debootstrap --variant=minbase bookworm "$fresh" "${DEBIAN_MIRROR:-http://deb.debian.org/debian}" >/dev/null
    tar -C "$fresh" -c . | $engine import - $base >/dev/null
    rm -rf "$fresh"
fi
$engine build --quiet --network host -t callring:latest -f Dockerfile "$(dirname "$callring")" >/dev/null
$engine run --rm --network none --entrypoint test callring:latest -s /etc/ssl/certs/ca-certificates.crt

end() {
    $engine rm -f calls >/dev/null 2>&1 || true
    $compose down -v >/dev/null 2>&1 || true
}
trap end EXIT
say "three nodes"
$compose --profile calls build >/dev/null
$compose up -d
for _ in $(seq 60); do
    [ "$("$callring" members --json --admin http://127.0.0.1:8071 2>/dev/null | grep -o '"state":"alive"' | wc -l)" = 3 ] && break
    sleep 0.5
done
"$callring" status --admin http://127.0.0.1:8072
say "fifty calls, and the end of their node"
$compose --profile calls run -d --name calls sipp
for _ in $(seq 100); do
    "$callring" members --admin http://127.0.0.1:8072 | grep -q '^n1 .* 50 ' && break
    sleep 0.1
done
"$callring" members --admin http://127.0.0.1:8072
$compose kill n1
result=$($engine wait calls)
$engine logs calls 2>&1 | tail -40
[ "$result" = 0 ]
say "all of them were kept"
