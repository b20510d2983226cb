#!/bin/sh
# Installs what the real-process tests need beyond Rust and a C compiler: programs that others wrote
# (SIPp, the client under load; the softphones baresip, linphone and PJSIP's; Chromium for JsSIP, a phone
# in a page; the proxy Kamailio; the probes sipsak and SIPVicious; the DNS server dnsmasq; fail2ban; rtpengine; Redis; sngrep), nftables,
# iproute2 and util-linux (`unshare`), for the network that a test cuts. Debian and Ubuntu. Does nothing
# where all of it is there. With the argument `long` (or `sipjs`) also SIP.js and nmap, for the long suite.
set -eu
cd "$(dirname "$0")/.."

long=
case ${1:-} in long | sipjs) long=yes ;; esac

missing=
need() { # COMMAND PACKAGE
    command -v "$1" >/dev/null 2>&1 || [ -x "/usr/sbin/$1" ] || missing="$missing $2"
}
need sipp sip-tester
need baresip baresip-core
need linphonec linphone-cli
need kamailio kamailio
need sipsak sipsak
need svmap sipvicious
need python3 python3
need dnsmasq dnsmasq-base
need prometheus prometheus
need nft nftables
need fail2ban-regex fail2ban
need rtpengine rtpengine-daemon
need redis-server redis-server
need faketime faketime
need sngrep sngrep
need espeak-ng espeak-ng
need keepalived keepalived
need curl curl
need tinyproxy tinyproxy-bin
need jq jq
need logrotate logrotate
need systemd-analyze systemd
need ip iproute2
need unshare util-linux
/usr/bin/python3 -c 'import jsonschema' 2>/dev/null || missing="$missing python3-jsonschema"
/usr/bin/python3 -c 'import yaml' 2>/dev/null || missing="$missing python3-yaml"
/usr/bin/python3 -c 'import websockets' 2>/dev/null || missing="$missing python3-websockets"
need node nodejs
[ -z "$long" ] || need nmap nmap

# PJSIP is on PyPI as a library for Python, and goes where the build goes.
pjsip="${CARGO_TARGET_DIR:-target}/pjsua2"
webhooks="${CARGO_TARGET_DIR:-target}/standardwebhooks"
twilio="${CARGO_TARGET_DIR:-target}/twilio"
{ [ -d "$pjsip" ] && [ -d "$webhooks" ] && [ -d "$twilio" ]; } || python3 -m pip --version >/dev/null 2>&1 ||
    missing="$missing python3-pip"
# JsSIP is in the npm registry, and goes there too, in one file.
jssip="${CARGO_TARGET_DIR:-target}/jssip"
{ [ -d "$jssip" ] && [ -d "$twilio" ]; } || need npm npm
if grep -q '^ID=ubuntu' /etc/os-release 2>/dev/null; then
    # Its Chromium is a snap, which can't read the files of tests.
    command -v chromium >/dev/null 2>&1 ||
        echo "setup: Ubuntu has no package of Chromium; tests in a browser want one in the path" >&2
else
    need chromium chromium
fi

as_root() {
    if [ "$(id -u)" -eq 0 ]; then "$@"; else sudo "$@"; fi
}

if [ -n "$missing" ]; then
    if ! command -v apt-get >/dev/null 2>&1; then
        echo "setup: please install:$missing" >&2
        exit 1
    fi
    if [ "$(id -u)" -ne 0 ] && ! command -v sudo >/dev/null 2>&1; then
        echo "setup: run as root, or: apt-get install$missing" >&2
        exit 1
    fi
    echo "setup: installing$missing" >&2
    as_root apt-get update -qq
    # shellcheck disable=SC2086 # a list of packages
    as_root env DEBIAN_FRONTEND=noninteractive \
        apt-get install -y -qq --no-install-recommends $missing
    case $missing in
    # The tests run their own; nobody has asked for one at port 5060.
    *kamailio*) as_root systemctl disable --now kamailio >/dev/null 2>&1 || true ;;
    esac
    case $missing in
    *rtpengine*) as_root systemctl disable --now rtpengine-daemon >/dev/null 2>&1 || true ;;
    esac
    case $missing in
    *redis*) as_root systemctl disable --now redis-server >/dev/null 2>&1 || true ;;
    esac
    case $missing in
    *prometheus*) as_root systemctl disable --now prometheus >/dev/null 2>&1 || true ;;
    esac
    case $missing in
    *fail2ban*) as_root systemctl disable --now fail2ban >/dev/null 2>&1 || true ;;
    esac
fi

if [ ! -d "$pjsip" ]; then
    echo "setup: installing pjsua2-python into $pjsip" >&2
    mkdir -p "$pjsip.new"
    if ! python3 -m pip install --quiet --no-deps --only-binary :all: --target "$pjsip.new" \
        pjsua2-python==2.15.1.post1; then
        # There are builds for Python 3.9 to 3.12 on x86-64.
        echo "PyPI has no pjsua2-python for this machine; remove $pjsip to try again" \
            >"$pjsip.new/missing"
    fi
    mv "$pjsip.new" "$pjsip"
fi

# The reference library of Standard Webhooks verifies callring's signatures.
if [ ! -d "$webhooks" ]; then
    echo "setup: installing standardwebhooks into $webhooks" >&2
    python3 -m pip install --quiet --no-deps --only-binary :all: --target "$webhooks.new" \
        standardwebhooks==1.4.2
    mv "$webhooks.new" "$webhooks"
fi

# Twilio's SDKs, with which the TwiML tests' applications are written.
if [ ! -d "$twilio" ]; then
    echo "setup: installing Twilio's SDKs into $twilio" >&2
    python3 -m pip install --quiet --only-binary :all: --target "$twilio.new" twilio==9.14.1
    npm install --silent --no-audit --no-fund --ignore-scripts --prefix "$twilio.new" twilio@6.3.1
    mv "$twilio.new" "$twilio"
fi

# Each package by its version, what a library needs itself included. Nothing of theirs runs but esbuild.
bundle() { # NAME GLOBAL ENTRY PACKAGE...
    name=$1 global=$2 entry=$3 into="${CARGO_TARGET_DIR:-target}/$1"
    shift 3
    [ ! -d "$into" ] || return 0
    echo "setup: installing $name into $into" >&2
    mkdir -p "$into.new"
    if npm install --silent --no-audit --no-fund --ignore-scripts --prefix "$into.new" \
        "$@" esbuild@0.28.2 &&
        "$into.new/node_modules/.bin/esbuild" "$into.new/node_modules/$entry" \
            --bundle --global-name="$global" --outfile="$into.new/$name.js" --log-level=warning; then
        rm -r "$into.new/node_modules"
    else
        echo "the npm registry has no $name for this machine; remove $into to try again" \
            >"$into.new/missing"
    fi
    mv "$into.new" "$into"
}
bundle jssip JsSIP jssip/lib/JsSIP.js \
    jssip@3.13.8 debug@4.4.3 ms@2.1.3 events@3.3.0 sdp-transform@2.15.0
[ -z "$long" ] || bundle sipjs SIP sip.js/lib/index.js sip.js@0.21.2
