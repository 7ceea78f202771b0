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
