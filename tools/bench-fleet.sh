#!/usr/bin/env bash
# bench-fleet.sh FILE COMMAND WORKLOAD... runs "ztbench COMMAND" for each workload (SERVICESxPROXIES:FLAG,FLAG...). The
# flag --before stands for a comparison with the commit in $BEFORE, and the workload "envoys" for the benchmark with 30 real
# Envoy proxies. The script writes the results, the machine description and the commit to FILE. It also
# prints them, and ends with the "figure" lines. If a workload fails, FILE gets its partial results and the failure, and the
# remaining workloads still run.
set -uo pipefail
file=$1 command=$2
shift 2
before=
if [[ $* == *--before* ]]; then
  before=$("$(dirname "$0")/bench-before.sh" "${BEFORE:-}") || exit 1
fi
out=.bin/$(basename "$file" .md).txt
: > "$out"
: > "$out.err"
load() { cut -d' ' -f1 /proc/loadavg; }
failed=0
{
  echo "# Fleet benchmark results"
  echo
  echo "See docs/development/benchmarks.md for the terms used here."
  echo
  echo "- commit $(git describe --always --dirty --abbrev=12), $(go env GOVERSION), $(date -u +%Y-%m-%d)"
  [ -z "$before" ] || echo "- \"before\" is commit $BEFORE"
  echo "- $(nproc) cores ($(sed -n 's/^model name[^:]*: //p' /proc/cpuinfo | head -1)), $(awk '/MemTotal/ {printf "%d", $2 / 1048576}' /proc/meminfo) GiB, Linux $(uname -r)"
  echo "- load average $(load) at the start; the simulator runs on the same cores"
} > "$file"
cat "$file"
for f in "$@"; do
  began=$SECONDS
  if [ "$f" = envoys ]; then
    title="Real Envoy proxies"
    said=$(go test -run '^$' -bench . -timeout 10m ./test/bench/enforced 2>&1) || { failed=1; echo "$said"; }
    said=$(grep -E '^(the last of|figure|FAIL|---)' <<< "$said")
  else
    flags=${f#*:}
    flags=${flags//,/ }
    title="${f%%:*} ${flags/--before/$before}"
    said=$(.bin/ztbench "$command" -w $title 2>"$out.last") || { failed=1; said+="${said:+$'\n'}failed: $(tail -3 "$out.last")"; }
    cat "$out.last" >> "$out.err"
  fi
  printf '%s\n' "$said" >> "$out"
  {
    echo
    echo "## $title"
    echo
    echo '```'
    printf '%s\n' "$said"
    echo '```'
    echo
    echo "The run took $((SECONDS - began)) s and ended with a load average of $(load)."
  } | tee -a "$file"
done
echo
grep '^figure' "$out"
exit $failed
