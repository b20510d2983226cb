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
work=$(mktemp -d "$dir/apt.XXXXXX")
trap 'rm -r "$work"' EXIT
mkdir -p "$work/lists/partial" "$work/archives/partial" "$work/empty"
# With an empty status file, apt downloads every dependency, including the C library.
: >"$work/status"
set -- -qq -o "Dir::State::Lists=$work/lists" -o "Dir::State::status=$work/status" \
    -o "Dir::Cache=$work" -o "APT::Sandbox::User=$(id -un)"

if grep -qx ID=debian /etc/os-release; then
    release=$(sed -n 's/^VERSION_CODENAME=//p' /etc/os-release)
    # shellcheck disable=SC2016 # apt expands the fields.
    mirror=$(apt-get indextargets --no-release-info --format '$(RELEASE) $(REPO_URI)' \
        'Component: main' | sed -nE "s,^($release|stable|testing|unstable|sid) (.*/debian/)$,\2,p" |
        head -n 1)
    [ -n "$mirror" ] || fail "apt has no mirror that ends in /debian; install Asterisk instead"
    keyring=/usr/share/keyrings/debian-archive-keyring.gpg
    echo "deb [signed-by=$keyring] $mirror sid main" >"$work/sources.list"
    set -- "$@" -o "Dir::Etc::SourceList=$work/sources.list" -o "Dir::Etc::SourceParts=$work/empty"
fi

echo "fetch-asterisk: unpacking Asterisk into $dir" >&2
apt-get "$@" update
apt-get "$@" install --yes --download-only --no-install-recommends asterisk
for package in "$work"/archives/*.deb; do
    dpkg-deb --extract "$package" "$dir/root"
done

# The launcher uses the unpacked loader and libraries. It is written last, and marks success.
loader=$(cd "$dir/root" && find . -type f -name 'ld-linux*.so.*' | head -n 1)
[ -n "$loader" ] || fail "the packages contain no dynamic loader"
triplet=$(basename "$(dirname "$loader")")
cat >"$dir/bin/asterisk" <<LAUNCHER
#!/bin/sh
root=\$(dirname "\$0")/../root
libraries=\$root/usr/lib/$triplet:\$root/lib/$triplet:\$root/usr/lib
exec "\$root/$loader" --library-path "\$libraries" "\$root/usr/sbin/asterisk" "\$@"
LAUNCHER
chmod +x "$dir/bin/asterisk"
