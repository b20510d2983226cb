#!/bin/sh
# Builds what callring is installed from, into target/package: a Debian package, a tarball, and, where
# podman or docker is here, a container image. Only cargo and the image need the network.
#   deploy/package.sh                  # builds the program first
#   deploy/package.sh PATH/callring    # packs one that is built
set -eu
cd "$(dirname "$0")/.."

say() { printf 'package: %s\n' "$*" >&2; }

program=${1:-}
if [ -z "$program" ]; then
    say "building callring, some minutes"
    SOURCE_COMMIT=${SOURCE_COMMIT:-$(git rev-parse HEAD 2>/dev/null || true)}
    export SOURCE_COMMIT
    if deploy/build-pgo.sh --check; then
        deploy/build-pgo.sh
        program=${CARGO_TARGET_DIR:-target}/pgo/callring
    else
        say "building without profile-guided optimisation"
        cargo build --profile dist --locked --quiet --bin callring
        program=${CARGO_TARGET_DIR:-target}/dist/callring
    fi
fi
version=$("$program" --version | cut -d ' ' -f 2)
machine=$(dpkg --print-architecture 2>/dev/null || uname -m)
out=${CARGO_TARGET_DIR:-target}/package
root=$out/root
rm -rf "$out"
mkdir -p "$root/DEBIAN"

put() { # MODE FILE PLACE
    install -D -m "$1" "$2" "$root/$3"
}
put 755 "$program" usr/bin/callring
strip --strip-debug "$root/usr/bin/callring"
for doc in README.md CHANGELOG.md LICENSE-MIT LICENSE-APACHE docs/*.md; do
    put 644 "$doc" "usr/share/doc/callring/$(basename "$doc")"
done
for doc in docs/contributing/*.md; do
    put 644 "$doc" "usr/share/doc/callring/contributing/$(basename "$doc")"
done
put 644 deploy/README.md usr/share/doc/callring/operating.md
put 644 deploy/failover.xml usr/share/doc/callring/failover.xml
put 644 deploy/callring.toml usr/share/doc/callring/example.toml
for part in filter.d jail.d; do
    put 644 deploy/fail2ban/$part/callring.conf usr/share/doc/callring/fail2ban/$part/callring.conf
done
for file in deploy/production/* deploy/site/* deploy/monitoring/*; do
    put 644 "$file" "usr/share/doc/callring/${file#deploy/}"
done
put 644 deploy/pbx/callring.toml usr/share/doc/callring/pbx/callring.toml
put 755 deploy/rolling-restart.sh usr/bin/callring-rolling-restart
put 644 deploy/callring.logrotate etc/logrotate.d/callring
put 644 deploy/callring.tmpfiles usr/lib/tmpfiles.d/callring.conf
put 644 deploy/debian/callring.toml etc/callring/callring.toml
# The package's program is not a local one.
for unit in callring.service callring-vip.service; do
    sed 's,/usr/local/bin/,/usr/bin/,' "deploy/$unit" >"$out/$unit"
    put 644 "$out/$unit" "lib/systemd/system/$unit"
done
for shell in bash:usr/share/bash-completion/completions/callring \
    zsh:usr/share/zsh/vendor-completions/_callring fish:usr/share/fish/vendor_completions.d/callring.fish; do
    mkdir -p "$(dirname "$root/${shell#*:}")"
    "$program" completions "${shell%%:*}" >"$root/${shell#*:}"
done
mkdir -p "$root/usr/share/man/man1"
"$program" man "$root/usr/share/man/man1"
gzip -9n "$root"/usr/share/man/man1/*

tar -C "$root" --exclude=./DEBIAN --owner=0 --group=0 -czf "$out/callring-$version-$machine.tar.gz" .
say "$out/callring-$version-$machine.tar.gz"

if command -v dpkg-deb >/dev/null; then
    # postinst installs the configuration. As a conffile, it would stop an upgrade with a question.
    mkdir "$root/usr/share/callring"
    mv "$root/etc/callring/callring.toml" "$root/usr/share/callring/callring.toml"
    size=$(du -ks --exclude=DEBIAN "$root" | cut -f 1)
    sed "s/@VERSION@/$version/; s/@MACHINE@/$machine/; s/@SIZE@/$size/" deploy/debian/control >"$root/DEBIAN/control"
    install -m 644 deploy/debian/conffiles "$root/DEBIAN/conffiles"
    for script in postinst prerm postrm; do
        install -m 755 "deploy/debian/$script" "$root/DEBIAN/$script"
    done
    dpkg-deb --root-owner-group --build "$root" "$out/callring.deb" >/dev/null
    say "$out/callring.deb"
else
    say "no dpkg-deb here: no Debian package"
fi

for builder in podman docker; do
    if "$builder" info >/dev/null 2>&1; then
        cp "$root/usr/bin/callring" "$out/callring"
        if "$builder" build --quiet --network host -t "callring:${version%+*}" --label "org.opencontainers.image.version=$version" -t callring:latest -f deploy/Dockerfile "$out" >/dev/null; then
            say "image callring:${version%+*}"
        else
            say "$builder could not build the image, see above; the rest is there"
        fi
        exit 0
    fi
done
say "neither podman nor docker answers here: no image"
