# Unit tests for alerts.yaml. To run them: promtool test rules deploy/monitoring/alerts_test.yaml
#
# The tests query the ALERTS series, so that they do not have to repeat the annotations of each alert.
rule_files: [alerts.yaml]
evaluation_interval: 1m
tests:
  - name: The servers of one mesh are gone, while another mesh loses only one server
    interval: 1m
    input_series:
      - {series: 'zt_controlplane_info{job="a", instance="1", mesh="shop"}', values: 1x4 stale _x9 1x5}
      - {series: 'zt_store_is_leader{job="a", instance="1"}', values: 1x4 stale _x9 1x5}
      - {series: 'zt_controlplane_info{job="a", instance="2", mesh="shop"}', values: 1x4 stale}
      - {series: 'zt_store_is_leader{job="a", instance="2"}', values: 1x4 stale}
      - {series: 'zt_controlplane_info{job="a", instance="3", mesh="bank"}', values: 1x4 stale}
      - {series: 'zt_store_is_leader{job="a", instance="3"}', values: 1x4 stale}
      - {series: 'zt_controlplane_info{job="a", instance="4", mesh="bank"}', values: 1x20}
      - {series: 'zt_store_is_leader{job="a", instance="4"}', values: 1x20}
    promql_expr_test:
      - expr: ALERTS{alertname="ZtmeshServersGone", alertstate="firing"}
        eval_time: 6m
        exp_samples: []
      - expr: ALERTS{alertname="ZtmeshServersGone", alertstate="firing"}
        eval_time: 7m
        exp_samples:
          - {labels: 'ALERTS{alertname="ZtmeshServersGone", alertstate="firing", severity="critical", mesh="shop"}', value: 1}
      - expr: ALERTS{alertname="ZtmeshServersGone", alertstate="firing"}
        eval_time: 16m
        exp_samples: []
    alert_rule_test:
      - alertname: ZtmeshServersGone
        eval_time: 8m
        exp_alerts:
          - exp_labels: {severity: critical, mesh: shop}
            exp_annotations:
              summary: No ztmesh server is reporting metrics.
              description: >-
                Prometheus cannot scrape any server of mesh shop. If the servers are down, proxies keep working only
                until their certificates expire.
              runbook_url: https://github.com/ztmesh/ztmesh/blob/main/docs/operations/alerts.md#ztmeshserversgone

  - name: The only mesh vanishes without staleness markers, as it does while Prometheus is down
    interval: 1m
    input_series:
      - {series: 'zt_controlplane_info{job="a", instance="1", mesh="shop"}', values: 1x4}
      - {series: 'zt_store_is_leader{job="a", instance="1"}', values: 1x4}
    promql_expr_test:
      - expr: ALERTS{alertname="ZtmeshServersGone", alertstate="firing"}
        eval_time: 4m
        exp_samples: []
      - expr: ALERTS{alertname="ZtmeshServersGone", alertstate="firing"}
        eval_time: 1h
        exp_samples:
          - {labels: 'ALERTS{alertname="ZtmeshServersGone", alertstate="firing", severity="critical", mesh="shop"}', value: 1}

  - name: Prometheus has never seen a server
    interval: 1m
    input_series: []
    promql_expr_test:
      - expr: ALERTS{alertname="ZtmeshServersGone", alertstate="firing"}
        eval_time: 1m
        exp_samples: []
      - expr: ALERTS{alertname="ZtmeshServersGone", alertstate="firing"}
        eval_time: 2m
        exp_samples:
          - {labels: 'ALERTS{alertname="ZtmeshServersGone", alertstate="firing", severity="critical"}', value: 1}

  - name: The servers are replaced, and the job is renamed
    interval: 1m
    input_series:
      - {series: 'zt_controlplane_info{job="a", instance="1", mesh="shop"}', values: 1x4 stale}
      - {series: 'zt_store_is_leader{job="a", instance="1"}', values: 1x4 stale}
      - {series: 'zt_controlplane_info{job="b", instance="2", mesh="shop"}', values: _x6 1x20}
      - {series: 'zt_store_is_leader{job="b", instance="2"}', values: _x6 1x20}
    promql_expr_test:
      - expr: ALERTS{alertname="ZtmeshServersGone", alertstate="firing"}
        eval_time: 6m
        exp_samples: []
      - expr: ALERTS{alertname="ZtmeshServersGone", alertstate="firing"}
        eval_time: 7m
        exp_samples: []
      - expr: ALERTS{alertname="ZtmeshServersGone", alertstate="firing"}
        eval_time: 20m
        exp_samples: []

  - name: The servers run an earlier version
    interval: 1m
    input_series:
      - {series: 'zt_store_is_leader{instance="1"}', values: 1x10}
    promql_expr_test:
      - expr: ALERTS{alertname="ZtmeshServersGone", alertstate="firing"}
        eval_time: 10m
        exp_samples: []

  - name: One mesh loses its leader, another has an election, and a third has an isolated server and an unscraped leader
    interval: 1m
    input_series:
      - {series: 'zt_controlplane_has_leader{instance="1", mesh="lost"}', values: 1 1 0x3 1}
      - {series: 'zt_controlplane_has_leader{instance="2", mesh="lost"}', values: 1 1 stale}
      - {series: 'zt_controlplane_has_leader{instance="3", mesh="election"}', values: 1 1 0 1x3}
      - {series: 'zt_controlplane_has_leader{instance="4", mesh="election"}', values: 1 1 0 1x3}
      - {series: 'zt_controlplane_has_leader{instance="5", mesh="partial"}', values: 1 stale}
      - {series: 'zt_controlplane_has_leader{instance="6", mesh="partial"}', values: 1x6}
      - {series: 'zt_controlplane_has_leader{instance="7", mesh="partial"}', values: 0x6}
    promql_expr_test:
      - expr: ALERTS{alertname="ZtmeshNoLeader", alertstate="firing"}
        eval_time: 2m
        exp_samples: []
      - expr: ALERTS{alertname="ZtmeshNoLeader", alertstate="firing"}
        eval_time: 3m
        exp_samples:
          - {labels: 'ALERTS{alertname="ZtmeshNoLeader", alertstate="firing", severity="critical", mesh="lost"}', value: 1}
      - expr: ALERTS{alertname="ZtmeshNoLeader", alertstate="firing"}
        eval_time: 6m
        exp_samples: []

  - name: A server stays unreachable, while a server of another mesh only restarts
    interval: 1m
    input_series:
      - {series: 'zt_controlplane_unreachable_servers{instance="1", mesh="shop", role="voter"}', values: 0 1x10}
      - {series: 'zt_controlplane_unreachable_servers{instance="2", mesh="shop", role="voter"}', values: 0 1x10}
      - {series: 'zt_controlplane_unreachable_servers{instance="3", mesh="bank", role="voter"}', values: 0 1 1 0x8}
    promql_expr_test:
      - expr: ALERTS{alertname="ZtmeshServerUnreachable", alertstate="firing"}
        eval_time: 3m
        exp_samples: []
      - expr: ALERTS{alertname="ZtmeshServerUnreachable", alertstate="firing"}
        eval_time: 6m
        exp_samples:
          - {labels: 'ALERTS{alertname="ZtmeshServerUnreachable", alertstate="firing", severity="warning", mesh="shop", role="voter"}', value: 1}

  - name: The state diverges
    interval: 1m
    input_series:
      - {series: 'zt_controlplane_state_differs{instance="bad"}', values: 0 1 0}
      - {series: 'zt_controlplane_state_differs{instance="good"}', values: 0x2}
    promql_expr_test:
      - expr: ALERTS{alertname="ZtmeshStateDiverged", alertstate="firing"}
        eval_time: 0m
        exp_samples: []
      - expr: ALERTS{alertname="ZtmeshStateDiverged", alertstate="firing"}
        eval_time: 1m
        exp_samples:
          - {labels: 'ALERTS{alertname="ZtmeshStateDiverged", alertstate="firing", severity="critical", instance="bad"}', value: 1}
      - expr: ALERTS{alertname="ZtmeshStateDiverged", alertstate="firing"}
        eval_time: 2m
        exp_samples: []

  - name: A revision cannot be compiled
    interval: 1m
    input_series:
      - {series: 'zt_controlplane_stuck{instance="bad"}', values: 0 1 0}
      - {series: 'zt_controlplane_stuck{instance="good"}', values: 0x2}
    promql_expr_test:
      - expr: ALERTS{alertname="ZtmeshRevisionStuck", alertstate="firing"}
        eval_time: 0m
        exp_samples: []
      - expr: ALERTS{alertname="ZtmeshRevisionStuck", alertstate="firing"}
        eval_time: 1m
        exp_samples:
          - {labels: 'ALERTS{alertname="ZtmeshRevisionStuck", alertstate="firing", severity="critical", instance="bad"}', value: 1}
      - expr: ALERTS{alertname="ZtmeshRevisionStuck", alertstate="firing"}
        eval_time: 2m
        exp_samples: []

  - name: A clock is ahead, while another has one bad measurement
    interval: 1m
    input_series:
      - {series: 'zt_controlplane_clock_skew_seconds{instance="bad"}', values: 0 -45 -45 0}
      - {series: 'zt_controlplane_clock_skew_seconds{instance="good"}', values: 0 45 20 20}
    promql_expr_test:
      - expr: ALERTS{alertname="ZtmeshClockSkew", alertstate="firing"}
        eval_time: 1m
        exp_samples: []
      - expr: ALERTS{alertname="ZtmeshClockSkew", alertstate="firing"}
        eval_time: 2m
        exp_samples:
          - {labels: 'ALERTS{alertname="ZtmeshClockSkew", alertstate="firing", severity="warning", instance="bad"}', value: 1}
      - expr: ALERTS{alertname="ZtmeshClockSkew", alertstate="firing"}
        eval_time: 3m
        exp_samples: []

  - name: The status has warnings
    interval: 1m
    input_series:
      - {series: 'zt_api_status_warnings{instance="1", mesh="shop", code="quota"}', values: 1x20}
      - {series: 'zt_api_status_warnings{instance="2", mesh="shop", code="quota"}', values: 1x20}
      - {series: 'zt_api_status_warnings{instance="1", mesh="shop", code="unusable-ca"}', values: 0x20}
      - {series: 'zt_api_status_warnings{instance="1", mesh="shop", code="routing-by-name"}', values: 1x20}
      - {series: 'zt_api_status_warnings{instance="1", mesh="shop", code="root-expires"}', values: 1x20}
    promql_expr_test:
      - expr: ALERTS{alertname="ZtmeshStatusWarning", alertstate="firing"}
        eval_time: 14m
        exp_samples: []
      - expr: ALERTS{alertname="ZtmeshStatusWarning", alertstate="firing"}
        eval_time: 15m
        exp_samples:
          - {labels: 'ALERTS{alertname="ZtmeshStatusWarning", alertstate="firing", severity="warning", mesh="shop", code="quota"}', value: 1}

  - name: A grant that is in use expires in three days, and is then replaced
    interval: 1m
    input_series:
      - {series: 'zt_api_access_expiry_timestamp_seconds{instance="1", mesh="shop", kind="Grant"}', values: 259200x19 Inf Inf Inf}
      - {series: 'zt_api_access_expiry_timestamp_seconds{instance="2", mesh="shop", kind="Grant"}', values: 259200x19 Inf Inf Inf}
      - {series: 'zt_api_access_expiry_timestamp_seconds{instance="1", mesh="shop", kind="Exception"}', values: Inf Inf Inf Inf Inf Inf Inf Inf Inf Inf Inf Inf Inf Inf Inf Inf}
      - {series: 'zt_api_status_warnings{instance="1", mesh="shop", code="grant-expires"}', values: 1x19 0x2}
    promql_expr_test:
      - expr: ALERTS{alertname=~"ZtmeshAccessExpiring|ZtmeshStatusWarning", alertstate="firing"}
        eval_time: 14m
        exp_samples: []
      - expr: ALERTS{alertname=~"ZtmeshAccessExpiring|ZtmeshStatusWarning", alertstate="firing"}
        eval_time: 15m
        exp_samples:
          - {labels: 'ALERTS{alertname="ZtmeshAccessExpiring", alertstate="firing", severity="warning", mesh="shop", kind="Grant"}', value: 1}
      - expr: ALERTS{alertname=~"ZtmeshAccessExpiring|ZtmeshStatusWarning", alertstate="firing"}
        eval_time: 21m
        exp_samples: []

  - name: A gateway's certificate is not renewed, and expires
    interval: 1m
    input_series:
      - {series: 'zt_api_status_warnings{instance="1", mesh="shop", code="certificate-renewal"}', values: 1x9 0x30}
      - {series: 'zt_api_status_warnings{instance="1", mesh="shop", code="certificate-expiring"}', values: 0x9 1x19 0x10}
      - {series: 'zt_api_status_warnings{instance="1", mesh="shop", code="certificate-expired"}', values: 0x29 1x10}
      - {series: 'zt_api_status_warnings{instance="1", mesh="new", code="certificate-missing"}', values: 1x3 0x36}
    promql_expr_test:
      - expr: ALERTS{alertname=~"ZtmeshGateway.*|ZtmeshStatusWarning", alertstate="firing"}
        eval_time: 5m
        exp_samples: []
      - expr: ALERTS{alertname=~"ZtmeshGateway.*|ZtmeshStatusWarning", alertstate="firing"}
        eval_time: 15m
        exp_samples: &needsRenewal
          - {labels: 'ALERTS{alertname="ZtmeshGatewayCertificateExpiring", alertstate="firing", severity="warning", mesh="shop"}', value: 1}
      - expr: ALERTS{alertname=~"ZtmeshGateway.*|ZtmeshStatusWarning", alertstate="firing"}
        eval_time: 29m
        exp_samples: *needsRenewal
      - expr: ALERTS{alertname=~"ZtmeshGateway.*|ZtmeshStatusWarning", alertstate="firing"}
        eval_time: 35m
        exp_samples:
          - {labels: 'ALERTS{alertname="ZtmeshGatewayCertificateUnusable", alertstate="firing", severity="critical", mesh="shop"}', value: 1}

  - name: A canary stops while it has a weight, and the canary of another mesh only restarts
    interval: 1m
    input_series:
      - {series: 'zt_api_status_warnings{instance="1", mesh="shop", code="backend-empty"}', values: 1x20}
      - {series: 'zt_api_status_warnings{instance="1", mesh="bank", code="backend-empty"}', values: 0 1 0x18}
    promql_expr_test:
      - expr: ALERTS{alertname=~"ZtmeshRoute.*|ZtmeshStatusWarning", alertstate="firing"}
        eval_time: 2m
        exp_samples: &emptyBackend
          - {labels: 'ALERTS{alertname="ZtmeshRouteBackendEmpty", alertstate="firing", severity="critical", mesh="shop"}', value: 1}
      - expr: ALERTS{alertname=~"ZtmeshRoute.*|ZtmeshStatusWarning", alertstate="firing"}
        eval_time: 20m
        exp_samples: *emptyBackend

  - name: A disk fills up
    interval: 1m
    input_series:
      - {series: 'zt_store_disk_full_ratio{instance="bad"}', values: 0 1 0}
      - {series: 'zt_store_disk_full_ratio{instance="good"}', values: 0x2}
    promql_expr_test:
      - expr: ALERTS{alertname="ZtmeshDiskFull", alertstate="firing"}
        eval_time: 0m
        exp_samples: []
      - expr: ALERTS{alertname="ZtmeshDiskFull", alertstate="firing"}
        eval_time: 1m
        exp_samples:
          - {labels: 'ALERTS{alertname="ZtmeshDiskFull", alertstate="firing", severity="critical", instance="bad"}', value: 1}
      - expr: ALERTS{alertname="ZtmeshDiskFull", alertstate="firing"}
        eval_time: 2m
        exp_samples: []

  - name: Integrity checks stop, while a server of an earlier version has not had its first check
    interval: 1m
    input_series:
      - {series: 'zt_store_scrubbed_timestamp_seconds{instance="bad"}', values: 1x185}
      - {series: 'zt_store_scrubbed_timestamp_seconds{instance="good"}', values: 1x60 3600x125}
      - {series: 'zt_store_scrubbed_timestamp_seconds{instance="old"}', values: 0x185}
    promql_expr_test:
      - expr: ALERTS{alertname="ZtmeshIntegrityCheckOverdue", alertstate="firing"}
        eval_time: 3h
        exp_samples: []
      - expr: ALERTS{alertname="ZtmeshIntegrityCheckOverdue", alertstate="firing"}
        eval_time: 3h1m
        exp_samples:
          - {labels: 'ALERTS{alertname="ZtmeshIntegrityCheckOverdue", alertstate="firing", severity="warning", instance="bad"}', value: 1}

  - name: Decision records cannot be written
    interval: 1m
    input_series:
      - {series: 'zt_records_failing{instance="bad"}', values: 1x6}
      - {series: 'zt_records_failing{instance="good"}', values: 1 1 0x4}
    promql_expr_test:
      - expr: ALERTS{alertname="ZtmeshDecisionRecordsFailing", alertstate="firing"}
        eval_time: 4m
        exp_samples: []
      - expr: ALERTS{alertname="ZtmeshDecisionRecordsFailing", alertstate="firing"}
        eval_time: 5m
        exp_samples:
          - {labels: 'ALERTS{alertname="ZtmeshDecisionRecordsFailing", alertstate="firing", severity="warning", instance="bad"}', value: 1}

  - name: The records of people cannot be written
    interval: 1m
    input_series:
      - {series: 'zt_records_people_failing{instance="bad"}', values: 1x6}
      - {series: 'zt_records_people_failing{instance="good"}', values: 1 1 0x4}
    promql_expr_test:
      - expr: ALERTS{alertname="ZtmeshPeopleRecordsFailing", alertstate="firing"}
        eval_time: 4m
        exp_samples: []
      - expr: ALERTS{alertname="ZtmeshPeopleRecordsFailing", alertstate="firing"}
        eval_time: 5m
        exp_samples:
          - {labels: 'ALERTS{alertname="ZtmeshPeopleRecordsFailing", alertstate="firing", severity="warning", instance="bad"}', value: 1}

  - name: The traffic history cannot be saved
    interval: 1m
    input_series:
      - {series: 'zt_meter_failing{instance="bad"}', values: 1x6}
      - {series: 'zt_meter_failing{instance="good"}', values: 1 1 0x4}
    promql_expr_test:
      - expr: ALERTS{alertname="ZtmeshTrafficHistoryFailing", alertstate="firing"}
        eval_time: 4m
        exp_samples: []
      - expr: ALERTS{alertname="ZtmeshTrafficHistoryFailing", alertstate="firing"}
        eval_time: 5m
        exp_samples:
          - {labels: 'ALERTS{alertname="ZtmeshTrafficHistoryFailing", alertstate="firing", severity="warning", instance="bad"}', value: 1}

  - name: Refusals are lost, while another server restarts
    interval: 1m
    input_series:
      - {series: 'zt_refusals_lost_total{instance="bad"}', values: 0 0 3x65}
      - {series: 'zt_refusals_lost_total{instance="good"}', values: 5 5 0x65}
    promql_expr_test:
      - expr: ALERTS{alertname="ZtmeshRefusalsLost", alertstate="firing"}
        eval_time: 1m
        exp_samples: []
      - expr: ALERTS{alertname="ZtmeshRefusalsLost", alertstate="firing"}
        eval_time: 2m
        exp_samples:
          - {labels: 'ALERTS{alertname="ZtmeshRefusalsLost", alertstate="firing", severity="warning", instance="bad"}', value: 1}
      - expr: ALERTS{alertname="ZtmeshRefusalsLost", alertstate="firing"}
        eval_time: 65m
        exp_samples: []

  - name: A root enters its last week during an upgrade, while a new server has no root yet
    interval: 1m
    input_series:
      - {series: 'zt_controlplane_info{job="a", instance="1", mesh="shop", version="1"}', values: 1}
      - {series: 'zt_controlplane_info{job="a", instance="1", mesh="shop", version="2"}', values: _ 1x4}
      - {series: 'zt_controlplane_info{job="a", instance="2", mesh="shop", version="1"}', values: 1x5}
      - {series: 'zt_controlplane_info{job="a", instance="3", mesh="bank", version="1"}', values: 1x5}
      - {series: 'zt_controlplane_info{job="a", instance="4", mesh="bank", version="1"}', values: 1x5}
      - {series: 'zt_api_root_expiry_timestamp_seconds{job="a", instance="1"}', values: 604900x5}
      - {series: 'zt_api_root_expiry_timestamp_seconds{job="a", instance="2"}', values: 604900x5}
      - {series: 'zt_api_root_expiry_timestamp_seconds{job="a", instance="3"}', values: 9000000x5}
    promql_expr_test:
      - expr: ALERTS{alertname="ZtmeshRootExpiring", alertstate="firing"}
        eval_time: 1m
        exp_samples: []
      - expr: ALERTS{alertname="ZtmeshRootExpiring", alertstate="firing"}
        eval_time: 2m
        exp_samples:
          - {labels: 'ALERTS{alertname="ZtmeshRootExpiring", alertstate="firing", severity="critical", mesh="shop"}', value: 1}

  - name: A bundle expires soon, while an automatic rotation completes
    interval: 1m
    input_series:
      - {series: 'zt_controlplane_info{job="a", instance="1", mesh="shop", version="1"}', values: 1x61}
      - {series: 'zt_api_root_warnings{job="a", instance="1", code="bundle-expires"}', values: 1x61}
      - {series: 'zt_api_root_warnings{job="a", instance="1", code="root-prepared"}', values: 1x5 0x55}
    promql_expr_test:
      - expr: ALERTS{alertname="ZtmeshRootWarning", alertstate="firing"}
        eval_time: 59m
        exp_samples: []
      - expr: ALERTS{alertname="ZtmeshRootWarning", alertstate="firing"}
        eval_time: 1h
        exp_samples:
          - {labels: 'ALERTS{alertname="ZtmeshRootWarning", alertstate="firing", severity="warning", mesh="shop", code="bundle-expires"}', value: 1}

  - name: Intermediates are overdue, about to be renewed, short-lived, and cut short by the root
    interval: 1m
    input_series:
      - {series: 'zt_controlplane_certificate_issued_timestamp_seconds{instance="overdue", certificate="intermediate"}', values: -504800x10}
      - {series: 'zt_controlplane_certificate_expiry_timestamp_seconds{instance="overdue", certificate="intermediate"}', values: 100000x10}
      - {series: 'zt_controlplane_certificate_issued_timestamp_seconds{instance="due", certificate="intermediate"}', values: -302400x10}
      - {series: 'zt_controlplane_certificate_expiry_timestamp_seconds{instance="due", certificate="intermediate"}', values: 302400x10}
      - {series: 'zt_controlplane_certificate_issued_timestamp_seconds{instance="short", certificate="intermediate"}', values: -43200x10}
      - {series: 'zt_controlplane_certificate_expiry_timestamp_seconds{instance="short", certificate="intermediate"}', values: 43200x10}
      - {series: 'zt_controlplane_certificate_issued_timestamp_seconds{instance="cut", certificate="intermediate"}', values: 0x10}
      - {series: 'zt_controlplane_certificate_expiry_timestamp_seconds{instance="cut", certificate="intermediate"}', values: 3000x10}
    promql_expr_test:
      - expr: ALERTS{alertname="ZtmeshServerCertificateExpiring", alertstate="firing"}
        eval_time: 4m
        exp_samples: []
      - expr: ALERTS{alertname="ZtmeshServerCertificateExpiring", alertstate="firing"}
        eval_time: 5m
        exp_samples:
          - {labels: 'ALERTS{alertname="ZtmeshServerCertificateExpiring", alertstate="firing", severity="critical", instance="overdue", certificate="intermediate"}', value: 1}
          - {labels: 'ALERTS{alertname="ZtmeshServerCertificateExpiring", alertstate="firing", severity="critical", instance="cut", certificate="intermediate"}', value: 1}

  - name: The servers report overdue instance certificates
    interval: 1m
    input_series:
      - {series: 'zt_api_expiring_certificates{instance="1", mesh="shop", workload="shop/web", certificate="instance"}', values: 0 1x3}
      - {series: 'zt_api_expiring_certificates{instance="2", mesh="shop", workload="shop/web", certificate="instance"}', values: 0 2x3}
      - {series: 'zt_api_expiring_certificates{instance="1", mesh="shop", workload="shop/db", certificate="instance"}', values: 0x4}
    promql_expr_test:
      - expr: ALERTS{alertname="ZtmeshInstanceCertificateExpiring", alertstate="firing"}
        eval_time: 1m
        exp_samples: []
      - expr: ALERTS{alertname="ZtmeshInstanceCertificateExpiring", alertstate="firing"}
        eval_time: 2m
        exp_samples:
          - {labels: 'ALERTS{alertname="ZtmeshInstanceCertificateExpiring", alertstate="firing", severity="critical", mesh="shop", workload="shop/web", certificate="instance"}', value: 1}

  - name: Two agents cannot renew, while others renew in time or have just vanished
    interval: 1m
    input_series:
      - {series: 'zt_agent_certificate_issued_timestamp_seconds{instance="1", workload="shop/web", certificate="workload"}', values: -5340x5}
      - {series: 'zt_agent_certificate_expiry_timestamp_seconds{instance="1", workload="shop/web", certificate="workload"}', values: 1920x5}
      - {series: 'zt_agent_certificate_issued_timestamp_seconds{instance="2", workload="shop/web", certificate="workload"}', values: -5340x5}
      - {series: 'zt_agent_certificate_expiry_timestamp_seconds{instance="2", workload="shop/web", certificate="workload"}', values: 1920x5}
      - {series: 'zt_agent_certificate_issued_timestamp_seconds{instance="3", workload="shop/db", certificate="workload"}', values: -3660x5}
      - {series: 'zt_agent_certificate_expiry_timestamp_seconds{instance="3", workload="shop/db", certificate="workload"}', values: 3600x5}
      - {series: 'zt_agent_certificate_issued_timestamp_seconds{instance="4", workload="shop/short", certificate="workload"}', values: -90+60x5}
      - {series: 'zt_agent_certificate_expiry_timestamp_seconds{instance="4", workload="shop/short", certificate="workload"}', values: 30+60x5}
      - {series: 'zt_agent_certificate_issued_timestamp_seconds{instance="5", workload="shop/vanished", certificate="workload"}', values: -60}
      - {series: 'zt_agent_certificate_expiry_timestamp_seconds{instance="5", workload="shop/vanished", certificate="workload"}', values: 60}
    promql_expr_test:
      - expr: ALERTS{alertname="ZtmeshInstanceCertificateExpiring", alertstate="firing"}
        eval_time: 3m
        exp_samples: []
      - expr: ALERTS{alertname="ZtmeshInstanceCertificateExpiring", alertstate="firing"}
        eval_time: 4m
        exp_samples:
          - {labels: 'ALERTS{alertname="ZtmeshInstanceCertificateExpiring", alertstate="firing", severity="critical", workload="shop/web", certificate="workload"}', value: 1}

  - name: The upstream CA stays down
    interval: 1m
    input_series:
      - {series: 'zt_controlplane_upstream_ca_up{instance="bad"}', values: 0x61}
      - {series: 'zt_controlplane_upstream_ca_up{instance="good"}', values: 0x30 1x30}
    promql_expr_test:
      - expr: ALERTS{alertname="ZtmeshUpstreamCADown", alertstate="firing"}
        eval_time: 59m
        exp_samples: []
      - expr: ALERTS{alertname="ZtmeshUpstreamCADown", alertstate="firing"}
        eval_time: 1h
        exp_samples:
          - {labels: 'ALERTS{alertname="ZtmeshUpstreamCADown", alertstate="firing", severity="warning", instance="bad"}', value: 1}

  - name: A server keeps the old key
    interval: 1m
    input_series:
      - {series: 'zt_controlplane_old_key{instance="bad"}', values: 1x61}
      - {series: 'zt_controlplane_old_key{instance="good"}', values: 1x5 0x55}
    promql_expr_test:
      - expr: ALERTS{alertname="ZtmeshOldKeyInUse", alertstate="firing"}
        eval_time: 59m
        exp_samples: []
      - expr: ALERTS{alertname="ZtmeshOldKeyInUse", alertstate="firing"}
        eval_time: 1h
        exp_samples:
          - {labels: 'ALERTS{alertname="ZtmeshOldKeyInUse", alertstate="firing", severity="warning", instance="bad"}', value: 1}

  - name: A bundle is not fetched, until the server stops being the leader
    interval: 1m
    input_series:
      - {series: 'zt_federation_fetched_timestamp_seconds{instance="bad", trust_domain="bank"}', values: -21500x2 stale}
      - {series: 'zt_federation_fetched_timestamp_seconds{instance="good", trust_domain="bank"}', values: 0x4}
    promql_expr_test:
      - expr: ALERTS{alertname="ZtmeshFederationBundleStale", alertstate="firing"}
        eval_time: 1m
        exp_samples: []
      - expr: ALERTS{alertname="ZtmeshFederationBundleStale", alertstate="firing"}
        eval_time: 2m
        exp_samples:
          - {labels: 'ALERTS{alertname="ZtmeshFederationBundleStale", alertstate="firing", severity="warning", instance="bad", trust_domain="bank"}', value: 1}
      - expr: ALERTS{alertname="ZtmeshFederationBundleStale", alertstate="firing"}
        eval_time: 3m
        exp_samples: []

  - name: A break-glass credential is used
    interval: 1m
    input_series:
      - {series: 'zt_api_break_glass_total{instance="bad"}', values: 0 0 1x10}
      - {series: 'zt_api_break_glass_total{instance="good"}', values: 4 4 0x10}
    promql_expr_test:
      - expr: ALERTS{alertname="ZtmeshBreakGlassUsed", alertstate="firing"}
        eval_time: 1m
        exp_samples: []
      - expr: ALERTS{alertname="ZtmeshBreakGlassUsed", alertstate="firing"}
        eval_time: 2m
        exp_samples:
          - {labels: 'ALERTS{alertname="ZtmeshBreakGlassUsed", alertstate="firing", severity="critical", instance="bad"}', value: 1}
      - expr: ALERTS{alertname="ZtmeshBreakGlassUsed", alertstate="firing"}
        eval_time: 10m
        exp_samples: []

  - name: A server loses Kubernetes, while another is only starting
    interval: 1m
    input_series:
      - {series: 'zt_kubernetes_connected{instance="bad", cluster="east"}', values: 1 0x6}
      - {series: 'zt_kubernetes_connected{instance="good", cluster="east"}', values: 0 1x6}
    promql_expr_test:
      - expr: ALERTS{alertname="ZtmeshKubernetesDisconnected", alertstate="firing"}
        eval_time: 5m
        exp_samples: []
      - expr: ALERTS{alertname="ZtmeshKubernetesDisconnected", alertstate="firing"}
        eval_time: 6m
        exp_samples:
          - {labels: 'ALERTS{alertname="ZtmeshKubernetesDisconnected", alertstate="firing", severity="warning", instance="bad", cluster="east"}', value: 1}

  - name: SPIRE has problems
    interval: 1m
    input_series:
      - {series: 'zt_spire_problems{instance="bad"}', values: 2x11}
      - {series: 'zt_spire_problems{instance="good"}', values: 2 0x10}
    promql_expr_test:
      - expr: ALERTS{alertname="ZtmeshSPIREProblems", alertstate="firing"}
        eval_time: 9m
        exp_samples: []
      - expr: ALERTS{alertname="ZtmeshSPIREProblems", alertstate="firing"}
        eval_time: 10m
        exp_samples:
          - {labels: 'ALERTS{alertname="ZtmeshSPIREProblems", alertstate="firing", severity="warning", instance="bad"}', value: 1}

  - name: A host resolves to a reserved address
    interval: 1m
    input_series:
      - {series: 'zt_controlplane_refused_addresses_total{instance="bad"}', values: 0 0 1 2}
      - {series: 'zt_controlplane_refused_addresses_total{instance="good"}', values: 7x3}
    promql_expr_test:
      - expr: ALERTS{alertname="ZtmeshReservedAddress", alertstate="firing"}
        eval_time: 1m
        exp_samples: []
      - expr: ALERTS{alertname="ZtmeshReservedAddress", alertstate="firing"}
        eval_time: 2m
        exp_samples:
          - {labels: 'ALERTS{alertname="ZtmeshReservedAddress", alertstate="firing", severity="warning", instance="bad"}', value: 1}

  - name: A proxy keeps rejecting its configuration
    interval: 1m
    input_series:
      - {series: 'zt_serve_refusing_proxies{instance="bad"}', values: 0 1 1 0}
      - {series: 'zt_serve_refusing_proxies{instance="good"}', values: 0 1 0 0}
    promql_expr_test:
      - expr: ALERTS{alertname="ZtmeshProxyRejectsConfiguration", alertstate="firing"}
        eval_time: 1m
        exp_samples: []
      - expr: ALERTS{alertname="ZtmeshProxyRejectsConfiguration", alertstate="firing"}
        eval_time: 2m
        exp_samples:
          - {labels: 'ALERTS{alertname="ZtmeshProxyRejectsConfiguration", alertstate="firing", severity="critical", instance="bad"}', value: 1}
      - expr: ALERTS{alertname="ZtmeshProxyRejectsConfiguration", alertstate="firing"}
        eval_time: 3m
        exp_samples: []

  - name: Services lose their instances, are deleted, or are cut off from only one server
    interval: 1m
    input_series:
      - {series: 'zt_api_service_instances{instance="1", mesh="shop", service="down", grouped="false", state="registered"}', values: 1x12}
      - {series: 'zt_api_service_instances{instance="1", mesh="shop", service="down", grouped="false", state="ready"}', values: 1 0x9 1}
      - {series: 'zt_api_service_instances{instance="3", mesh="bank", service="down", grouped="false", state="registered"}', values: 1x12}
      - {series: 'zt_api_service_instances{instance="3", mesh="bank", service="down", grouped="false", state="ready"}', values: 1x12}
      - {series: 'zt_api_service_instances{instance="1", mesh="shop", service="deregistered", grouped="false", state="registered"}', values: 1 0x9 1}
      - {series: 'zt_api_service_instances{instance="1", mesh="shop", service="deregistered", grouped="false", state="ready"}', values: 1 0x9 1}
      - {series: 'zt_api_service_instances{instance="1", mesh="shop", service="deleted", grouped="false", state="registered"}', values: 1 1 stale}
      - {series: 'zt_api_service_instances{instance="1", mesh="shop", service="deleted", grouped="false", state="ready"}', values: 1 0 stale}
      - {series: 'zt_api_service_instances{instance="1", mesh="shop", service="restarted", grouped="false", state="registered"}', values: 1x12}
      - {series: 'zt_api_service_instances{instance="1", mesh="shop", service="restarted", grouped="false", state="ready"}', values: 1 0 0 1x9}
      - {series: 'zt_api_service_instances{instance="1", mesh="shop", service="partial", grouped="false", state="registered"}', values: 1x12}
      - {series: 'zt_api_service_instances{instance="1", mesh="shop", service="partial", grouped="false", state="ready"}', values: 1 0x11}
      - {series: 'zt_api_service_instances{instance="2", mesh="shop", service="partial", grouped="false", state="registered"}', values: 1x12}
      - {series: 'zt_api_service_instances{instance="2", mesh="shop", service="partial", grouped="false", state="ready"}', values: 1x12}
      - {series: 'zt_api_service_instances{instance="1", mesh="shop", service="green", grouped="true", state="registered"}', values: 1x12}
      - {series: 'zt_api_service_instances{instance="1", mesh="shop", service="green", grouped="true", state="ready"}', values: 1 0x11}
    promql_expr_test:
      - expr: ALERTS{alertname="ZtmeshServiceWithoutInstances", alertstate="firing"}
        eval_time: 5m
        exp_samples: []
      - expr: ALERTS{alertname="ZtmeshServiceWithoutInstances", alertstate="firing"}
        eval_time: 6m
        exp_samples:
          - {labels: 'ALERTS{alertname="ZtmeshServiceWithoutInstances", alertstate="firing", severity="warning", mesh="shop", service="down"}', value: 1}
          - {labels: 'ALERTS{alertname="ZtmeshServiceWithoutInstances", alertstate="firing", severity="warning", mesh="shop", service="deregistered"}', value: 1}
      - expr: ALERTS{alertname="ZtmeshServiceWithoutInstances", alertstate="firing"}
        eval_time: 11m
        exp_samples: []

  - name: A new service never gets an instance
    interval: 1m
    input_series:
      - {series: 'zt_api_service_instances{instance="1", mesh="shop", service="new", grouped="false", state="registered"}', values: 0x70}
      - {series: 'zt_api_service_instances{instance="1", mesh="shop", service="new", grouped="false", state="ready"}', values: 0x70}
    promql_expr_test:
      - expr: ALERTS{alertname="ZtmeshServiceWithoutInstances", alertstate="firing"}
        eval_time: 1h
        exp_samples: []
      - expr: ALERTS{alertname="ZtmeshServiceWithoutInstances", alertstate="firing"}
        eval_time: 66m
        exp_samples:
          - {labels: 'ALERTS{alertname="ZtmeshServiceWithoutInstances", alertstate="firing", severity="warning", mesh="shop", service="new"}', value: 1}

  - name: Many requests fail, compared with a few errors, client errors, denials and a restart
    interval: 1m
    input_series:
      - {series: 'zt_traffic_requests_total{instance="1", mesh="shop", service="bad", outcome="success"}', values: 0+600x30}
      - {series: 'zt_traffic_requests_total{instance="2", mesh="shop", service="bad", outcome="server_error"}', values: _x5 60+60x10 660x15}
      - {series: 'zt_traffic_requests_total{instance="3", mesh="bank", service="bad", outcome="success"}', values: 0+90000x30}
      - {series: 'zt_traffic_requests_total{instance="1", mesh="shop", service="busy", outcome="success"}', values: 0+6000x30}
      - {series: 'zt_traffic_requests_total{instance="1", mesh="shop", service="busy", outcome="server_error"}', values: 0+60x30}
      - {series: 'zt_traffic_requests_total{instance="1", mesh="shop", service="idle", outcome="server_error"}', values: 0+1x30}
      - {series: 'zt_traffic_requests_total{instance="1", mesh="shop", service="rejecting", outcome="client_error"}', values: 0+600x30}
      - {series: 'zt_traffic_requests_total{instance="1", mesh="shop", service="rejecting", outcome="denied"}', values: 0+600x30}
      - {series: 'zt_traffic_requests_total{instance="1", mesh="shop", service="restarted", outcome="success"}', values: 0+600x5 0+600x24}
      - {series: 'zt_traffic_requests_total{instance="1", mesh="shop", service="restarted", outcome="server_error"}', values: 900x5 0x24}
    promql_expr_test:
      - expr: ALERTS{alertname="ZtmeshHighErrorRate", alertstate="firing"}
        eval_time: 8m
        exp_samples: []
      - expr: ALERTS{alertname="ZtmeshHighErrorRate", alertstate="firing"}
        eval_time: 14m
        exp_samples:
          - {labels: 'ALERTS{alertname="ZtmeshHighErrorRate", alertstate="firing", severity="warning", mesh="shop", service="bad", traffic="requests"}', value: 1}
      - expr: ALERTS{alertname="ZtmeshHighErrorRate", alertstate="firing"}
        eval_time: 25m
        exp_samples: []

  - name: Denied requests begin
    interval: 1m
    input_series:
      - {series: 'zt_traffic_requests_total{instance="1", mesh="shop", service="new", outcome="denied"}', values: _x5 60+60x10 660x15}
      - {series: 'zt_traffic_requests_total{instance="1", mesh="shop", service="new", outcome="success"}', values: 0+90000x30}
      - {series: 'zt_traffic_requests_total{instance="1", mesh="shop", service="few", outcome="denied"}', values: 0+1x30}
      - {series: 'zt_traffic_requests_total{instance="1", mesh="shop", service="allowed", outcome="success"}', values: 0+600x30}
    promql_expr_test:
      - expr: ALERTS{alertname="ZtmeshDenialsRising", alertstate="firing"}
        eval_time: 8m
        exp_samples: []
      - expr: ALERTS{alertname="ZtmeshDenialsRising", alertstate="firing"}
        eval_time: 14m
        exp_samples:
          - {labels: 'ALERTS{alertname="ZtmeshDenialsRising", alertstate="firing", severity="warning", mesh="shop", service="new", traffic="requests"}', value: 1}
      - expr: ALERTS{alertname="ZtmeshDenialsRising", alertstate="firing"}
        eval_time: 25m
        exp_samples: []

  - name: Many connections fail, compared with a few errors, client errors, denials and a restart
    interval: 1m
    input_series:
      - {series: 'zt_traffic_connections_total{instance="1", mesh="shop", service="bad", outcome="success"}', values: 0+600x30}
      - {series: 'zt_traffic_connections_total{instance="2", mesh="shop", service="bad", outcome="server_error"}', values: _x5 60+60x10 660x15}
      - {series: 'zt_traffic_connections_total{instance="3", mesh="bank", service="bad", outcome="success"}', values: 0+90000x30}
      - {series: 'zt_traffic_connections_total{instance="1", mesh="shop", service="busy", outcome="success"}', values: 0+6000x30}
      - {series: 'zt_traffic_connections_total{instance="1", mesh="shop", service="busy", outcome="server_error"}', values: 0+60x30}
      - {series: 'zt_traffic_connections_total{instance="1", mesh="shop", service="idle", outcome="server_error"}', values: 0+1x30}
      - {series: 'zt_traffic_connections_total{instance="1", mesh="shop", service="rejecting", outcome="client_error"}', values: 0+600x30}
      - {series: 'zt_traffic_connections_total{instance="1", mesh="shop", service="rejecting", outcome="denied"}', values: 0+600x30}
      - {series: 'zt_traffic_connections_total{instance="1", mesh="shop", service="restarted", outcome="success"}', values: 0+600x5 0+600x24}
      - {series: 'zt_traffic_connections_total{instance="1", mesh="shop", service="restarted", outcome="server_error"}', values: 900x5 0x24}
    promql_expr_test:
      - expr: ALERTS{alertname="ZtmeshHighErrorRate", alertstate="firing"}
        eval_time: 8m
        exp_samples: []
      - expr: ALERTS{alertname="ZtmeshHighErrorRate", alertstate="firing"}
        eval_time: 14m
        exp_samples:
          - {labels: 'ALERTS{alertname="ZtmeshHighErrorRate", alertstate="firing", severity="warning", mesh="shop", service="bad", traffic="connections"}', value: 1}
      - expr: ALERTS{alertname="ZtmeshHighErrorRate", alertstate="firing"}
        eval_time: 25m
        exp_samples: []

  - name: Denied connections begin
    interval: 1m
    input_series:
      - {series: 'zt_traffic_connections_total{instance="1", mesh="shop", service="new", outcome="denied"}', values: _x5 60+60x10 660x15}
      - {series: 'zt_traffic_connections_total{instance="1", mesh="shop", service="new", outcome="success"}', values: 0+90000x30}
      - {series: 'zt_traffic_connections_total{instance="1", mesh="shop", service="few", outcome="denied"}', values: 0+1x30}
      - {series: 'zt_traffic_connections_total{instance="1", mesh="shop", service="allowed", outcome="success"}', values: 0+600x30}
    promql_expr_test:
      - expr: ALERTS{alertname="ZtmeshDenialsRising", alertstate="firing"}
        eval_time: 8m
        exp_samples: []
      - expr: ALERTS{alertname="ZtmeshDenialsRising", alertstate="firing"}
        eval_time: 14m
        exp_samples:
          - {labels: 'ALERTS{alertname="ZtmeshDenialsRising", alertstate="firing", severity="warning", mesh="shop", service="new", traffic="connections"}', value: 1}
      - expr: ALERTS{alertname="ZtmeshDenialsRising", alertstate="firing"}
        eval_time: 25m
        exp_samples: []

  - name: Denials multiply, while another service has steady denials
    interval: 1m
    input_series:
      - {series: 'zt_traffic_requests_total{instance="1", mesh="shop", service="rising", outcome="denied"}', values: 0+60x240 15000+600x10}
      - {series: 'zt_traffic_requests_total{instance="1", mesh="shop", service="steady", outcome="denied"}', values: 0+600x251}
    promql_expr_test:
      - expr: ALERTS{alertname="ZtmeshDenialsRising", alertstate="firing"}
        eval_time: 4h
        exp_samples: []
      - expr: ALERTS{alertname="ZtmeshDenialsRising", alertstate="firing"}
        eval_time: 4h10m
        exp_samples:
          - {labels: 'ALERTS{alertname="ZtmeshDenialsRising", alertstate="firing", severity="warning", mesh="shop", service="rising", traffic="requests"}', value: 1}

  - name: Workloads reach their limit again and for the first time, while an old series lingers
    interval: 1m
    input_series:
      - {series: 'zt_store_is_leader{job="a", instance="1"}', values: 1x20}
      - {series: 'zt_decisions_too_many_total{job="a", instance="1", workload="again"}', values: 3x9 4x10}
      - {series: 'zt_decisions_too_many_total{job="a", instance="1", workload="first"}', values: _x10 2x10}
      - {series: 'zt_decisions_too_many_total{job="a", instance="1", workload="old"}', values: 9x20}
    promql_expr_test:
      - expr: ALERTS{alertname="ZtmeshConnectionLimitReached", alertstate="firing"}
        eval_time: 1m
        exp_samples: []
      - expr: ALERTS{alertname="ZtmeshConnectionLimitReached", alertstate="firing"}
        eval_time: 10m
        exp_samples:
          - {labels: 'ALERTS{alertname="ZtmeshConnectionLimitReached", alertstate="firing", severity="warning", job="a", instance="1", workload="again"}', value: 1}
          - {labels: 'ALERTS{alertname="ZtmeshConnectionLimitReached", alertstate="firing", severity="warning", job="a", instance="1", workload="first"}', value: 1}
      - expr: ALERTS{alertname="ZtmeshConnectionLimitReached", alertstate="firing"}
        eval_time: 18m
        exp_samples: []

  - name: The traffic port of one server is not scraped, and another server has no such port
    interval: 1m
    input_series:
      - {series: 'zt_controlplane_traffic_metrics_enabled{server="missed"}', values: 1x11}
      - {series: 'zt_controlplane_traffic_metrics_enabled{server="scraped"}', values: 1x11}
      - {series: 'zt_controlplane_traffic_metrics_enabled{server="off"}', values: 0x11}
      - {series: 'zt_traffic_info{job="b", server="scraped"}', values: 1x11}
    promql_expr_test:
      - expr: ALERTS{alertname="ZtmeshTrafficMetricsNotScraped", alertstate="firing"}
        eval_time: 9m
        exp_samples: []
      - expr: ALERTS{alertname="ZtmeshTrafficMetricsNotScraped", alertstate="firing"}
        eval_time: 10m
        exp_samples:
          - {labels: 'ALERTS{alertname="ZtmeshTrafficMetricsNotScraped", alertstate="firing", severity="warning", server="missed"}', value: 1}
