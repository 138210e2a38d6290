#!/usr/bin/env bash
# run.sh runs the Gateway API conformance suite. See docs/development/testing.md#gateway-api-conformance.
#
#   run.sh start [PATTERN]          starts a cluster and runs the tests, as in `make conformance`; KEEP=1 keeps the cluster
#   run.sh test [PATTERN [FLAG...]] runs tests on the kept cluster
#   run.sh exec COMMAND...          runs a command on the kept cluster's node
#   run.sh reload [all]             rebuilds the images and restarts the chart's pods, or all pods
#
# A run without a pattern writes the report to $REPORT.
set -euo pipefail

cd "$(dirname "$0")/../.."
. tools/kubernetes/lib.sh
here=tools/conformance
out=.bin/conformance
KIT=$PWD/.bin/kubernetes
namespaces=(gateway-conformance-{infra,app-backend,web-backend})

# enter COMMAND... runs a command in the namespaces of the kept cluster, whose first process is a grandchild of node.sh.
enter() {
  local pid
  pid=$(cat $out/pid 2>/dev/null) && pid=$(pgrep -P "$pid" -x unshare) && pid=$(pgrep -P "$pid" -f $here/run.sh) || {
    echo 'run.sh: no cluster is running; start one with: make conformance KEEP=1' >&2
    exit 1
  }
  unset {http,https,all}_proxy {HTTP,HTTPS,ALL}_PROXY
  exec nsenter -t "$pid" --mount --net --pid --uts env -C "$PWD" PATH="$KIT/bin:$PATH" KUBECONFIG=$k/admin.conf "$@"
}

install_chart() {
  helm upgrade --install ztmesh deploy/helm/ztmesh -n ztmesh --create-namespace -f $here/values.yaml >/dev/null
}

await_chart() {
  kubectl -n ztmesh rollout status statefulsets,deployments --timeout 5m
  kubectl wait gatewayclass/ztmesh --for condition=Accepted --timeout 5m
}

set_up() {
  local image name namespace
  while read -r image; do
    name=$(basename "${image%:*}")
    ctr -n k8s.io images import --base-name "test.local/$name" "$out/$name.oci.tar"
    ctr -n k8s.io images tag --force "test.local/$name:1" "$image"
  done <$out/images.txt >/dev/null
  mkdir -p /var/lib/volume
  kubectl apply --server-side -f $out/crds.yaml -f $here/volume.yaml >/dev/null
  kubectl wait crd --all --for condition=Established --timeout 5m >/dev/null
  for namespace in "${namespaces[@]}"; do kubectl create namespace "$namespace"; done
  install_chart
  await_chart
  for namespace in "${namespaces[@]}"; do kubectl -n "$namespace" apply -f $here/backends.yaml; done
  kubectl wait workloads.ztmesh.dev --all -A --for condition=Accepted --timeout 5m
}

# run_tests PATTERN FLAG... selects tests with -test.run, because the suite's own -run-test turns off the inference of
# features. A partial run writes no report, because the report would not describe the product. The tests run one at a time,
# because each of their Gateways starts another Envoy, and eight at once can overload a node with two cores for minutes.
run_tests() {
  local report='' url=https://github.com/ztmesh/ztmesh
  [ -n "${1:-}" ] || report=${REPORT:-$out/report.yaml}
  $out/suite -test.v -test.timeout 60m -test.run "^TestConformance\$/(${1:-})" -gateway-class ztmesh -disable-parallel-tests \
    -conformance-profiles GATEWAY-HTTP,GATEWAY-GRPC -namespace-labels ztmesh.dev/inject=true -cleanup-base-resources=false \
    -organization ztmesh -project ztmesh -url $url -contact $url/issues -version "v$(tools/version.sh)" -report-output "$report" "${@:2}"
}

reload() {
  local namespace
  import_images
  install_chart
  kubectl -n ztmesh delete pods --all
  await_chart
  [ "${1:-}" = all ] || return 0
  for namespace in "${namespaces[@]}"; do kubectl -n "$namespace" delete pods --all --grace-period 1; done
}

# finish runs when the first run ends, even if the setup has failed.
finish() {
  if [ $? != 0 ]; then
    kubectl get pods,gateways.gateway.networking.k8s.io -A || true
    echo "run.sh: the logs are in $NODE_DIR"
  fi
  [ -n "${KEEP:-}" ] || return 0
  echo "run.sh: the cluster is kept; to remove it, press Ctrl-C or run: kill ${NODE_DIR##*/}"
  sleep infinity
}

case ${1:-} in
  start) echo $$ >$out/pid; exec tools/kubernetes/node.sh $here/run.sh --start "${@:2}" ;;
  test) enter $here/run.sh --test "${@:2}" ;;
  exec) enter "${@:2}" ;;
  reload) make kubernetes; enter $here/run.sh --reload "${@:2}" ;;
  --start) : "${NODE_DIR:?}"; trap finish EXIT; set_up; run_tests "${@:2}" ;;
  --test) run_tests "${@:2}" ;;
  --reload) reload "${@:2}" ;;
  *) echo 'usage: run.sh start [PATTERN] | test [PATTERN [FLAG...]] | exec COMMAND... | reload [all]' >&2; exit 2 ;;
esac
