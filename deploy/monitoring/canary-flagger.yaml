# Metric templates for Flagger. They measure the pods of the Kubernetes Service NAME-canary, which a route must name as a
# subset. Set the address of your Prometheus, and use an interval of at least 1m. Without requests, the queries have no value.
#
# The share of the canary's allowed requests that fail, from 0 to 1.
apiVersion: flagger.app/v1beta1
kind: MetricTemplate
metadata: {name: ztmesh-error-rate}
spec:
  provider: {type: prometheus, address: "http://prometheus.monitoring:9090"}
  query: |
    (sum(rate(zt_traffic_requests_total{service_namespace="{{ namespace }}", subset="{{ service }}-canary", outcome="server_error"}[{{ interval }}])) or vector(0))
    / (sum(rate(zt_traffic_requests_total{service_namespace="{{ namespace }}", subset="{{ service }}-canary", outcome!="denied"}[{{ interval }}])) > 0)
---
# The 99th percentile of the canary's latency, in seconds.
apiVersion: flagger.app/v1beta1
kind: MetricTemplate
metadata: {name: ztmesh-latency}
spec:
  provider: {type: prometheus, address: "http://prometheus.monitoring:9090"}
  query: |
    histogram_quantile(0.99,
      sum by (le) (rate(zt_traffic_request_duration_seconds_bucket{service_namespace="{{ namespace }}", subset="{{ service }}-canary"}[{{ interval }}]))) >= 0
