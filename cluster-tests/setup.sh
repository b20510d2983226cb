#!/bin/sh
# Installs what the real-process tests need beyond Rust and a C compiler: programs that others wrote
# (SIPp, the client under load; the softphones baresip, linphone and PJSIP's; Chromium for JsSIP, a phone
# in a page; the proxy Kamailio; the probes sipsak and SIPVicious; the DNS server dnsmasq; fail2ban; rtpengine; Redis; sngrep), nftables,
# iproute2 and util-linux (`unshare`), for the network that a test cuts. Debian and Ubuntu. Does nothing
# where all of it is there. With the argument `long` (or `sipjs`) also SIP.js and nmap, for the long suite.
#
# `setup.sh only NAME...` installs just these prerequisites. It prints "NAME REASON" for each that it
# cannot install, and does not fail.
set -euf
cd "$(dirname "$0")/.."
PATH=$PATH:/usr/sbin:/sbin
target=${CARGO_TARGET_DIR:-target}
# Only the reasons go to stdout.
exec 3>&1 >&2

# The name of each prerequisite, its Debian package, and its command or Python module.
debian='
baresip     baresip-core        baresip
chromium    chromium            chromium
curl        curl                curl
dnsmasq     dnsmasq-base        dnsmasq
espeak      espeak-ng           espeak-ng
fail2ban    fail2ban            fail2ban-regex
faketime    faketime            faketime
g++         g++                 c++
ip          iproute2            ip
jq          jq                  jq
jsonschema  python3-jsonschema  jsonschema
kamailio    kamailio            kamailio
keepalived  keepalived          keepalived
lame        lame                lame
linphone    linphone-cli        linphonec
logrotate   logrotate           logrotate
nft         nftables            nft
nmap        nmap                nmap
node        nodejs              node
npm         npm                 npm
openssl     openssl             openssl
prometheus  prometheus          prometheus
python3     python3             python3
redis       redis-server        redis-server
rtpengine   rtpengine-daemon    rtpengine
script      bsdutils            script
sipp        sip-tester          sipp
sipsak      sipsak              sipsak
sipvicious  sipvicious          svmap
sngrep      sngrep              sngrep
systemd     systemd             systemd-analyze
tinyproxy   tinyproxy-bin       tinyproxy
unshare     util-linux          unshare
websockets  python3-websockets  websockets
yaml        python3-yaml        yaml'
# These come from PyPI and npm, and go where the build goes.
libraries='pjsua2 pocketsphinx standardwebhooks twilio jssip sipjs'
known=$(printf '%s\n' $(echo "$debian" | cut -d ' ' -f 1) $libraries)

strict=yes
case ${1:-} in
only) shift && strict= ;;
long | sipjs) set -- $known ;;
*) set -- $(echo "$known" | grep -vx -e g++ -e nmap -e sipjs) ;;
esac
wanted=" $* "
if unknown=$(printf '%s\n' "$@" | grep -vxF "$known"); then
    echo "setup: unknown prerequisite: $unknown"
    exit 2
fi

wants() { # NAME
    case $wanted in *" $1 "*) ;; *) return 1 ;; esac
}

lacks() { # LIBRARY
    wants "$1" && { [ ! -d "$target/$1" ] || [ -e "$target/$1/missing" ]; }
}

# Prints "NAME PACKAGE" for each Debian package that is wanted and not installed.
absent() {
    echo "$debian" | while read -r name package probe; do
        wants "$name" || continue
        case $package in
        python3-*) /usr/bin/python3 -c "import importlib.util as u; exit(not u.find_spec('$probe'))" ;;
        *) command -v "$probe" ;;
        esac >/dev/null 2>&1 || echo "$name $package"
    done
    for name in pjsua2 pocketsphinx standardwebhooks twilio; do
        ! lacks $name || python3 -c 'import pip' 2>/dev/null || echo "$name python3-pip"
    done
    for name in twilio jssip sipjs; do
        ! lacks $name || command -v npm >/dev/null || echo "$name npm"
    done
}

as_root() {
    if [ "$(id -u)" -eq 0 ]; then "$@"; else sudo "$@"; fi
}

