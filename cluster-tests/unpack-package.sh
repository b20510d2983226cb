#!/bin/sh
# Unpacks a package with its dependencies, without root and without installing anything.
#
#   unpack-package.sh RELEASE PACKAGE PROGRAM DIR
#
# RELEASE is a Debian release such as trixie or sid, which is fetched from the mirror that apt is
# configured to use, or `own` for the release of this system. The files go to DIR/root. PROGRAM is
# a path below it, and DIR/bin gets a launcher of the same name.
set -eu

fail() {
    echo "unpack-package: $*" >&2
    exit 1
}

[ $# -eq 4 ] || fail "usage: unpack-package.sh RELEASE PACKAGE PROGRAM DIR"
release=$1 package=$2 program=$3 dir=$(realpath -m "$4")
mkdir -p "$dir/bin"
work=$(mktemp -d "$dir/apt.XXXXXX")
trap 'rm -r "$work"' EXIT
mkdir -p "$work/lists/partial" "$work/archives/partial" "$work/empty"
# With an empty status file, apt downloads every dependency, including the C library.
: >"$work/status"
set -- -qq -o "Dir::State::Lists=$work/lists" -o "Dir::State::status=$work/status" \
    -o "Dir::Cache=$work" -o Acquire::Languages=none -o "APT::Sandbox::User=$(id -un)"

if [ "$release" != own ]; then
    own=$(sed -n 's/^VERSION_CODENAME=//p' /etc/os-release)
    # shellcheck disable=SC2016 # apt expands the fields.
    mirror=$(apt-get indextargets --no-release-info --format '$(RELEASE) $(REPO_URI)' \
        'Component: main' | sed -nE "s,^($own|stable|testing|unstable|sid) (.*/debian/)$,\2,p" |
        head -n 1)
    [ -n "$mirror" ] || fail "cannot fetch $package: apt has no mirror that ends in /debian"
    keyring=/usr/share/keyrings/debian-archive-keyring.gpg
    echo "deb [signed-by=$keyring] $mirror $release main" >"$work/sources.list"
    set -- "$@" -o "Dir::Etc::SourceList=$work/sources.list" -o "Dir::Etc::SourceParts=$work/empty"
fi

echo "unpack-package: unpacking $package into $dir" >&2
apt-get "$@" update
apt-get "$@" install --yes --download-only --no-install-recommends "$package"
for archive in "$work"/archives/*.deb; do
    dpkg-deb --extract "$archive" "$dir/root"
done

# The launcher uses the unpacked loader and libraries. It is written last, and marks success.
loader=$(cd "$dir/root" && find . -type f -name 'ld-linux*.so.*' | head -n 1)
[ -n "$loader" ] || fail "the packages contain no dynamic loader"
triplet=$(basename "$(dirname "$loader")")
# Some packages leave the links to their libraries to the installation.
/sbin/ldconfig -n "$dir/root/usr/lib/$triplet"
launcher=$dir/bin/$(basename "$program")
cat >"$launcher" <<LAUNCHER
#!/bin/sh
root=\$(dirname "\$0")/../root
lib=\$root/usr/lib/$triplet
libraries=\$lib:\$root/lib/$triplet:\$root/usr/lib:\$lib/pulseaudio:\$lib/blas:\$lib/lapack
exec "\$root/$loader" --library-path "\$libraries" "\$root/$program" "\$@"
LAUNCHER
chmod +x "$launcher"
