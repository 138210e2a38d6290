# Exercises the packages in a minimal Debian system the way a user would: install, run a mesh, upgrade, remove and
# purge. `page` runs commands from docs/getting-started/install.md. If systemd is not running, services are neither
# started nor stopped. Otherwise the script runs twice, before and after a reboot.
set -euxo pipefail
[ -d /run/systemd/system ] && systemd=yes || systemd=
trap '[ -z "$systemd" ] || journalctl -o cat -n 40 -u ztd -u nginx -u "ztagent*"' ERR
if [ -z "$systemd" ]; then # systemctl enable --now would fail
  printf '#!/bin/bash\nexec /usr/bin/systemctl "${@/--now/--quiet}"\n' >/usr/local/sbin/systemctl
  chmod +x /usr/local/sbin/systemctl
fi
await() { until "$@" >/dev/null; do sleep 0.2; done; }
process_of() { pgrep --newest --exact --cgroup "$(systemctl show -P ControlGroup "ztagent@$1")" "$2"; }
pids() { systemctl show -P MainPID ztd && process_of shop-web ztagent; }
envoy_of() { process_of "$1" envoy; }
page() { . "/root/install/$1.sh"; }
installed() {
  stat -c '%a %U:%G %n' /usr/bin/zt* /usr/lib/ztmesh/* /usr/lib/systemd/system/zt* /usr/lib/sysusers.d/zt* \
    /usr/lib/sysctl.d/*zt* /usr/lib/tmpfiles.d/zt* /etc/ztmesh /etc/ztmesh/ztd.yaml /etc/ztmesh/agents /var/lib/ztd /usr/share/ztmesh/monitoring/*
}
has_completions() { # ZSH-DIRECTORY
  for program in ztd ztagent ztctl; do
    $program completion bash | cmp - /usr/share/bash-completion/completions/$program
    $program completion fish | cmp - /usr/share/fish/vendor_completions.d/$program.fish
    $program completion zsh | cmp - "/usr/share/zsh/$1/_$program"
  done
}
has_manual() { # DIRECTORY...
  for manual; do
    diff -r /root/docs "$manual/docs"
    test -z "$(find "$manual" ! -type f -a ! -perm 755 -o -type f ! -perm 644)"
    grep -roP --include='*.md' '\]\(\K[^):# ]+\.md' "$manual" | sed 's|[^/]*:||' | xargs ls >/dev/null # the linked pages
  done
}
files='755 root:root /usr/bin/ztagent
755 root:root /usr/bin/ztctl
755 root:root /usr/bin/ztd
755 root:root /usr/lib/ztmesh/envoy
644 root:root /usr/lib/systemd/system/ztagent-intercept@.service
644 root:root /usr/lib/systemd/system/ztagent-user@.path
644 root:root /usr/lib/systemd/system/ztagent-user@.service
644 root:root /usr/lib/systemd/system/ztagent-wait@.service
644 root:root /usr/lib/systemd/system/ztagent@.service
644 root:root /usr/lib/systemd/system/ztd.service
644 root:root /usr/lib/sysusers.d/ztmesh-agent.conf
644 root:root /usr/lib/sysusers.d/ztmesh-server.conf
644 root:root /usr/lib/sysctl.d/50-ztmesh-agent.conf
644 root:root /usr/lib/tmpfiles.d/ztmesh-server.conf
755 root:root /etc/ztmesh
644 root:root /etc/ztmesh/ztd.yaml
755 root:root /etc/ztmesh/agents
700 ztd:ztd /var/lib/ztd
644 root:root /usr/share/ztmesh/monitoring/alerts.yaml
644 root:root /usr/share/ztmesh/monitoring/dashboard.json
644 root:root /usr/share/ztmesh/monitoring/prometheus.yaml'

. /root/reboot.sh
if [ -e /root/rebooted ]; then
  check_reboot
else
  . /root/install.sh
  if [ "$systemd" ]; then
    prepare_reboot
    touch /root/rebooted
    exit
  fi
fi

: remove
page Uninstall.1
test -z "$(ls -d /usr/bin/zt* /usr/{lib,share}/ztmesh /usr/share/doc/zt* /usr/lib/systemd/system/zt* /etc/systemd/system/*/zt*)"
test -z "$(find /sys/fs/cgroup/system.slice -path '*/zt*/cgroup.procs' -exec cat {} +)"
grep '^zone: here' /etc/ztmesh/ztd.yaml
if [ "$systemd" ]; then
  test -e /var/lib/ztagent/shop-web/svid.pem
  test -z "$(nft list tables)"
fi

: purge
page Uninstall.2 | grep 'ztmesh-server: /var/lib/ztd was not removed'
test "$(find /etc/ztmesh -type f | sort)" = "$(ls /etc/ztmesh/agents/* | sort)"
test ! -e /var/lib/ztagent
test -e /var/lib/ztd/data.kek

: add a server
. /root/join.sh

: repeat with rpm, which cannot see the installed Debian packages
sudo() { "$1" --nodeps "${@:2}"; }
cd /packages/0.1.0
page 'Use RPM packages.1'
diff - <(installed) <<<"$files"
has_completions site-functions
has_manual /usr/share/doc/ztmesh-{server,agent,cli}/manual
echo 'data-dir: /var/lib/ztd/data' >/etc/ztmesh/ztd.yaml
systemctl enable --now ztd
cd ../0.2.0
page 'Use RPM packages.1'
[ -z "$systemd" ] || await eval 'ztctl version | grep "^server: 0.2.0 "'
test "$(systemctl is-enabled ztd)" = enabled
page 'Use RPM packages.2'
test -z "$(ls -d /usr/bin/zt* /usr/{lib,share}/ztmesh /usr/share/doc/zt* /usr/lib/systemd/system/zt* /etc/systemd/system/*/zt*)"
test -e /etc/ztmesh/ztd.yaml.rpmsave
unset -f sudo

: install from the archive
page 'Install without packages.1'
test "$(/usr/local/bin/ztd version)" = 0.2.0
test "$(ls /usr/local/bin | xargs)" = 'envoy ztagent ztctl ztd'
test "$(tar -tzf ztmesh_*.tar.gz | sed -n 's|.*/monitoring/||p' | xargs)" = 'alerts.yaml dashboard.json prometheus.yaml'
tar -xzOf ztmesh_*.tar.gz --wildcards '*/completions/ztctl.bash' | cmp - <(/usr/local/bin/ztctl completion bash)
tar -xzf ztmesh_*.tar.gz -C /root --strip-components=1 --wildcards '*/manual'
has_manual /root/manual
: done
