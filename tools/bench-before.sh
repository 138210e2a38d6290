#!/usr/bin/env bash
# bench-before.sh COMMIT prints the flag with which ztbench compares this checkout with another commit. It builds that
# commit's ztbench into .bin once. If COMMIT is empty, it prints nothing.
set -euo pipefail

[ -n "${1:-}" ] || exit 0
cd "$(dirname "$0")/.."
commit=$(git rev-parse --verify --quiet "$1^{commit}" 2>/dev/null) || {
  echo "bench-before.sh: the commit $1 is not in this checkout's history; use a full clone, run \"git fetch --unshallow\", or" \
    "set BEFORE= to measure without a comparison" >&2
  exit 1
}
program=.bin/before/ztbench-${commit:0:12}-$(go env GOVERSION)
if [ ! -x "$program" ]; then
  echo "building ztbench of $1 (once)" >&2
  work=$(mktemp -d)
  trap 'rm -rf "$work"' EXIT
  git archive "$commit" | tar -x -C "$work"
  GOWORK=off go build -C "$work" -buildvcs=false -ldflags=-w -o "$work/ztbench" ./cmd/ztbench
  mkdir -p .bin/before
  mv "$work/ztbench" "$program.new"
  mv "$program.new" "$program"
fi
echo "--before=$program"
