#!/usr/bin/env bash
# layers.sh DIR writes the image layers for $ARCH to DIR as tar files, using the programs in $BUILD. Only Envoy needs
# files from a distribution, namely a C library and time zone data. These files and the CA certificates come from
# Debian 12. The server image has no shell and no tar, so "kubectl cp" does not work with it.
set -euo pipefail

mkdir -p "$1"
dir=$(cd "$1" && pwd)
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
umask 022

# layer NAME archives the directory NAME as a layer.
layer() {
  tar -C "$work/$1" -c --sort=name --format=gnu --mtime="@$SOURCE_DATE_EPOCH" \
    --owner=0 --group=0 --numeric-owner . >"$dir/$1.tar"
}

# program NAME PROGRAM COPYRIGHT [STATE] builds a layer that contains a program and, optionally, a state directory
# that containers can write to.
program() {
  install -D -m 0755 "$BUILD/$2" "$work/$1/usr/bin/$2"
  install -D -m 0644 "$BUILD/$3" "$work/$1/usr/share/doc/ztmesh-$1/copyright"
  layer "$1"
  if [ $# -gt 3 ]; then
    mkdir -p "$work/state/$4"
    tar -C "$work/state" -rf "$dir/$1.tar" --no-recursion --format=gnu --mtime="@$SOURCE_DATE_EPOCH" \
      --owner=65532 --group=65532 --numeric-owner --mode=0700 "./$4"
  fi
}

command -v mmdebstrap >/dev/null || {
  echo "layers.sh: mmdebstrap is required to download the C library for the images; on Debian and Ubuntu, run: apt install mmdebstrap" >&2
  exit 1
}
mkdir "$work/debian"
mmdebstrap --quiet --variant=extract --architectures="$ARCH" --include=libc6,ca-certificates,tzdata bookworm - |
  tar -C "$work/debian" -x --exclude='./dev/*'
cd "$work/debian"

mkdir -p "$work/base/etc/ssl/certs"
cat usr/share/ca-certificates/mozilla/*.crt >"$work/base/etc/ssl/certs/ca-certificates.crt"
echo 'ztmesh:x:65532:65532::/:/sbin/nologin' >"$work/base/etc/passwd"
echo 'ztmesh:x:65532:' >"$work/base/etc/group"
install -d -m 1777 "$work/base/tmp"
cp --parents usr/share/doc/ca-certificates/copyright "$work/base"
layer base

mkdir "$work/envoy"
cp -d --parents lib*/ld-linux-* lib/*-linux-gnu/{ld-linux-*,lib{c,dl,m,pthread,rt}.so.*} usr/share/doc/libc6/copyright "$work/envoy"
cp -a --parents usr/share/zoneinfo "$work/envoy" # grants with time windows never match without this data
install -D -m 0755 "$BUILD/envoy" "$work/envoy/usr/lib/ztmesh/envoy"
layer envoy

program server ztd copyright var/lib/ztd
program agent ztagent copyright-with-envoy var/lib/ztagent
program cli ztctl copyright
