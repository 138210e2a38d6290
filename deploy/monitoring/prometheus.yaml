# An example Prometheus configuration for ztmesh. Replace the targets and the paths, and merge the result into your
# own configuration. You can rename the jobs.
# See https://github.com/ztmesh/ztmesh/blob/main/docs/operations/monitoring.md for the setup.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files: [alerts.yaml]

scrape_configs:
  # The health of the servers (ztd run --metrics-listen). List every server.
  - job_name: ztmesh-servers
    static_configs:
      - targets: ["ztd-1:7405", "ztd-2:7405", "ztd-3:7405"]

  # Traffic and instances by service (ztd run --traffic-metrics-listen). List every server, because each server has
  # only the traffic of its own proxies. Do not add a target label named "service", which these series already have.
  - job_name: ztmesh-traffic
    authorization:
      credentials_file: /etc/prometheus/ztmesh.token
    static_configs:
      - targets: ["ztd-1:7406", "ztd-2:7406", "ztd-3:7406"]

  # Optional: the health of each instance (ztagent run --metrics-listen).
  - job_name: ztmesh-agents
    static_configs:
      - targets: ["web-1:15020", "orders-1:15020"]
