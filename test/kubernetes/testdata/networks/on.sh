#!/bin/bash
# on.sh PLACE COMMAND... runs a command in the network and with the name server of a machine from sites.sh, or of the pod of
# catalog if PLACE is "pod". The command sees this host's programs.
set -eu
place=$1
shift
network=/run/netns/$place resolver=/run/machines/resolv.conf
if [ "$place" = pod ]; then
  network=/proc/$(cat /run/machines/pod/pid)/ns/net resolver=/run/machines/pod/resolv.conf
fi
cd "/run/machines/$place"
# shellcheck disable=SC2016 # the inner shell expands the arguments
exec nsenter --net="$network" unshare --mount --propagation private --uts \
  bash -c 'hostname "$0" && mount --bind "$1" /etc/resolv.conf && exec "${@:2}"' "$place" "$resolver" "$@"
