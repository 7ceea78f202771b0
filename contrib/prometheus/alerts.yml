# Alerting rules for etcd. Scrape each cluster as a separate job with "etcd" in its name. See
# docs/reference/alerts.md for the meaning of each alert and how to respond.
groups:
  - name: etcd
    rules:
      - alert: EtcdMemberDown
        expr: |
          up{job=~".*etcd.*"} == 0
        for: 3m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }} is down.'
          runbook: docs/reference/alerts.md#etcdmemberdown
      - alert: EtcdMemberStalled
        # Uses each member's own report, so a dead member fires only EtcdMemberDown. The average
        # bridges elections, which restart the detection.
        expr: |
          avg_over_time(oxetcd_server_stalled{cause!="quorum"}[2m]) > 0.5
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: '{{ $labels.instance }} is running but cannot serve writes (cause: {{ $labels.cause }}).'
          runbook: docs/reference/alerts.md#etcdmemberstalled
      - alert: EtcdMajorityInDanger
        # Counts only voters. A member that is down has the role that it last reported.
        # A stalled voter counts as down.
        expr: |
          sum by (job) ((up{job=~".*etcd.*"} unless on (job, instance) avg_over_time(oxetcd_server_stalled{cause!="quorum"}[2m]) > 0.5 or 0 * up{job=~".*etcd.*"})
            unless on (job, instance) last_over_time(etcd_server_is_learner[7d]) == 1)
          <= floor((count by (job) (up{job=~".*etcd.*"} unless on (job, instance) last_over_time(etcd_server_is_learner[7d]) == 1) > 2) / 2) + 1
          and min by (job) ((up{job=~".*etcd.*"} unless on (job, instance) avg_over_time(oxetcd_server_stalled{cause!="quorum"}[2m]) > 0.5 or 0 * up{job=~".*etcd.*"})
            unless on (job, instance) last_over_time(etcd_server_is_learner[7d]) == 1) == 0
        for: 3m
        labels:
          severity: critical
        annotations:
          summary: '{{ $labels.job }}: quorum is lost or at risk ({{ $value }} voters are working).'
          runbook: docs/reference/alerts.md#etcdmajorityindanger
      - alert: EtcdNoLeader
        expr: |
          etcd_server_has_leader == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: '{{ $labels.instance }} has no leader.'
          runbook: docs/reference/alerts.md#etcdnoleader
      - alert: EtcdMemberWaits
        expr: |
          oxetcd_waiting_for_entries + oxetcd_fenced > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: '{{ $labels.instance }} withholds its vote. Start all members with their data, or run etcdctl cluster resume.'
          runbook: docs/reference/alerts.md#etcdmemberwaits
      - alert: EtcdWritesLost
        expr: |
          sum without (action) (increase(oxetcd_automatic_actions_total{action="accept_loss"}[15m])) > 0
          or oxetcd_foreign_peers > 0
        labels:
          severity: critical
        annotations:
          summary: '{{ $labels.instance }} reports that acknowledged writes may be lost.'
          runbook: docs/reference/alerts.md#etcdwriteslost
      - alert: EtcdLeaderUnstable
        expr: |
          max by (job) (increase(etcd_server_leader_changes_seen_total[15m])) >= 4
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.job }}: {{ $value }} leader changes in 15 minutes.'
          runbook: docs/reference/alerts.md#etcdleaderunstable
      - alert: EtcdHeartbeatsLate
        expr: |
          rate(etcd_server_heartbeat_send_failures_total[5m]) > 0.1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }} is the leader and is sending heartbeats late.'
          runbook: docs/reference/alerts.md#etcdheartbeatslate
      - alert: EtcdProposalsFail
        expr: |
          rate(etcd_server_proposals_failed_total[15m]) > 1
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }}: {{ $value }} proposals per second are failing.'
          runbook: docs/reference/alerts.md#etcdproposalsfail
      - alert: EtcdApplyBehind
        expr: |
          etcd_server_proposals_committed_total - etcd_server_proposals_applied_total > 2500
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }} is {{ $value }} entries behind; writes are rejected at 5000.'
          runbook: docs/reference/alerts.md#etcdapplybehind
      - alert: EtcdRequestsFail
        # Omits ResourceExhausted, because one tenant at its limit causes it.
        expr: |
          sum by (job, grpc_method) (rate(grpc_server_handled_total{grpc_code=~"Unknown|Internal|Unavailable|DataLoss|DeadlineExceeded"}[5m])) / sum by (job, grpc_method) (rate(grpc_server_handled_total[5m])) > 0.05
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: '{{ $labels.job }}: {{ $value | humanizePercentage }} of {{ $labels.grpc_method }} requests are failing.'
          runbook: docs/reference/alerts.md#etcdrequestsfail
      - alert: EtcdRequestsSlow
        expr: |
          histogram_quantile(0.99, sum by (job, instance, type, le) (rate(etcd_server_request_duration_seconds_bucket[5m]))) > 0.5
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }}: p99 {{ $labels.type }} latency is {{ $value }} s.'
          runbook: docs/reference/alerts.md#etcdrequestsslow
      - alert: EtcdDiskSlow
        expr: |
          histogram_quantile(0.99, sum by (job, instance, le) (rate(etcd_disk_wal_fsync_duration_seconds_bucket[5m]))) > 0.1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }}: p99 WAL fsync latency is {{ $value }} s.'
          runbook: docs/reference/alerts.md#etcddiskslow
      - alert: EtcdDiskStalls
        expr: |
          max by (job, instance) (oxetcd_disk_pending_sync_seconds) > 1
          or histogram_quantile(0.99, sum by (job, instance, le) (rate(etcd_disk_wal_fsync_duration_seconds_bucket[5m]))) > 1
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: '{{ $labels.instance }}: disk syncs take {{ $value }} s, at least as long as an election timeout.'
          runbook: docs/reference/alerts.md#etcddiskstalls
      - alert: EtcdPeersSlow
        expr: |
          histogram_quantile(0.99, sum by (job, instance, To, le) (rate(etcd_network_peer_round_trip_time_seconds_bucket[10m]))) > 0.15
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }}: p99 round-trip time to {{ $labels.To }} is {{ $value }} s.'
          runbook: docs/reference/alerts.md#etcdpeersslow
      - alert: EtcdPeerUnreachable
        expr: |
          sum by (job, instance, To) (rate(etcd_network_peer_sent_failures_total[2m])) > 0.01 unless on (job) (min by (job) (up{job=~".*etcd.*"}) == 0)
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }} cannot send to {{ $labels.To }}, though every member is up.'
          runbook: docs/reference/alerts.md#etcdpeerunreachable
      - alert: EtcdAlarm
        expr: |
          max by (job, alarm_type) (etcd_debugging_server_alarms) > 0
        for: 0m
        labels:
          severity: critical
        annotations:
          summary: '{{ $labels.job }}: alarm {{ $labels.alarm_type }}.'
          runbook: docs/reference/alerts.md#etcdalarm
      - alert: EtcdDiskFull
        expr: |
          oxetcd_disk_full == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: '{{ $labels.instance }}: the disk is full.'
          runbook: docs/reference/alerts.md#etcddiskfull
      - alert: EtcdSpaceLow
        expr: |
          (etcd_mvcc_db_total_size_in_use_in_bytes and oxetcd_scrubs_total or etcd_mvcc_db_total_size_in_bytes) / etcd_server_quota_backend_bytes > 0.85
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }}: the database uses {{ $value | humanizePercentage }} of its quota.'
          runbook: docs/reference/alerts.md#etcdspacelow
      - alert: EtcdSpaceRunsOut
        expr: |
          predict_linear(etcd_mvcc_db_total_size_in_use_in_bytes[4h], 4 * 3600) > etcd_server_quota_backend_bytes and etcd_mvcc_db_total_size_in_use_in_bytes / etcd_server_quota_backend_bytes > 0.5
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }}: the database is predicted to exceed its quota within four hours.'
          runbook: docs/reference/alerts.md#etcdspacerunsout
      - alert: EtcdSpaceUnused
        expr: |
          etcd_mvcc_db_total_size_in_use_in_bytes / etcd_mvcc_db_total_size_in_bytes < 0.5 and etcd_mvcc_db_total_size_in_use_in_bytes > 104857600
        for: 1h
        labels:
          severity: info
        annotations:
          summary: '{{ $labels.instance }}: more than half of the database file is free.'
          runbook: docs/reference/alerts.md#etcdspaceunused
      - alert: EtcdHistoryGrows
        expr: |
          etcd_debugging_mvcc_current_revision - clamp_min(etcd_debugging_mvcc_compact_revision, 0) > 10000000
        for: 1h
        labels:
          severity: info
        annotations:
          summary: '{{ $labels.instance }}: {{ $value }} revisions have not been compacted.'
          runbook: docs/reference/alerts.md#etcdhistorygrows
      - alert: EtcdWatchersBehind
        expr: |
          etcd_debugging_mvcc_slow_watcher_total > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }}: {{ $value }} watchers have been behind for ten minutes.'
          runbook: docs/reference/alerts.md#etcdwatchersbehind
      - alert: EtcdDescriptorsLow
        expr: |
          process_open_fds{job=~".*etcd.*"} / process_max_fds{job=~".*etcd.*"} > 0.8
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }}: {{ $value | humanizePercentage }} of the file descriptor limit is in use.'
          runbook: docs/reference/alerts.md#etcddescriptorslow
      - alert: EtcdLearnerNotPromoted
        expr: |
          etcd_server_is_learner == 1 unless on (job, instance) oxetcd_replica == 1
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }} has been a learner for an hour without being promoted.'
          runbook: docs/reference/alerts.md#etcdlearnernotpromoted
      - alert: EtcdVersionsDiffer
        expr: |
          count by (job) (count by (job, server_version) (etcd_server_version)) > 1
        for: 1d
        labels:
          severity: info
        annotations:
          summary: '{{ $labels.job }}: members have run {{ $value }} versions for a day.'
          runbook: docs/reference/alerts.md#etcdversionsdiffer
      - alert: EtcdRestarts
        expr: |
          changes(process_start_time_seconds{job=~".*etcd.*"}[1h]) > 2
        for: 0m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }} started {{ $value }} times within an hour.'
          runbook: docs/reference/alerts.md#etcdrestarts
      - alert: EtcdCertificateExpiring
        expr: |
          oxetcd_tls_certificate_expiry_days < 14
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }}: the certificate in {{ $labels.file }} expires in {{ $value }} days.'
          runbook: docs/reference/alerts.md#etcdcertificateexpiring
      - alert: EtcdCertificatesStale
        expr: |
          oxetcd_tls_files_stale == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }}: failed to reload the {{ $labels.side }} TLS files; the previous ones are still in use.'
          runbook: docs/reference/alerts.md#etcdcertificatesstale
      - alert: EtcdBackupBehind
        expr: |
          oxetcd_backup_age_seconds > 300 + oxetcd_backup_interval_seconds and etcd_server_is_leader == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: '{{ $labels.job }}: the last {{ $value }} seconds of changes cannot be restored.'
          runbook: docs/reference/alerts.md#etcdbackupbehind
      - alert: EtcdBackupFailing
        expr: |
          increase(oxetcd_backup_failures_total[5m]) > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }}: requests to the backup store keep failing.'
          runbook: docs/reference/alerts.md#etcdbackupfailing
      - alert: EtcdLimitExceeded
        expr: |
          increase(oxetcd_limit_exceeded_total[5m]) > 0 and oxetcd_limit_enforced == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }}: limit {{ $labels.limit }} is refusing requests.'
          runbook: docs/reference/alerts.md#etcdlimitexceeded
      - alert: EtcdLimitsFileStale
        expr: |
          oxetcd_limits_file_stale == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }}: the limits file is invalid; the member would not restart.'
          runbook: docs/reference/alerts.md#etcdlimitsfilestale
      - alert: EtcdAuditLogStalled
        expr: |
          oxetcd_audit_stalled == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: '{{ $labels.instance }}: the audit log cannot be written.'
          runbook: docs/reference/alerts.md#etcdauditlogstalled
