#!/usr/bin/env bash
# sample.sh DIR builds the images of the sample application in DIR/artifacts, and writes them to DIR/images/sample. The
# test cluster cannot reach a registry, so the PostgreSQL, NATS and nginx images contain this machine's Debian packages,
# and accept the settings that the manifests pass to the public images.
set -euo pipefail

dir=$(realpath "${1:?usage: sample.sh DIR}")
cd "$(dirname "$0")/../.."
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
umask 022

postgres=$(printf '%s\n' /usr/lib/postgresql/* | sort -V | tail -n 1)
for program in "$postgres/bin/postgres" /usr/sbin/nats-server /usr/sbin/nginx; do
  [ -x "$program" ] || {
    echo "sample.sh: $program is missing; on Debian and Ubuntu, run: apt install postgresql nats-server nginx-light" >&2
    exit 1
  }
done

# copy NAME FILE... copies programs and their shared libraries into an image. The loader needs its cache for the
# libraries outside its default directories.
copy() {
  mkdir -p "$work/$1"
  { printf '%s\n' "${@:2}" /etc/ld.so.cache; ldd "${@:2}" | grep -oP '/\S+(?= \(0x)' || true; } | sort -u | xargs cp -L --parents -t "$work/$1"
}

# image NAME TAG CONFIG writes an image.
image() {
  tar -C "$work/$1" -cf "$work/$1.tar" .
  echo "$3" >"$work/config.json"
  ociimage -config "$work/config.json" -version "$2" -o "$work/$1.oci" "$(go env GOARCH)=$work/$1.tar"
  tar -C "$work/$1.oci" -cf "$dir/images/sample/$1_$2.oci.tar" .
}
mkdir -p "$dir/images/sample"

mkdir -p "$work/shop/bin"
tar -C "$work/shop/bin" -xzf "$dir"/artifacts/ztmesh-sample_*.tar.gz --strip-components=1 ztmesh-sample/shop
image shop 1 '{"Env": ["PATH=/bin"], "User": "65532:65532", "Entrypoint": ["shop"]}'

copy nats /usr/sbin/nats-server
image nats 2 '{"Entrypoint": ["/usr/sbin/nats-server"]}'

copy nginx /usr/sbin/nginx
image nginx stable '{"Env": ["PATH=/usr/sbin"], "StopSignal": "SIGQUIT"}'

copy postgres "$postgres"/bin/{initdb,postgres} "$postgres"/lib/{dict_snowball,plpgsql}.so
cp -rL --parents "/usr/share/postgresql/${postgres##*/}"/{*.*,timezonesets,tsearch_data/*.stop} "/usr/share/postgresql/${postgres##*/}"/extension/plpgsql* \
  /usr/share/zoneinfo/UTC "$work/postgres"
install -D "$dir/bin/busybox" "$work/postgres/bin/sh"
install -d -m 1777 "$work/postgres"/{tmp,var/run/postgresql}
install -D -m 0644 <(echo 'postgres:x:999:999::/tmp:/bin/sh') "$work/postgres/etc/passwd"
install /dev/stdin "$work/postgres/bin/start" <<'END'
#!/bin/sh -e
if [ ! -e "$PGDATA/PG_VERSION" ]; then
  echo "$POSTGRES_PASSWORD" >/tmp/password
  initdb --no-sync --no-locale --encoding UTF8 --pwfile /tmp/password
  echo 'host all all all scram-sha-256' >>"$PGDATA/pg_hba.conf"
fi
exec postgres -c listen_addresses='*' -c jit=off -c fsync=off
END
image postgres 15 '{"Env": ["PATH='"$postgres"'/bin:/bin"], "Entrypoint": ["start"], "StopSignal": "SIGINT"}'
