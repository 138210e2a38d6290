# A template for a background analysis in Argo Rollouts. Pass the Rollout's canaryService as the subset, which a route must
# name. A canary without requests fails the analysis.
apiVersion: argoproj.io/v1alpha1
kind: AnalysisTemplate
metadata: {name: ztmesh-canary}
spec:
  args:
    - {name: namespace}
    - {name: subset}
    - {name: prometheus, value: "http://prometheus.monitoring:9090"}
    - {name: max-error-rate, value: "0.01"}
    - {name: max-latency, value: "0.5"}
  metrics:
    # The share of the canary's allowed requests that fail, from 0 to 1.
    - name: error-rate
      initialDelay: 2m
      interval: 1m
      failureLimit: 1
      successCondition: len(result) > 0 && result[0] <= {{args.max-error-rate}}
      provider:
        prometheus:
          address: "{{args.prometheus}}"
          query: |
            (sum(rate(zt_traffic_requests_total{service_namespace="{{args.namespace}}", subset="{{args.subset}}", outcome="server_error"}[2m])) or vector(0))
            / (sum(rate(zt_traffic_requests_total{service_namespace="{{args.namespace}}", subset="{{args.subset}}", outcome!="denied"}[2m])) > 0)
    # The 99th percentile of the canary's latency, in seconds.
    - name: latency
      initialDelay: 2m
      interval: 1m
      failureLimit: 1
      successCondition: len(result) > 0 && result[0] <= {{args.max-latency}}
      provider:
        prometheus:
          address: "{{args.prometheus}}"
          query: |
            histogram_quantile(0.99,
              sum by (le) (rate(zt_traffic_request_duration_seconds_bucket{service_namespace="{{args.namespace}}", subset="{{args.subset}}"}[2m]))) >= 0
