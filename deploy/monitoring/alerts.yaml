# Prometheus alert rules for ztmesh. The runbook_url of each alert explains how to respond to it.
#
# The rules do not depend on job names. They tell several meshes apart by the label "mesh", which the servers set to
# their trust domain.
groups:
  - name: ztmesh-cluster
    rules:
      # The rule does not use "up", which depends on the job name and disappears together with a target. The second half
      # applies if Prometheus has not seen any mesh for a day.
      - alert: ZtmeshServersGone
        expr: |
          group by (mesh) (last_over_time(zt_controlplane_info[1d])) unless group by (mesh) (zt_controlplane_info)
          or
          absent(zt_store_is_leader) unless on () last_over_time(zt_controlplane_info[1d])
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: No ztmesh server is reporting metrics.
          description: >-
            Prometheus cannot scrape any server{{ with $labels.mesh }} of mesh {{ . }}{{ end }}. If the servers are
            down, proxies keep working only until their certificates expire.
          runbook_url: https://github.com/ztmesh/ztmesh/blob/main/docs/operations/alerts.md#ztmeshserversgone

      # Followers also report the leader, so a failed scrape of the leader does not trigger this alert.
      - alert: ZtmeshNoLeader
        expr: max by (mesh) (zt_controlplane_has_leader) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The ztmesh cluster has no leader.
          description: >-
            No server of mesh {{ $labels.mesh }} has a leader, so the cluster cannot accept changes or enroll
            instances.
          runbook_url: https://github.com/ztmesh/ztmesh/blob/main/docs/operations/alerts.md#ztmeshnoleader

      - alert: ZtmeshServerUnreachable
        expr: max by (mesh, role) (zt_controlplane_unreachable_servers) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A ztmesh server is unreachable.
          description: >-
            A server of mesh {{ $labels.mesh }} cannot reach {{ $value }} of the servers with the role
            {{ $labels.role }}. Run "ztctl members list".
          runbook_url: https://github.com/ztmesh/ztmesh/blob/main/docs/operations/alerts.md#ztmeshserverunreachable

      - alert: ZtmeshStateDiverged
        expr: zt_controlplane_state_differs > 0
        labels: {severity: critical}
        annotations:
          summary: The state of the ztmesh servers has diverged.
          description: Server {{ $labels.instance }} has found servers with different states at the same log entry.
          runbook_url: https://github.com/ztmesh/ztmesh/blob/main/docs/operations/alerts.md#ztmeshstatediverged

      - alert: ZtmeshRevisionStuck
        expr: zt_controlplane_stuck > 0
        labels: {severity: critical}
        annotations:
          summary: A ztmesh server cannot compile the latest revision.
          description: >-
            Server {{ $labels.instance }} is serving an older revision to its proxies. Its log shows the cause.
          runbook_url: https://github.com/ztmesh/ztmesh/blob/main/docs/operations/alerts.md#ztmeshrevisionstuck

      - alert: ZtmeshClockSkew
        expr: abs(zt_controlplane_clock_skew_seconds) > 30
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: A ztmesh server's clock is wrong.
          description: >-
            The clock of server {{ $labels.instance }} differs from the other servers' clocks by
            {{ $value | humanizeDuration }}. Above one minute, the server cannot lead or sign certificates.
          runbook_url: https://github.com/ztmesh/ztmesh/blob/main/docs/operations/alerts.md#ztmeshclockskew

      # ZtmeshRootWarning covers the first four codes, and ZtmeshAccessExpiring covers the last two.
      # A mesh that routes by name is healthy.
      - alert: ZtmeshStatusWarning
        expr: |
          max by (mesh, code) (
            zt_api_status_warnings{code!~"root-expires|root-prepared|old-root-expires|bundle-expires|routing-by-name|certificate-.*|grant-expires|exception-expires|backend-empty"}
          ) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: The ztmesh status has a warning.
          description: >-
            Mesh {{ $labels.mesh }} has a warning with the code {{ $labels.code }}. Run "ztctl status" for details and
            a hint.
          runbook_url: https://github.com/ztmesh/ztmesh/blob/main/docs/operations/alerts.md#ztmeshstatuswarning

      - alert: ZtmeshAccessExpiring
        expr: min by (mesh, kind) (zt_api_access_expiry_timestamp_seconds) - time() < 7 * 86400
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: A ztmesh grant or Exception that is in use expires within a week.
          description: >-
            In mesh {{ $labels.mesh }}, a document of kind {{ $labels.kind }} that calls depend on expires in
            {{ $value | humanizeDuration }}. Run "ztctl status" for its name and a hint.
          runbook_url: https://github.com/ztmesh/ztmesh/blob/main/docs/operations/alerts.md#ztmeshaccessexpiring

  - name: ztmesh-storage
    rules:
      - alert: ZtmeshDiskFull
        expr: zt_store_disk_full_ratio > 0
        labels: {severity: critical}
        annotations:
          summary: A ztmesh server's disk is full.
          description: Server {{ $labels.instance }} rejects changes that increase the size of the state.
          runbook_url: https://github.com/ztmesh/ztmesh/blob/main/docs/operations/alerts.md#ztmeshdiskfull

      # Earlier versions report zero until their first check.
      - alert: ZtmeshIntegrityCheckOverdue
        expr: time() - zt_store_scrubbed_timestamp_seconds > 3 * 3600 and zt_store_scrubbed_timestamp_seconds > 0
        labels: {severity: warning}
        annotations:
          summary: A ztmesh server's integrity check is not completing.
          description: >-
            Server {{ $labels.instance }} has not checked its Raft log and snapshots for
            {{ $value | humanizeDuration }}.
          runbook_url: https://github.com/ztmesh/ztmesh/blob/main/docs/operations/alerts.md#ztmeshintegritycheckoverdue

      - alert: ZtmeshDecisionRecordsFailing
        expr: zt_records_failing == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A ztmesh server cannot write decision records.
          description: The disk of server {{ $labels.instance }} is full or failing.
          runbook_url: https://github.com/ztmesh/ztmesh/blob/main/docs/operations/alerts.md#ztmeshdecisionrecordsfailing

      - alert: ZtmeshPeopleRecordsFailing
        expr: zt_records_people_failing == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A ztmesh server cannot write the records of people.
          description: The disk of server {{ $labels.instance }} is full or failing.
          runbook_url: https://github.com/ztmesh/ztmesh/blob/main/docs/operations/alerts.md#ztmeshpeoplerecordsfailing

      - alert: ZtmeshTrafficHistoryFailing
        expr: zt_meter_failing == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A ztmesh server cannot save its traffic history.
          description: The disk of server {{ $labels.instance }} is full or failing.
          runbook_url: https://github.com/ztmesh/ztmesh/blob/main/docs/operations/alerts.md#ztmeshtraffichistoryfailing

      - alert: ZtmeshRefusalsLost
        expr: increase(zt_refusals_lost_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: A ztmesh server could not log rejected API calls.
          description: Server {{ $labels.instance }} could not write to its refusal journal during the last hour.
          runbook_url: https://github.com/ztmesh/ztmesh/blob/main/docs/operations/alerts.md#ztmeshrefusalslost

  - name: ztmesh-certificates
    rules:
      - alert: ZtmeshRootExpiring
        expr: |
          min by (mesh) (
            zt_api_root_expiry_timestamp_seconds
              * on (job, instance) group_left (mesh) group by (job, instance, mesh) (zt_controlplane_info)
          ) - time() < 7 * 86400
        labels: {severity: critical}
        annotations:
          summary: The ztmesh root certificate expires within a week.
          description: >-
            The signing root of mesh {{ $labels.mesh }} has {{ $value | humanizeDuration }} left. The whole mesh stops
            when the root expires.
          runbook_url: https://github.com/ztmesh/ztmesh/blob/main/docs/operations/alerts.md#ztmeshrootexpiring

      - alert: ZtmeshRootWarning
        expr: |
          max by (mesh, code) (
            zt_api_root_warnings
              * on (job, instance) group_left (mesh) group by (job, instance, mesh) (zt_controlplane_info)
          ) > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: A ztmesh root or federated trust bundle needs attention.
          description: >-
            Mesh {{ $labels.mesh }} has a warning with the code {{ $labels.code }}. Run "ztctl ca status" for details
            and a hint.
          runbook_url: https://github.com/ztmesh/ztmesh/blob/main/docs/operations/alerts.md#ztmeshrootwarning

      # Certificates are renewed halfway through their lifetime, so the last quarter means that renewal is failing.
      - alert: ZtmeshServerCertificateExpiring
        expr: |
          zt_controlplane_certificate_expiry_timestamp_seconds - time()
            < clamp_min((zt_controlplane_certificate_expiry_timestamp_seconds - zt_controlplane_certificate_issued_timestamp_seconds) / 4, 3600)
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: A ztmesh server's certificate expires soon.
          description: >-
            The {{ $labels.certificate }} certificate of server {{ $labels.instance }} has
            {{ $value | humanizeDuration }} left. Run "ztctl ca status".
          runbook_url: https://github.com/ztmesh/ztmesh/blob/main/docs/operations/alerts.md#ztmeshservercertificateexpiring

      # The servers report their connected instances, and agents also report while no server is reachable. An agent's
      # certificate is compared with the time of the scrape, because it may have been renewed since. Certificates are
      # backdated by 60 seconds.
      - alert: ZtmeshInstanceCertificateExpiring
        expr: |
          sum by (mesh, workload, certificate) (zt_api_expiring_certificates) > 0
          or
          count by (mesh, workload, certificate) (
            zt_agent_certificate_expiry_timestamp_seconds - timestamp(zt_agent_certificate_expiry_timestamp_seconds)
              < (zt_agent_certificate_expiry_timestamp_seconds - zt_agent_certificate_issued_timestamp_seconds - 60) / 4
          )
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: A ztmesh workload's certificates expire soon.
          description: >-
            The {{ $labels.certificate }} certificate has less than a quarter of its lifetime left on {{ $value }} of
            the instances of {{ $labels.workload }}.
          runbook_url: https://github.com/ztmesh/ztmesh/blob/main/docs/operations/alerts.md#ztmeshinstancecertificateexpiring

      # Each rule sums two codes, so that the alert continues when a certificate moves from one code to the other.
      - alert: ZtmeshGatewayCertificateExpiring
        expr: |
          sum by (mesh) (max by (mesh, code) (zt_api_status_warnings{code=~"certificate-renewal|certificate-expiring"})) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: A public certificate of a ztmesh gateway needs renewal.
          description: >-
            In mesh {{ $labels.mesh }}, {{ $value }} of the gateways' certificates expire soon or cannot be renewed. Run
            "ztctl status" for the hosts and the cause.
          runbook_url: https://github.com/ztmesh/ztmesh/blob/main/docs/operations/alerts.md#ztmeshgatewaycertificateexpiring

      - alert: ZtmeshGatewayCertificateUnusable
        expr: |
          sum by (mesh) (max by (mesh, code) (zt_api_status_warnings{code=~"certificate-missing|certificate-expired"})) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: A public certificate of a ztmesh gateway is missing or has expired.
          description: >-
            In mesh {{ $labels.mesh }}, {{ $value }} of the gateways' certificates are missing or have expired, so clients
            cannot connect to their hosts. Run "ztctl status" for the hosts and the cause.
          runbook_url: https://github.com/ztmesh/ztmesh/blob/main/docs/operations/alerts.md#ztmeshgatewaycertificateunusable

      - alert: ZtmeshUpstreamCADown
        expr: zt_controlplane_upstream_ca_up == 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: The upstream CA does not sign for a ztmesh server.
          description: >-
            Server {{ $labels.instance }} cannot renew its intermediate certificate. Run "ztctl ca status" for the
            cause.
          runbook_url: https://github.com/ztmesh/ztmesh/blob/main/docs/operations/alerts.md#ztmeshupstreamcadown

      - alert: ZtmeshOldKeyInUse
        expr: zt_controlplane_old_key > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: A ztmesh server still uses an old key-encryption key.
          description: Server {{ $labels.instance }} has not switched to the new key-encryption key.
          runbook_url: https://github.com/ztmesh/ztmesh/blob/main/docs/operations/alerts.md#ztmesholdkeyinuse

      - alert: ZtmeshFederationBundleStale
        expr: time() - zt_federation_fetched_timestamp_seconds > 6 * 3600
        labels: {severity: warning}
        annotations:
          summary: A federated trust bundle is not being updated.
          description: >-
            The bundle of {{ $labels.trust_domain }} has not been fetched for {{ $value | humanizeDuration }}. Run
            "ztctl status" for the cause.
          runbook_url: https://github.com/ztmesh/ztmesh/blob/main/docs/operations/alerts.md#ztmeshfederationbundlestale

      - alert: ZtmeshBreakGlassUsed
        expr: increase(zt_api_break_glass_total[5m]) > 0
        labels: {severity: critical}
        annotations:
          summary: Someone used a long-lived ztmesh admin certificate.
          description: >-
            Server {{ $labels.instance }} accepted a long-lived admin certificate although admin logins are
            configured. Run "ztctl log --since 1h" to see who used it.
          runbook_url: https://github.com/ztmesh/ztmesh/blob/main/docs/operations/alerts.md#ztmeshbreakglassused

  - name: ztmesh-integrations
    rules:
      - alert: ZtmeshKubernetesDisconnected
        expr: zt_kubernetes_connected == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A ztmesh server is not connected to Kubernetes.
          description: >-
            Server {{ $labels.instance }} is not in sync with the Kubernetes cluster {{ $labels.cluster }}. If this
            server is the leader, new pods have to wait.
          runbook_url: https://github.com/ztmesh/ztmesh/blob/main/docs/operations/alerts.md#ztmeshkubernetesdisconnected

      - alert: ZtmeshSPIREProblems
        expr: zt_spire_problems > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: SPIRE does not match the ztmesh spec.
          description: >-
            Server {{ $labels.instance }} cannot bring the SPIRE registration entries in line with the spec. Run
            "ztctl status" for the cause.
          runbook_url: https://github.com/ztmesh/ztmesh/blob/main/docs/operations/alerts.md#ztmeshspireproblems

      - alert: ZtmeshReservedAddress
        expr: increase(zt_controlplane_refused_addresses_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: An external service resolves to a reserved address.
          description: >-
            Server {{ $labels.instance }} left out a reserved address of an external host. Its log names the host.
          runbook_url: https://github.com/ztmesh/ztmesh/blob/main/docs/operations/alerts.md#ztmeshreservedaddress

  - name: ztmesh-services
    rules:
      - alert: ZtmeshProxyRejectsConfiguration
        expr: zt_serve_refusing_proxies > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: A ztmesh proxy has rejected its configuration.
          description: >-
            An older configuration is still active on {{ $value }} of the proxies of server {{ $labels.instance }}.
            Run "ztctl status".
          runbook_url: https://github.com/ztmesh/ztmesh/blob/main/docs/operations/alerts.md#ztmeshproxyrejectsconfiguration

      # A new service has an hour to get its first instance. The members of a Service count only together.
      - alert: ZtmeshServiceWithoutInstances
        expr: |
          max by (mesh, service, service_namespace) (zt_api_service_instances{state="ready", grouped="false"}) == 0
          and on (mesh, service) (
            max_over_time(zt_api_service_instances{state="registered"}[1h]) > 0
            or
            last_over_time(zt_api_service_instances{state="registered"}[1h] offset 1h)
          )
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A ztmesh service has no ready instance.
          description: >-
            No instance of {{ $labels.service }} in mesh {{ $labels.mesh }} is connected and included in load
            balancing.
          runbook_url: https://github.com/ztmesh/ztmesh/blob/main/docs/operations/alerts.md#ztmeshservicewithoutinstances

      - alert: ZtmeshRouteBackendEmpty
        expr: max by (mesh) (zt_api_status_warnings{code="backend-empty"}) > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: A ztmesh route sends requests to a backend without a ready instance.
          description: >-
            In mesh {{ $labels.mesh }}, {{ $value }} of the routes' backends, such as a canary, receive requests but have no
            ready instance. Run "ztctl status" for the routes.
          runbook_url: https://github.com/ztmesh/ztmesh/blob/main/docs/operations/alerts.md#ztmeshroutebackendempty

      # The first threshold is a rate per second, which keeps a few errors of an idle service from triggering the alert.
      - alert: ZtmeshHighErrorRate
        expr: |
          (sum by (mesh, service, service_namespace) (rate(zt_traffic_requests_total{outcome="server_error"}[5m])) > 0.05)
            / sum by (mesh, service, service_namespace) (rate(zt_traffic_requests_total{outcome!="denied"}[5m]))
            > 0.05
        for: 5m
        labels: {severity: warning, traffic: requests}
        annotations:
          summary: Many requests to a ztmesh service fail.
          description: >-
            {{ $value | humanizePercentage }} of the requests to {{ $labels.service }} in mesh {{ $labels.mesh }}
            fail.
          runbook_url: https://github.com/ztmesh/ztmesh/blob/main/docs/operations/alerts.md#ztmeshhigherrorrate

      - alert: ZtmeshHighErrorRate
        expr: |
          (sum by (mesh, service, service_namespace) (rate(zt_traffic_connections_total{outcome="server_error"}[5m])) > 0.05)
            / sum by (mesh, service, service_namespace) (rate(zt_traffic_connections_total{outcome!="denied"}[5m]))
            > 0.05
        for: 5m
        labels: {severity: warning, traffic: connections}
        annotations:
          summary: Many connections to a ztmesh service fail.
          description: >-
            {{ $value | humanizePercentage }} of the connections to {{ $labels.service }} in mesh {{ $labels.mesh }}
            fail.
          runbook_url: https://github.com/ztmesh/ztmesh/blob/main/docs/operations/alerts.md#ztmeshhigherrorrate

      # With "unless", the alert also fires for a service that had no earlier denials.
      - alert: ZtmeshDenialsRising
        expr: |
          sum by (mesh, service, service_namespace) (rate(zt_traffic_requests_total{outcome="denied"}[5m])) > 0.1
          unless
          sum by (mesh, service, service_namespace) (rate(zt_traffic_requests_total{outcome="denied"}[5m]))
            <= 2 * sum by (mesh, service, service_namespace) (rate(zt_traffic_requests_total{outcome="denied"}[6h] offset 15m))
        for: 5m
        labels: {severity: warning, traffic: requests}
        annotations:
          summary: More requests to a ztmesh service are denied than usual.
          description: >-
            Proxies deny {{ $value | printf "%.1f" }} requests per second to {{ $labels.service }} in mesh
            {{ $labels.mesh }}. Run "ztctl denied --since 10m".
          runbook_url: https://github.com/ztmesh/ztmesh/blob/main/docs/operations/alerts.md#ztmeshdenialsrising

      - alert: ZtmeshDenialsRising
        expr: |
          sum by (mesh, service, service_namespace) (rate(zt_traffic_connections_total{outcome="denied"}[5m])) > 0.1
          unless
          sum by (mesh, service, service_namespace) (rate(zt_traffic_connections_total{outcome="denied"}[5m]))
            <= 2 * sum by (mesh, service, service_namespace) (rate(zt_traffic_connections_total{outcome="denied"}[6h] offset 15m))
        for: 5m
        labels: {severity: warning, traffic: connections}
        annotations:
          summary: More connections to a ztmesh service are denied than usual.
          description: >-
            Proxies deny {{ $value | printf "%.1f" }} connections per second to {{ $labels.service }} in mesh
            {{ $labels.mesh }}. Run "ztctl denied --since 10m".
          runbook_url: https://github.com/ztmesh/ztmesh/blob/main/docs/operations/alerts.md#ztmeshdenialsrising

      # A series starts with the first rejections, which rate() does not see. The second half detects a new series.
      - alert: ZtmeshConnectionLimitReached
        expr: |
          rate(zt_decisions_too_many_total[5m]) > 0
          or
          (zt_decisions_too_many_total unless zt_decisions_too_many_total offset 5m) and on (job, instance) zt_store_is_leader offset 5m
        labels: {severity: warning}
        annotations:
          summary: A ztmesh workload has reached its connection limit.
          description: The proxies of {{ $labels.workload }} reject requests because of maxConnections.
          runbook_url: https://github.com/ztmesh/ztmesh/blob/main/docs/operations/alerts.md#ztmeshconnectionlimitreached

      - alert: ZtmeshTrafficMetricsNotScraped
        expr: zt_controlplane_traffic_metrics_enabled == 1 unless on (server) zt_traffic_info
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Prometheus does not scrape a ztmesh server's traffic metrics.
          description: >-
            Server {{ $labels.instance }} serves traffic metrics, but Prometheus does not receive them. Traffic counts
            are too low, and alerts about services may not fire.
          runbook_url: https://github.com/ztmesh/ztmesh/blob/main/docs/operations/alerts.md#ztmeshtrafficmetricsnotscraped
