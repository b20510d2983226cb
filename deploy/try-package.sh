#!/bin/sh
# Installs target/package/callring.deb on a fresh Debian 12 in a directory, as a reader of the README
# would, starts the node by the command of its unit, and removes all of it again. Needs root and
# debootstrap. Ends with 0 if the node served.
set -eu
cd "$(dirname "$0")/.."
deb=${CARGO_TARGET_DIR:-target}/package/callring.deb
[ -f "$deb" ] || { echo "try: no $deb: run deploy/package.sh" >&2; exit 1; }
fresh=$(mktemp -d)
chmod 755 "$fresh"
node=
end() {
    [ -z "$node" ] || kill "$node" 2>/dev/null || true
    umount "$fresh/proc" 2>/dev/null || true
    rm -rf "$fresh"
}
trap end EXIT

say() { printf 'try: %s\n' "$*" >&2; }
clean='env -i PATH=/usr/sbin:/usr/bin:/sbin:/bin HOME=/root LANG=C.UTF-8 chroot'
inside() { $clean "$fresh" "$@"; }

say "a fresh Debian 12"
debootstrap --variant=minbase --include=adduser bookworm "$fresh" "${DEBIAN_MIRROR:-http://deb.debian.org/debian}" >"$fresh.log" 2>&1 || {
    tail -5 "$fresh.log" >&2
    exit 1
}
rm -f "$fresh.log"
mount -t proc proc "$fresh/proc"
cp "$deb" "$fresh/callring.deb"
say "apt install ./callring.deb"
inside apt-get install -y -qq /callring.deb >/dev/null
inside sh -c 'test "$(stat -c %U:%G:%a /etc/callring/pki)" = root:callring:750'
inside test -s /etc/ssl/certs/ca-certificates.crt
inside logrotate --debug /etc/logrotate.d/callring 2>/dev/null
inside callring-rolling-restart --help >/dev/null
inside test -f /usr/share/doc/callring/site/keepalived.conf
inside callring config check --syntax-only /usr/share/doc/callring/production/callring.toml
inside grep -q "^ExecStart=/usr/bin/callring vip " /lib/systemd/system/callring-vip.service
inside callring config check /etc/callring/callring.toml
# The one edit, and what systemd would run.
sed -i 's,127.0.0.1:5060,127.0.0.1:15060,' "$fresh/etc/callring/callring.toml"
command=$(sed -n 's/^ExecStart=//p' "$fresh/lib/systemd/system/callring.service")
say "$command"
# Not by the function: that would be a shell, and its end not the node's.
$clean "$fresh" setpriv --reuid=callring --regid=callring --clear-groups \
    $command --admin-listen 127.0.0.1:18060 >"$fresh/ready" &
node=$!
for _ in $(seq 100); do
    grep -q '^ready ' "$fresh/ready" && break
    sleep 0.1
done
inside callring status --admin http://127.0.0.1:18060
say "an upgrade keeps the configuration, and asks nothing if the package's own has changed"
dpkg-deb --raw-extract "$deb" "$fresh/next"
find "$fresh/next" -name callring.toml -exec sed -i '1i ## The next release.' {} +
dpkg-deb -Znone --build "$fresh/next" "$fresh/next.deb" >/dev/null
inside apt-get install -y -qq --reinstall /next.deb >/dev/null </dev/null
grep -q 127.0.0.1:15060 "$fresh/etc/callring/callring.toml"
kill "$node"
wait "$node"
node=
say "removal, and purge"
inside apt-get remove -y -qq callring >/dev/null
[ -f "$fresh/etc/callring/callring.toml" ]
inside apt-get purge -y -qq callring >/dev/null
[ ! -e "$fresh/etc/callring" ]
say "all as it should be"
