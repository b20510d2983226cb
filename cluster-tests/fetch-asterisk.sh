#!/bin/sh
# Makes Asterisk available to the tests, without root and without installing a service.
#
#   fetch-asterisk.sh DIR
#
# DIR/bin/asterisk then starts it, and its modules and data are below DIR/root/usr. An installed
# Asterisk is used if there is one. Debian 12 has no package, so otherwise the package of Debian
# unstable is unpacked with its dependencies, from the mirror that apt is configured to use. Other
# apt-based systems get the package of their own release. Remove DIR to fetch a newer version.
set -eu

fail() {
    echo "fetch-asterisk: $*" >&2
    exit 1
}

[ $# -eq 1 ] || fail "usage: fetch-asterisk.sh DIR"
dir=$(realpath -m "$1")
[ ! -x "$dir/bin/asterisk" ] || exit 0
mkdir -p "$dir/bin"
# Links to an installation that has been removed must not redirect the unpacking.
rm -f "$dir/bin/asterisk"
[ ! -L "$dir/root" ] || rm "$dir/root"

if [ -x /usr/sbin/asterisk ]; then
    ln -sT / "$dir/root"
    ln -s /usr/sbin/asterisk "$dir/bin/asterisk"
    exit 0
fi

command -v apt-get >/dev/null || fail "install Asterisk with chan_pjsip as /usr/sbin/asterisk"
release=own
! grep -qx ID=debian /etc/os-release || release=sid
exec "$(dirname "$0")/unpack-package.sh" "$release" asterisk usr/sbin/asterisk "$dir"
