#!/usr/bin/env bash
# keepalived.sh DIR unpacks Debian's keepalived to DIR/keepalived, and the libraries that this host lacks to DIR/lib.
# Nothing is installed outside DIR.
set -euo pipefail

dir=$(realpath -m "${1:?usage: keepalived.sh DIR}")
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

cd "$work"
mapfile -t libraries < <(apt-get install --simulate --no-install-recommends keepalived | awk '$1 == "Inst" && $2 ~ /^lib/ {print $2}')
apt-get download -qq -o APT::Sandbox::User="$(id -un)" keepalived "${libraries[@]}"
for package in *.deb; do dpkg-deb -x "$package" debian; done

rm -rf "$dir"
mkdir -p "$dir/lib"
cp debian/usr/sbin/keepalived "$dir"
find debian -name '*.so.*' -exec cp -a {} "$dir/lib" \;
