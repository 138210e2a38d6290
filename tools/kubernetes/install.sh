#!/usr/bin/env bash
# install.sh DIR downloads the programs for a Kubernetes node to DIR/bin and the CNI plugins to DIR/cni. The binaries
# come from conda-forge and Debian. Nothing is installed outside DIR.
set -euo pipefail

dir=$(realpath -m "${1:?usage: install.sh DIR}")
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

"$(dirname "$0")/../conda.sh" "$work/env" kubernetes-{server,node,client}=1.34.3 kubernetes-helm=4.2.0 etcd=3.4.16 coredns=1.8.4
cd "$work"
apt-get download -qq -o APT::Sandbox::User="$(id -un)" containerd runc busybox-static containernetworking-plugins
for package in *.deb; do dpkg-deb -x "$package" debian; done

rm -rf "$dir"/{bin,cni}
mkdir -p "$dir"/{bin,cni}
cp env/bin/{coredns,etcd,helm,kubectl,kubelet,kube-{apiserver,controller-manager,proxy,scheduler}} \
  debian/usr/bin/{containerd,containerd-shim-runc-v2,ctr} debian/usr/sbin/runc "$(find debian -path '*bin/busybox')" "$dir/bin"
cp debian/usr/lib/cni/{bridge,host-local,loopback} "$dir/cni"