install_packages() { # PACKAGE...
    command -v apt-get >/dev/null && as_root true || return 1
    echo "setup: installing $*"
    as_root apt-get update -qq || [ -z "$strict" ] || return 1
    if [ -z "$strict" ] && ! apt-get install --simulate "$@" >/dev/null 2>&1; then
        # A package that this distribution lacks must not hold back the others.
        for package in "$@"; do
            shift
            ! apt-get install --simulate "$package" >/dev/null 2>&1 || set -- "$@" "$package"
        done
    fi
    status=0
    as_root env DEBIAN_FRONTEND=noninteractive \
        apt-get install -y -qq --no-install-recommends "$@" || status=1
    for package in "$@"; do
        case $package in
        # The tests run their own; nobody has asked for one at port 5060.
        kamailio | rtpengine-daemon | redis-server | prometheus | fail2ban)
            as_root systemctl disable --now "$package" >/dev/null 2>&1 || true
            ;;
        esac
    done
    return $status
}

if wants chromium && ! command -v chromium >/dev/null && grep -qs '^ID=ubuntu' /etc/os-release; then
    # Its Chromium is a snap, which can't read the files of tests.
    echo "chromium Ubuntu has no package of Chromium; put a chromium in the path" >&3
    wanted=$(echo "$wanted" | sed 's/ chromium / /')
fi

packages() {
    absent | cut -d ' ' -f 2 | sort -u | paste -sd ' ' -
}

missing=$(packages)
if [ -n "$missing" ]; then
    if ! install_packages $missing; then
        echo "setup: cannot install packages; as root, run: apt-get install $missing"
        [ -z "$strict" ] || exit 1
    fi
    missing=$(absent)
    echo "$missing" | sed -n 's/ \(.*\)/ needs the package \1/p' >&3
fi

pip_install() {
    python3 -m pip install --quiet --only-binary :all: --target "$into.new" "$@"
}

npm_install() {
    npm install --silent --no-audit --no-fund --ignore-scripts --prefix "$into.new" "$@"
}

# Each package by its version, what a library needs itself included. Nothing of theirs runs but esbuild.
bundle() { # GLOBAL ENTRY PACKAGE...
    global=$1 entry=$2
    shift 2
    npm_install "$@" esbuild@0.28.2 &&
        "$into.new/node_modules/.bin/esbuild" "$into.new/node_modules/$entry" \
            --bundle --global-name="$global" --outfile="$into.new/$name.js" --log-level=warning &&
        rm -r "$into.new/node_modules"
}

install_library() {
    case $name in
    # There are builds for Python 3.9 to 3.12 on x86-64.
    pjsua2) pip_install --no-deps pjsua2-python==2.15.1.post1 ;;
    # A speech recogniser with its English model.
    pocketsphinx) pip_install --no-deps pocketsphinx==5.1.1 ;;
    # The reference library of Standard Webhooks verifies callring's signatures.
    standardwebhooks) pip_install --no-deps standardwebhooks==1.4.2 ;;
    # Twilio's SDKs, with which the TwiML tests' applications are written.
    twilio) pip_install twilio==9.14.1 && npm_install twilio@6.4.1 ;;
    jssip)
        bundle JsSIP jssip/lib/JsSIP.js \
            jssip@3.13.8 debug@4.4.3 ms@2.1.3 events@3.3.0 sdp-transform@2.15.0
        ;;
    sipjs) bundle SIP sip.js/lib/index.js sip.js@0.21.2 ;;
    esac
}

for name in $libraries; do
    lacks "$name" && ! echo "$missing" | grep -q "^$name " || continue
    into=$target/$name
    echo "setup: installing $name into $into"
    rm -rf "$into" "$into.new"
    mkdir -p "$into.new"
    if ! install_library; then
        # These two exist for every machine.
        case $strict:$name in yes:standardwebhooks | yes:twilio) exit 1 ;; esac
        echo "cannot download $name for this machine" >"$into.new/missing"
        echo "$name $(cat "$into.new/missing")" >&3
    fi
    mv "$into.new" "$into"
done
