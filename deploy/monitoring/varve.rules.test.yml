# Run with `promtool test rules varve.rules.test.yml`. Each test lists all alerts that fire, so
# one alert too many fails it. The cluster `a` meets a condition, and `b` just misses it.
rule_files: [varve.rules.yml]
evaluation_interval: 30s

tests:
  - name: no target
    interval: 1m
    promql_expr_test:
      - expr: &firing count without (alertstate) (ALERTS{alertstate="firing"})
        eval_time: 9m30s
        exp_samples: []
      - expr: *firing
        eval_time: 10m
        exp_samples:
          - labels: '{alertname="VarveNotScraped", severity="warning", job="varve"}'
            value: 1

  - name: all nodes are down
    interval: 1m
    input_series:
      - series: up{job="varve", varve_cluster="a", instance="a1"}
        values: 0x60
      - series: up{job="varve", varve_cluster="a", instance="a2"}
        values: 0x60
      - series: up{job="varve", varve_cluster="b", instance="b1"}
        values: 0 0 1x60
    promql_expr_test:
      - {expr: *firing, eval_time: 1m30s, exp_samples: []}
      - expr: *firing
        eval_time: 2m
        exp_samples:
          - labels: '{alertname="VarveAway", severity="critical", varve_cluster="a"}'
            value: 1

  - name: the pods in one of two namespaces are gone
    interval: 1m
    input_series:
      - series: up{job="varve", varve_cluster="a", instance="a1", namespace="x", pod="db-0"}
        values: 1 stale
      - series: up{job="varve", varve_cluster="a", instance="a1", namespace="y", pod="db-0"}
        values: 1x70
    promql_expr_test:
      - {expr: *firing, eval_time: 2m30s, exp_samples: []}
      - expr: *firing
        eval_time: 3m
        exp_samples:
          - labels: '{alertname="VarveAway", severity="critical", varve_cluster="a", namespace="x"}'
            value: 1
      - {expr: *firing, eval_time: 62m, exp_samples: []}

  - name: a node is down
    interval: 1m
    input_series:
      - &a1
        series: up{job="varve", varve_cluster="a", instance="a1"}
        values: 1x60
      - &a2
        series: up{job="varve", varve_cluster="a", instance="a2"}
        values: 1x60
      - series: up{job="varve", varve_cluster="a", instance="a3"}
        values: 0x60
      - series: varve_problem{job="varve", varve_cluster="a", instance="a1",
          process="control-plane", code="node-missing", subject="db3"}
        values: 1x60
      - series: varve_problem{job="varve", varve_cluster="a", instance="a2",
          process="control-plane", code="node-missing", subject="db3"}
        values: 1x60
    promql_expr_test:
      - {expr: *firing, eval_time: 4m30s, exp_samples: []}
      - expr: *firing
        eval_time: 5m
        exp_samples:
          - labels: '{alertname="VarveNodeMissing", severity="warning", varve_cluster="a",
              subject="db3"}'
            value: 1

  - name: a node is cut off, and the others commit
    interval: 1m
    input_series:
      - *a1
      - *a2
      - &a3
        series: up{job="varve", varve_cluster="a", instance="a3"}
        values: 1x60
      - series: varve_problem{job="varve", varve_cluster="a", instance="a1",
          process="control-plane", code="node-missing", subject="db3"}
        values: 1x60
      - series: varve_problem{job="varve", varve_cluster="a", instance="a2",
          process="control-plane", code="node-missing", subject="db3"}
        values: 1x60
      - series: varve_problem{job="varve", varve_cluster="a", instance="a3",
          process="control-plane", code="node-missing", subject="db1"}
        values: 1x60
      - series: varve_problem{job="varve", varve_cluster="a", instance="a3",
          process="control-plane", code="node-missing", subject="db2"}
        values: 1x60
      - series: varve_problem{job="varve", varve_cluster="a", instance="a3",
          process="control-plane", code="no-quorum", subject="nodes"}
        values: 1x60
    promql_expr_test:
      - expr: *firing
        eval_time: 5m
        exp_samples:
          - labels: '{alertname="VarveNodeMissing", severity="warning", varve_cluster="a",
              subject="db3"}'
            value: 1

  - name: only Prometheus misses a node
    interval: 1m
    input_series:
      - *a1
      - series: up{job="varve", varve_cluster="a", instance="a2"}
        values: 0x60
      - &b1
        series: up{job="varve", varve_cluster="b", instance="b1"}
        values: 1x60
      - series: varve_problem{job="varve", varve_cluster="b", instance="b1",
          process="control-plane", code="node-missing", subject="db2"}
        values: 1x2 stale
    promql_expr_test:
      - {expr: *firing, eval_time: 4m30s, exp_samples: []}
      - expr: *firing
        eval_time: 5m
        exp_samples:
          - labels: '{alertname="VarveNodeNotScraped", severity="warning", varve_cluster="a",
              job="varve", instance="a2"}'
            value: 1

  - name: the commits of two endpoints wait
    interval: 1m
    input_series:
      - *a1
      - *a2
      - series: varve_problem{job="varve", varve_cluster="a", instance="a1",
          process="control-plane", code="no-quorum", subject="endpoint-main on db1"}
        values: 1x60
      - series: varve_problem{job="varve", varve_cluster="a", instance="a2",
          process="control-plane", code="no-quorum", subject="endpoint-main on db1"}
        values: 1x60
      - series: varve_problem{job="varve", varve_cluster="a", instance="a2",
          process="control-plane", code="no-quorum", subject="endpoint-test on db2"}
        values: 1x60
      - series: varve_problem{job="varve", varve_cluster="a", instance="a1",
          process="control-plane", code="waiting", subject="endpoint-main on db1"}
        values: 1x60
    promql_expr_test:
      - {expr: *firing, eval_time: 0s, exp_samples: []}
      - expr: *firing
        eval_time: 30s
        exp_samples:
          - labels: '{alertname="VarveCommitsWait", severity="critical", varve_cluster="a",
              code="no-quorum"}'
            value: 1
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - labels: '{alertname="VarveCommitsWait", severity="critical", varve_cluster="a",
              code="no-quorum"}'
            value: 1

  - name: no node reaches a majority
    interval: 1m
    input_series:
      - *a1
      - *a2
      - series: varve_problem{job="varve", varve_cluster="a", instance="a1",
          process="control-plane", code="no-quorum", subject="nodes"}
        values: 1x60
      - series: varve_problem{job="varve", varve_cluster="a", instance="a2",
          process="control-plane", code="no-quorum", subject="nodes"}
        values: 1x60
      - *b1
      - &b2
        series: up{job="varve", varve_cluster="b", instance="b2"}
        values: 1x60
      - series: varve_problem{job="varve", varve_cluster="b", instance="b1",
          process="control-plane", code="no-quorum", subject="nodes"}
        values: 1x60
    promql_expr_test:
      - expr: *firing
        eval_time: 30s
        exp_samples:
          - labels: '{alertname="VarveCommitsWait", severity="critical", varve_cluster="a",
              code="no-quorum"}'
            value: 1

  - name: the pageserver is away
    interval: 1m
    input_series:
      - *a1
      - *a2
      - series: varve_problem{job="varve", varve_cluster="a", instance="a1",
          process="control-plane", code="pageserver-away", subject="endpoint-main on db1"}
        values: 1x60
      - series: varve_problem{job="varve", varve_cluster="a", instance="a2",
          process="control-plane", code="pageserver-away", subject="endpoint-test on db2"}
        values: 1x60
    promql_expr_test:
      - {expr: *firing, eval_time: 30s, exp_samples: []}
      - expr: *firing
        eval_time: 1m
        exp_samples:
          - labels: '{alertname="VarvePageserverAway", severity="critical", varve_cluster="a"}'
            value: 1
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - labels: '{alertname="VarvePageserverAway", severity="critical", varve_cluster="a"}'
            value: 1

  - name: an outage of the store hides its consequences, and nothing else
    interval: 1m
    input_series:
      - *a1
      - *a2
      - *b1
      - series: varve_problem{job="varve", varve_cluster="a", instance="a1",
          process="control-plane", code="store-away", subject="nodes"}
        values: 1x60
      - series: varve_problem{job="varve", varve_cluster="a", instance="a2",
          process="control-plane", code="store-away", subject="db2"}
        values: 1x60
      - series: varve_problem{job="varve", varve_cluster="a", instance="a1",
          process="control-plane", code="archive-behind", subject="safekeepers"}
        values: 1x60
      - series: varve_problem{job="varve", varve_cluster="a", instance="a1",
          process="control-plane", code="clock-wrong", subject="db1"}
        values: 1x60
      - series: varve_problem{job="varve", varve_cluster="b", instance="b1",
          process="control-plane", code="archive-behind", subject="safekeepers"}
        values: 1x60
    promql_expr_test:
      - {expr: *firing, eval_time: 1m30s, exp_samples: []}
      - expr: *firing
        eval_time: 2m
        exp_samples:
          - labels: '{alertname="VarveStoreAway", severity="critical", varve_cluster="a"}'
            value: 1
      - expr: *firing
        eval_time: 5m
        exp_samples:
          - labels: '{alertname="VarveStoreAway", severity="critical", varve_cluster="a"}'
            value: 1
          - labels: '{alertname="VarveProblem", severity="warning", varve_cluster="a",
              code="clock-wrong", subject="db1"}'
            value: 1
          - labels: '{alertname="VarveProblem", severity="warning", varve_cluster="b",
              code="archive-behind", subject="safekeepers"}'
            value: 1

  - name: backups are overdue
    interval: 1m
    input_series:
      - *a1
      - series: varve_problem{job="varve", varve_cluster="a", instance="a1",
          process="control-plane", code="backup-old", subject="control-plane"}
        values: 1x60
    promql_expr_test:
      - {expr: *firing, eval_time: 4m30s, exp_samples: []}
      - expr: *firing
        eval_time: 5m
        exp_samples:
          - labels: '{alertname="VarveBackupOld", severity="critical", varve_cluster="a"}'
            value: 1

  - name: an endpoint waits
    interval: 1m
    input_series:
      - *a1
      - series: varve_problem{job="varve", varve_cluster="a", instance="a1",
          process="control-plane", code="waiting", subject="endpoint-main"}
        values: 1x60
    promql_expr_test:
      - {expr: *firing, eval_time: 14m30s, exp_samples: []}
      - expr: *firing
        eval_time: 15m
        exp_samples:
          - labels: '{alertname="VarveEndpointWaits", severity="warning", varve_cluster="a"}'
            value: 1

  - name: a process ends for the third time
    interval: 1m
    input_series:
      - *a1
      - series: varve_process_failures{job="varve", varve_cluster="a", instance="a1", pod="db-0",
          id="pageserver"}
        values: 2 3x60
    promql_expr_test:
      - {expr: *firing, eval_time: 30s, exp_samples: []}
      - expr: *firing
        eval_time: 1m
        exp_samples:
          - labels: '{alertname="VarveRestarts", severity="warning", varve_cluster="a", job="varve",
              instance="a1", pod="db-0", id="pageserver"}'
            value: 1
    alert_rule_test:
      - alertname: VarveRestarts
        eval_time: 1m
        exp_alerts:
          - exp_labels:
              {severity: warning, job: varve, varve_cluster: a, instance: a1, pod: db-0,
              id: pageserver}
            exp_annotations:
              summary: pageserver on db-0 has ended 3 times within an hour
              description: Read the end of its log, which 'varve status' shows, and fix the cause.

  - name: most logins fail, and in c they are too few to matter
    interval: 1m
    input_series:
      - *a1
      - series: varve_proxy_refusals_total{job="varve", varve_cluster="a", instance="a1"}
        values: 0+7x60
      - series: varve_proxy_logins_total{job="varve", varve_cluster="a", instance="a1"}
        values: 0+6x60
      - series: varve_proxy_refusals_total{job="varve", varve_cluster="b", instance="b1"}
        values: 0+7x60
      - series: varve_proxy_logins_total{job="varve", varve_cluster="b", instance="b1"}
        values: 0+8x60
      - series: varve_proxy_refusals_total{job="varve", varve_cluster="c", instance="c1"}
        values: 0+5x60
      - series: varve_proxy_logins_total{job="varve", varve_cluster="c", instance="c1"}
        values: 0x60
    promql_expr_test:
      - {expr: *firing, eval_time: 10m, exp_samples: []}
      - expr: *firing
        eval_time: 16m
        exp_samples:
          - labels: '{alertname="VarveLoginsFail", severity="warning", varve_cluster="a"}'
            value: 1

  - name: layers are damaged
    interval: 1m
    input_series:
      - *a1
      - *a2
      - series: varve_problem{job="varve", varve_cluster="a", instance="a1",
          process="control-plane", code="layer-damaged", subject="pageserver t1"}
        values: _ 1x60
      - series: varve_problem{job="varve", varve_cluster="a", instance="a2",
          process="control-plane", code="layer-damaged", subject="pageserver t2"}
        values: _ 1x60
    promql_expr_test:
      - {expr: *firing, eval_time: 30s, exp_samples: []}
      - expr: *firing
        eval_time: 1m
        exp_samples:
          - labels: '{alertname="VarveDataDamaged", severity="critical", varve_cluster="a",
              code="layer-damaged"}'
            value: 1
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - labels: '{alertname="VarveDataDamaged", severity="critical", varve_cluster="a",
              code="layer-damaged"}'
            value: 1

  - name: a disk is nearly full
    interval: 1m
    input_series:
      - *a1
      - *a2
      - series: varve_problem{job="varve", varve_cluster="a", instance="a1",
          process="control-plane", code="disk-nearly-full", subject="db2"}
        values: 1x60
      - series: varve_problem{job="varve", varve_cluster="a", instance="a2",
          process="control-plane", code="disk-nearly-full", subject="db2"}
        values: 1x60
    promql_expr_test:
      - {expr: *firing, eval_time: 30s, exp_samples: []}
      - expr: *firing
        eval_time: 1m
        exp_samples:
          - labels: '{alertname="VarveDiskNearlyFull", severity="critical", varve_cluster="a",
              subject="db2"}'
            value: 1
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - labels: '{alertname="VarveDiskNearlyFull", severity="critical", varve_cluster="a",
              subject="db2"}'
            value: 1

  - name: two safekeepers share a disk that fills
    interval: 1m
    input_series:
      - *a1
      - series: varve_safekeeper_disk_free_bytes{job="varve", varve_cluster="a", instance="a1",
          process="safekeeper-1"}
        values: 4130000000-10000000x60
      - series: varve_safekeeper_disk_free_bytes{job="varve", varve_cluster="a", instance="a1",
          process="safekeeper-2"}
        values: 4130000000-10000000x60
      - series: varve_safekeeper_disk_free_bytes{job="varve", varve_cluster="b", instance="b1",
          process="safekeeper-1"}
        values: 4160000000-10000000x60
    promql_expr_test:
      - {expr: *firing, eval_time: 30m30s, exp_samples: []}
      - expr: *firing
        eval_time: 31m
        exp_samples:
          - labels: '{alertname="VarveDiskFills", severity="warning", varve_cluster="a",
              instance="a1"}'
            value: 1

  - name: the 99th percentile of syncs is 100.4 ms, and 99.6 ms in b
    interval: 1m
    input_series:
      - *a1
      - series: varve_safekeeper_sync_seconds_bucket{job="varve", varve_cluster="a", instance="a1",
          le="0.0512"}
        values: 0+75x60
      - series: varve_safekeeper_sync_seconds_bucket{job="varve", varve_cluster="a", instance="a1",
          le="0.1024"}
        values: 0+100x60
      - series: varve_safekeeper_sync_seconds_bucket{job="varve", varve_cluster="a", instance="a1",
          le="+Inf"}
        values: 0+100x60
      - series: varve_safekeeper_sync_seconds_bucket{job="varve", varve_cluster="b", instance="b1",
          le="0.0512"}
        values: 0+82x60
      - series: varve_safekeeper_sync_seconds_bucket{job="varve", varve_cluster="b", instance="b1",
          le="0.1024"}
        values: 0+100x60
      - series: varve_safekeeper_sync_seconds_bucket{job="varve", varve_cluster="b", instance="b1",
          le="+Inf"}
        values: 0+100x60
    promql_expr_test:
      - {expr: *firing, eval_time: 10m30s, exp_samples: []}
      - expr: *firing
        eval_time: 11m
        exp_samples:
          - labels: '{alertname="VarveSlowDisk", severity="warning", varve_cluster="a",
              instance="a1"}'
            value: 1
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - labels: '{alertname="VarveSlowDisk", severity="warning", varve_cluster="a",
              instance="a1"}'
            value: 1

  - name: a safekeeper lacks one byte more than 1 GiB
    interval: 1m
    input_series:
      - *a1
      - series: varve_safekeeper_commit_lsn{job="varve", varve_cluster="a", instance="a1",
          timeline_id="t"}
        values: 1073741825x60
      - series: varve_safekeeper_commit_lsn{job="varve", varve_cluster="a", instance="a2",
          timeline_id="t"}
        values: 0x60
      - series: varve_safekeeper_flush_lsn{job="varve", varve_cluster="a", instance="a1",
          process="safekeeper-1", timeline_id="t"}
        values: 1073741825x60
      - series: varve_safekeeper_flush_lsn{job="varve", varve_cluster="a", instance="a2",
          process="safekeeper-2", timeline_id="t"}
        values: 0x60
      - series: varve_safekeeper_commit_lsn{job="varve", varve_cluster="b", instance="b1",
          timeline_id="t"}
        values: 1073741825x60
      - series: varve_safekeeper_flush_lsn{job="varve", varve_cluster="b", instance="b2",
          process="safekeeper-2", timeline_id="t"}
        values: 1x60
    promql_expr_test:
      - {expr: *firing, eval_time: 9m30s, exp_samples: []}
      - expr: *firing
        eval_time: 10m
        exp_samples:
          - labels: '{alertname="VarveSafekeeperLags", severity="warning", varve_cluster="a",
              instance="a2", process="safekeeper-2"}'
            value: 1

  - name: the pageserver lacks one byte more than 1 GiB
    interval: 1m
    input_series:
      - *a1
      - series: varve_safekeeper_commit_lsn{job="varve", varve_cluster="a", instance="a1",
          timeline_id="t"}
        values: 1073741825x60
      - series: varve_safekeeper_commit_lsn{job="varve", varve_cluster="a", instance="a2",
          timeline_id="t"}
        values: 1073741825x60
      - series: varve_pageserver_lsn{job="varve", varve_cluster="a", instance="a3", kind="ingest",
          timeline_id="t"}
        values: 0x60
      - series: varve_safekeeper_commit_lsn{job="varve", varve_cluster="b", instance="b1",
          timeline_id="t"}
        values: 1073741825x60
      - series: varve_pageserver_lsn{job="varve", varve_cluster="b", instance="b1", kind="ingest",
          timeline_id="t"}
        values: 1x60
    promql_expr_test:
      - {expr: *firing, eval_time: 9m30s, exp_samples: []}
      - expr: *firing
        eval_time: 10m
        exp_samples:
          - labels: '{alertname="VarveIngestLags", severity="warning", varve_cluster="a"}'
            value: 1

  - name: a follower lags
    interval: 1m
    input_series:
      - *a1
      - series: varve_compute_follower_lag_milliseconds{job="varve", varve_cluster="a",
          instance="a1", project="prod"}
        values: 300001x60
      - series: varve_compute_follower_lag_milliseconds{job="varve", varve_cluster="b",
          instance="b1", project="prod"}
        values: 300000x60
    promql_expr_test:
      - {expr: *firing, eval_time: 4m30s, exp_samples: []}
      - expr: *firing
        eval_time: 5m
        exp_samples:
          - labels: '{alertname="VarveFollowerLags", severity="warning", varve_cluster="a",
              project="prod"}'
            value: 1

  - name: two nodes and the endpoint itself report one problem
    interval: 1m
    input_series:
      - *a1
      - *a2
      - series: varve_problem{job="varve", varve_cluster="a", instance="a1",
          process="control-plane", code="slot-lost", subject="endpoint-main on db1 feed",
          pod="db-0"}
        values: 1x60
      - series: varve_problem{job="varve", varve_cluster="a", instance="a2",
          process="control-plane", code="slot-lost", subject="endpoint-main on db1 feed",
          pod="db-1"}
        values: 1x60
      - series: varve_problem{job="varve", varve_cluster="a", instance="a1",
          process="endpoint-main", code="slot-lost", subject="feed"}
        values: 1x60
      - series: varve_problem{job="varve", varve_cluster="a", instance="a1",
          process="control-plane", code="deletion", subject="db1 test"}
        values: 1x60
      - series: varve_problem{job="varve", varve_cluster="a", instance="a1",
          process="control-plane", code="node-leaving", subject="db2"}
        values: 1x60
    promql_expr_test:
      - {expr: *firing, eval_time: 4m30s, exp_samples: []}
      - expr: *firing
        eval_time: 5m
        exp_samples:
          - labels: '{alertname="VarveProblem", severity="warning", varve_cluster="a",
              code="slot-lost", subject="endpoint-main on db1 feed"}'
            value: 1
