#!/bin/sh
# Makes the rtpengine of another Debian release available to the tests, as DIR/bin/rtpengine.
#
#   fetch-rtpengine.sh RELEASE DIR
#
# RELEASE is trixie or sid, for example. On other systems than Debian, DIR/missing explains why the
# tests are skipped. Remove DIR to fetch a newer version.
set -eu

if [ $# -ne 2 ]; then
    echo "usage: fetch-rtpengine.sh RELEASE DIR" >&2
    exit 2
fi
release=$1 dir=$2
[ ! -x "$dir/bin/rtpengine" ] || exit 0
if ! grep -qsx ID=debian /etc/os-release; then
    mkdir -p "$dir"
    echo "the rtpengine of Debian $release can be fetched only on Debian" >"$dir/missing"
    exit 0
fi
exec "$(dirname "$0")/unpack-package.sh" "$release" rtpengine-daemon usr/bin/rtpengine "$dir"
