# Run with: promtool test rules contrib/prometheus/alerts_test.yml
rule_files: [alerts.yml]
tests:
  - name: healthy replicas raise no alert
    interval: 1m
    input_series:
      - {series: 'up{job="etcd", instance="m1"}', values: 1x90}
      - {series: 'up{job="etcd", instance="m2"}', values: 1x90}
      - {series: 'up{job="etcd", instance="m3"}', values: 1x90}
      - {series: 'up{job="etcd", instance="r1"}', values: 1x90}
      - {series: 'etcd_server_is_learner{job="etcd", instance="r1"}', values: 1x90}
      - {series: 'oxetcd_replica{job="etcd", instance="r1"}', values: 1x90}
      - {series: 'up{job="etcd", instance="r2"}', values: 1x90}
      - {series: 'etcd_server_is_learner{job="etcd", instance="r2"}', values: 1x90}
      - {series: 'oxetcd_replica{job="etcd", instance="r2"}', values: 1x90}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 80m
        exp_samples: []

  - name: a wait is reported, and so is the loss that ends it
    interval: 1m
    input_series:
      - {series: 'oxetcd_waiting_for_entries{job="etcd", instance="m1"}', values: 1x10 0x40}
      - {series: 'oxetcd_fenced{job="etcd", instance="m1"}', values: 0x50}
      - {series: 'oxetcd_automatic_actions_total{job="etcd", instance="m1", action="accept_loss"}', values: 0x10 1x40}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="EtcdMemberWaits"}', value: 1}
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="EtcdWritesLost"}', value: 1}
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 45m
        exp_samples: []

  - name: other learners should be promoted
    interval: 1m
    input_series:
      - {series: 'up{job="etcd", instance="m1"}', values: 1x90}
      - {series: 'up{job="etcd", instance="m2"}', values: 1x90}
      - {series: 'up{job="etcd", instance="m3"}', values: 1x90}
      - {series: 'up{job="etcd", instance="r1"}', values: 1x90}
      - {series: 'etcd_server_is_learner{job="etcd", instance="r1"}', values: 1x90}
      - {series: 'up{job="etcd", instance="r2"}', values: 1x90}
      - {series: 'etcd_server_is_learner{job="etcd", instance="r2"}', values: 1x90}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 80m
        exp_samples:
          - {labels: '{alertname="EtcdLearnerNotPromoted"}', value: 2}

  - name: lost replicas do not endanger the quorum
    interval: 1m
    input_series:
      - {series: 'up{job="etcd", instance="m1"}', values: 1x90}
      - {series: 'up{job="etcd", instance="m2"}', values: 1x90}
      - {series: 'up{job="etcd", instance="m3"}', values: 1x90}
      - {series: 'up{job="etcd", instance="r1"}', values: 1 0x90}
      - {series: 'etcd_server_is_learner{job="etcd", instance="r1"}', values: 1 stale}
      - {series: 'oxetcd_replica{job="etcd", instance="r1"}', values: 1 stale}
      - {series: 'up{job="etcd", instance="r2"}', values: 1 0x90}
      - {series: 'etcd_server_is_learner{job="etcd", instance="r2"}', values: 1 stale}
      - {series: 'oxetcd_replica{job="etcd", instance="r2"}', values: 1 stale}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 80m
        exp_samples:
          - {labels: '{alertname="EtcdMemberDown"}', value: 2}

  - name: replicas do not hide a lost voter
    interval: 1m
    input_series:
      - {series: 'up{job="etcd", instance="m1"}', values: 1x90}
      - {series: 'up{job="etcd", instance="m2"}', values: 1x90}
      - {series: 'up{job="etcd", instance="m3"}', values: 1 0x90}
      - {series: 'up{job="etcd", instance="r1"}', values: 1x90}
      - {series: 'etcd_server_is_learner{job="etcd", instance="r1"}', values: 1x90}
      - {series: 'oxetcd_replica{job="etcd", instance="r1"}', values: 1x90}
      - {series: 'up{job="etcd", instance="r2"}', values: 1x90}
      - {series: 'etcd_server_is_learner{job="etcd", instance="r2"}', values: 1x90}
      - {series: 'oxetcd_replica{job="etcd", instance="r2"}', values: 1x90}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 80m
        exp_samples:
          - {labels: '{alertname="EtcdMemberDown"}', value: 1}
          - {labels: '{alertname="EtcdMajorityInDanger"}', value: 1}

  - name: a backup is behind only after its interval
    interval: 1m
    input_series:
      - {series: 'etcd_server_is_leader{job="etcd", instance="m1"}', values: 1x90}
      - {series: 'oxetcd_backup_age_seconds{job="etcd", instance="m1"}', values: 500x90}
      - {series: 'oxetcd_backup_interval_seconds{job="etcd", instance="m1"}', values: 10x90}
      - {series: 'etcd_server_is_leader{job="etcd", instance="m2"}', values: 1x90}
      - {series: 'oxetcd_backup_age_seconds{job="etcd", instance="m2"}', values: 500x90}
      - {series: 'oxetcd_backup_interval_seconds{job="etcd", instance="m2"}', values: 600x90}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 80m
        exp_samples:
          - {labels: '{alertname="EtcdBackupBehind"}', value: 1}

  - name: a full tenant fires only its own alert
    interval: 1m
    input_series:
      - {series: 'grpc_server_handled_total{job="etcd", grpc_method="Put", grpc_code="ResourceExhausted"}', values: 0+60x90}
      - {series: 'oxetcd_limit_exceeded_total{job="etcd", limit="space"}', values: 0+60x90}
      - {series: 'oxetcd_limit_enforced{job="etcd", limit="space"}', values: 1x90}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 80m
        exp_samples:
          - {labels: '{alertname="EtcdLimitExceeded"}', value: 1}

  - name: overload, a full database and a full disk each fire an alert
    interval: 1m
    input_series:
      - {series: 'grpc_server_handled_total{job="etcd", grpc_method="Put", grpc_code="Unknown"}', values: 0+60x90}
      - {series: 'etcd_debugging_server_alarms{job="etcd", alarm_type="NOSPACE"}', values: 1x90}
      - {series: 'oxetcd_disk_full{job="etcd", instance="m1"}', values: 1x90}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 80m
        exp_samples:
          - {labels: '{alertname="EtcdRequestsFail"}', value: 1}
          - {labels: '{alertname="EtcdAlarm"}', value: 1}
          - {labels: '{alertname="EtcdDiskFull"}', value: 1}

  - name: a sync that never returns is a disk stall
    interval: 1m
    input_series:
      - {series: 'up{job="etcd", instance="m1"}', values: 1x20}
      - {series: 'up{job="etcd", instance="m2"}', values: 1x20}
      - {series: 'up{job="etcd", instance="m3"}', values: 1x20}
      - {series: 'oxetcd_disk_pending_sync_seconds{job="etcd", instance="m1"}', values: 0+60x20}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="EtcdDiskStalls"}', value: 1}

  - name: a stalled voter endangers the quorum
    interval: 1m
    input_series:
      - {series: 'up{job="etcd", instance="m1"}', values: 1x20}
      - {series: 'up{job="etcd", instance="m2"}', values: 1x20}
      - {series: 'up{job="etcd", instance="m3"}', values: 1x20}
      - {series: 'oxetcd_server_stalled{job="etcd", instance="m2", cause="replication"}', values: 1x20}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="EtcdMemberStalled"}', value: 1}
          - {labels: '{alertname="EtcdMajorityInDanger"}', value: 1}

  - name: the quorum is lost when all voters are stalled
    interval: 1m
    input_series:
      - {series: 'up{job="etcd", instance="m1"}', values: 1x20}
      - {series: 'up{job="etcd", instance="m2"}', values: 1x20}
      - {series: 'up{job="etcd", instance="m3"}', values: 1x20}
      - {series: 'oxetcd_server_stalled{job="etcd", instance="m1", cause="wal"}', values: 1x20}
      - {series: 'oxetcd_server_stalled{job="etcd", instance="m2", cause="wal"}', values: 1x20}
      - {series: 'oxetcd_server_stalled{job="etcd", instance="m3", cause="wal"}', values: 1x20}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="EtcdMemberStalled"}', value: 3}
          - {labels: '{alertname="EtcdMajorityInDanger"}', value: 1}

  - name: a stalled learner does not endanger the quorum
    interval: 1m
    input_series:
      - {series: 'up{job="etcd", instance="m1"}', values: 1x20}
      - {series: 'up{job="etcd", instance="m2"}', values: 1x20}
      - {series: 'up{job="etcd", instance="m3"}', values: 1x20}
      - {series: 'up{job="etcd", instance="r1"}', values: 1x20}
      - {series: 'etcd_server_is_learner{job="etcd", instance="r1"}', values: 1x20}
      - {series: 'oxetcd_server_stalled{job="etcd", instance="r1", cause="wal"}', values: 1x20}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="EtcdMemberStalled"}', value: 1}
