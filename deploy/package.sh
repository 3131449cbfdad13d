#!/bin/bash
# package.sh BINARY VERSION: writes a tarball and a Debian package to the current directory.
# `cargo xtask dist` runs this script.
set -euo pipefail
umask 022
readonly binary=$1 version=$2 deploy=${0%/*}
root=$(mktemp -d)
trap 'rm -rf "$root"' EXIT
chmod 755 "$root"
readonly share=$root/usr/share

install -D "$binary" "$root/usr/bin/plurix"
install -D -m 644 -t "$share/doc/plurix" "$deploy"/../{README.md,CHANGELOG.md,LICENSE-*}
"$binary" man "$share/man/man1"
gzip -9n "$share"/man/man1/*
for entry in bash:bash-completion/completions/plurix zsh:zsh/vendor-completions/_plurix \
    fish:fish/vendor_completions.d/plurix.fish; do
    "$binary" completions "${entry%:*}" | install -D -m 644 /dev/stdin "$share/${entry#*:}"
done
tar -czf "plurix-$version-x86_64-linux.tar.gz" --owner=0 --group=0 --sort=name \
    --transform "s/^usr/plurix-$version/" -C "$root" usr

install -D -m 644 -t "$share/plurix" "$deploy/debian/apparmor-profile"
install -D -t "$root/DEBIAN" "$deploy"/debian/{postinst,prerm}
sed "1a Version: $version" "$deploy/debian/control" >"$root/DEBIAN/control"
dpkg-deb --build --root-owner-group "$root" .
