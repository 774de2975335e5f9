# Run with `promtool test rules alerts_test.yml`. Series have one sample a minute.
rule_files: [alerts.yml]
evaluation_interval: 1m

tests:
  - name: one of two clusters is down
    interval: 1m
    input_series:
      - series: 'up{job="kvstore", namespace="a", instance="1"}'
        values: 1 1 0x20
      - series: 'etcd_server_has_leader{job="kvstore", namespace="a", instance="1"}'
        values: 1 1 stale
      - series: 'up{job="kvstore", namespace="a", instance="2"}'
        values: 1 1 0x20
      - series: 'etcd_server_has_leader{job="kvstore", namespace="a", instance="2"}'
        values: 1 1 stale
      - series: 'up{job="kvstore", namespace="b", instance="1"}'
        values: 1x30
      - series: 'etcd_server_has_leader{job="kvstore", namespace="b", instance="1"}'
        values: 1x30
    promql_expr_test:
      - expr: count by (alertname, job, namespace) (ALERTS{alertstate="firing", severity="critical"})
        eval_time: 4m
        exp_samples: []
      - expr: count by (alertname, job, namespace) (ALERTS{alertstate="firing", severity="critical"})
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="KvstoreClusterDown", job="kvstore", namespace="a"}', value: 1}
      - expr: count by (alertname, job, namespace) (ALERTS{alertstate="firing", severity="critical"})
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="KvstoreClusterDown", job="kvstore", namespace="a"}', value: 1}

  - name: one of two clusters loses its targets, and gets them back
    interval: 1m
    input_series:
      - series: 'up{job="kvstore", namespace="a", instance="1"}'
        values: 1 1 stale _x20 1x5
      - series: 'etcd_server_has_leader{job="kvstore", namespace="a", instance="1"}'
        values: 1 1 stale _x20 1x5
      - series: 'up{job="kvstore", namespace="b", instance="1"}'
        values: 1x30
      - series: 'etcd_server_has_leader{job="kvstore", namespace="b", instance="1"}'
        values: 1x30
    promql_expr_test:
      - expr: count by (alertname, job, namespace) (ALERTS{alertstate="firing", severity="critical"})
        eval_time: 6m
        exp_samples: []
      - expr: count by (alertname, job, namespace) (ALERTS{alertstate="firing", severity="critical"})
        eval_time: 7m
        exp_samples:
          - {labels: '{alertname="KvstoreClusterMissing", job="kvstore", namespace="a"}', value: 1}
      - expr: count by (alertname, job, namespace) (ALERTS{alertstate="firing", severity="critical"})
        eval_time: 22m
        exp_samples:
          - {labels: '{alertname="KvstoreClusterMissing", job="kvstore", namespace="a"}', value: 1}
      - expr: count by (alertname, job, namespace) (ALERTS{alertstate="firing", severity="critical"})
        eval_time: 23m
        exp_samples: []

  - name: the only cluster is still missing after a day
    interval: 1m
    input_series:
      - series: 'up{job="kvstore", namespace="a", instance="1"}'
        values: 1 1 stale
      - series: 'etcd_server_has_leader{job="kvstore", namespace="a", instance="1"}'
        values: 1 1 stale
    promql_expr_test:
      - expr: count by (alertname, job, namespace) (ALERTS{alertstate="firing", severity="critical"})
        eval_time: 7m
        exp_samples:
          - {labels: '{alertname="KvstoreClusterMissing", job="kvstore", namespace="a"}', value: 1}
      - expr: count by (alertname, job, namespace) (ALERTS{alertstate="firing", severity="critical"})
        eval_time: 25h
        exp_samples:
          - {labels: '{alertname="KvstoreClusterMissing"}', value: 1}

  - name: the quorum is lost, the last voter keeps crashing, and a learner still reports a leader
    interval: 1m
    input_series:
      - series: 'up{job="kvstore", namespace="a", instance="1"}'
        values: 1 1 stale
      - series: 'etcd_server_has_leader{job="kvstore", namespace="a", instance="1"}'
        values: 1 1 stale
      - series: 'up{job="kvstore", namespace="a", instance="2"}'
        values: 1 1 1 0 1 0 1 0 1 0
      - series: 'etcd_server_has_leader{job="kvstore", namespace="a", instance="2"}'
        values: 1 1 0 stale 0 stale 0 stale 0 stale
      - series: 'up{job="kvstore", namespace="a", instance="learner"}'
        values: 1x9
      - series: 'etcd_server_has_leader{job="kvstore", namespace="a", instance="learner"}'
        values: 1x9
      - series: 'etcd_server_is_learner{job="kvstore", namespace="a", instance="learner"}'
        values: 1x9
      - series: 'up{job="kvstore", namespace="b", instance="1"}'
        values: 1x30
      - series: 'etcd_server_has_leader{job="kvstore", namespace="b", instance="1"}'
        values: 1x30
    promql_expr_test:
      - expr: count by (alertname, job, namespace) (ALERTS{alertstate="firing", severity="critical"})
        eval_time: 4m
        exp_samples: []
      - expr: count by (alertname, job, namespace) (ALERTS{alertstate="firing", severity="critical"})
        eval_time: 6m
        exp_samples:
          - {labels: '{alertname="KvstoreQuorumLost", job="kvstore", namespace="a"}', value: 1}
      - expr: count by (alertname, job, namespace) (ALERTS{alertstate="firing", severity="critical"})
        eval_time: 9m
        exp_samples:
          - {labels: '{alertname="KvstoreQuorumLost", job="kvstore", namespace="a"}', value: 1}

  - name: a rolling restart pages for neither three members nor one
    interval: 1m
    input_series:
      - series: 'up{job="kvstore", namespace="a", instance="1"}'
        values: 1 0 stale 1x12
      - series: 'etcd_server_has_leader{job="kvstore", namespace="a", instance="1"}'
        values: 1 stale _ 0 1x11
      - series: 'up{job="kvstore", namespace="a", instance="2"}'
        values: 1x4 0 stale 1x8
      - series: 'etcd_server_has_leader{job="kvstore", namespace="a", instance="2"}'
        values: 1x3 0 stale _ 1x8
      - series: 'up{job="kvstore", namespace="a", instance="3"}'
        values: 1x8 0 stale 1x4
      - series: 'etcd_server_has_leader{job="kvstore", namespace="a", instance="3"}'
        values: 1x3 0 1x3 stale _ 1x4
      - series: 'up{job="kvstore", namespace="b", instance="1"}'
        values: 1 1 0 stale 1x11
      - series: 'etcd_server_has_leader{job="kvstore", namespace="b", instance="1"}'
        values: 1 0 stale _ 1x11
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertstate="firing"}[15m])
        eval_time: 15m
        exp_samples: []

  - name: a CORRUPT alarm raises one alert, in its own cluster
    interval: 1m
    input_series:
      - series: 'up{job="kvstore", namespace="a", instance="1"}'
        values: 1x5
      - series: 'etcd_server_has_leader{job="kvstore", namespace="a", instance="1"}'
        values: 1x5
      - series: 'etcd_debugging_server_alarms{job="kvstore", namespace="a", instance="1", alarm_type="CORRUPT"}'
        values: 1 1 1 0
      - series: 'etcd_debugging_server_alarms{job="kvstore", namespace="a", instance="2", alarm_type="CORRUPT"}'
        values: 1 1 1 0
      - series: 'up{job="kvstore", namespace="b", instance="1"}'
        values: 1x30
      - series: 'etcd_server_has_leader{job="kvstore", namespace="b", instance="1"}'
        values: 1x30
    promql_expr_test:
      - expr: count by (alertname, job, namespace) (ALERTS{alertstate="firing", severity="critical"})
        eval_time: 1m
        exp_samples:
          - {labels: '{alertname="KvstoreClusterCorrupt", job="kvstore", namespace="a"}', value: 1}
      - expr: count by (alertname, job, namespace) (ALERTS{alertstate="firing", severity="critical"})
        eval_time: 3m
        exp_samples: []

  - name: a member repairs a file during a restart
    interval: 1m
    input_series:
      - {series: 'kvstore_repairs_total{job="kvstore", instance="a", kind="peers"}', values: 0 0 _ 1 1}
      - {series: 'kvstore_repairs_total{job="kvstore", instance="b", kind="peers"}', values: 2x4}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 4m
        exp_samples:
          - {labels: '{alertname="KvstoreFilesCorrupt", instance="a"}', value: 1}

  - name: a member is down or has no leader; other jobs and short elections are ignored
    interval: 1m
    input_series:
      - {series: 'up{job="kvstore", instance="healthy"}', values: 1x90}
      - {series: 'etcd_server_has_leader{job="kvstore", instance="healthy"}', values: 1x90}
      - series: 'up{job="kvstore", instance="a"}'
        values: 0x10
      - series: 'up{job="etcd", instance="a"}'
        values: 0x10
      - series: 'etcd_server_has_leader{job="kvstore", instance="b"}'
        values: 0x10
      - series: 'etcd_server_has_leader{job="kvstore", instance="c"}'
        values: 1 1 0 1x7
      - series: 'etcd_server_has_leader{job="etcd", instance="a"}'
        values: 0x10
    promql_expr_test:
      - expr: count by (alertname, job, instance) (ALERTS{alertstate="firing"})
        eval_time: 2m
        exp_samples:
          - {labels: '{alertname="KvstoreNoLeader", job="kvstore", instance="b"}', value: 1}
      - expr: count by (alertname, job, instance) (ALERTS{alertstate="firing"})
        eval_time: 3m
        exp_samples:
          - {labels: '{alertname="KvstoreMemberDown", job="kvstore", instance="a"}', value: 1}
          - {labels: '{alertname="KvstoreNoLeader", job="kvstore", instance="b"}', value: 1}

  - name: a member without a target is unreachable; one whose scrape fails is reported only as down
    interval: 1m
    input_series:
      - {series: 'up{job="kvstore", instance="healthy"}', values: 1x90}
      - {series: 'up{job="kvstore-2", instance="d"}', values: 1x5}
      - series: 'etcd_network_known_peers{job="kvstore", instance="a", Remote="b"}'
        values: 1x5
      - series: 'etcd_network_active_peers{job="kvstore", instance="a", Remote="b"}'
        values: 1x5
      - series: 'etcd_network_known_peers{job="kvstore", instance="a", Remote="c"}'
        values: 1x5
      - series: 'etcd_network_known_peers{job="kvstore-2", instance="d", Remote="e"}'
        values: 1x5
      - series: 'up{job="kvstore-2", instance="e"}'
        values: 0x5
    promql_expr_test:
      - expr: count by (alertname, job, Remote) (ALERTS{alertstate="firing"})
        eval_time: 3m
        exp_samples:
          - {labels: '{alertname="KvstoreMemberUnreachable", job="kvstore", Remote="c"}', value: 1}
          - {labels: '{alertname="KvstoreMemberDown", job="kvstore-2"}', value: 1}

  - name: a stuck learner lags; one that trails a busy leader, or belongs to another cluster, does not
    interval: 1m
    input_series:
      - {series: 'up{job="kvstore", instance="healthy"}', values: 1x90}
      - series: 'etcd_server_proposals_committed_total{job="kvstore", instance="a"}'
        values: 0+600000x20
      - series: 'etcd_server_is_learner{job="kvstore", instance="stuck"}'
        values: 1x20
      - series: 'etcd_server_proposals_applied_total{job="kvstore", instance="stuck"}'
        values: 0x20
      - series: 'etcd_server_is_learner{job="kvstore", instance="busy"}'
        values: 1x20
      - series: 'etcd_server_proposals_applied_total{job="kvstore", instance="busy"}'
        values: 0 450000+600000x19
      - series: 'etcd_server_is_learner{job="kvstore", instance="other", namespace="test"}'
        values: 1x20
      - series: 'etcd_server_proposals_applied_total{job="kvstore", instance="other", namespace="test"}'
        values: 7x20
      - series: 'etcd_server_proposals_committed_total{job="kvstore", instance="other", namespace="test"}'
        values: 7x20
    promql_expr_test:
      - expr: count by (alertname, job, instance) (ALERTS{alertstate="firing"})
        eval_time: 6m
        exp_samples: []
      - expr: count by (alertname, job, instance) (ALERTS{alertstate="firing"})
        eval_time: 7m
        exp_samples:
          - {labels: '{alertname="KvstoreLearnerLagging", job="kvstore", instance="stuck"}', value: 1}

  - name: a member that is fenced by a stalled disk does not report a full one
    interval: 1m
    input_series:
      - {series: 'up{job="kvstore", instance="healthy"}', values: 1x90}
      - series: 'kvstore_disk_stalled{job="kvstore", instance="a"}'
        values: 1x5
      - series: 'kvstore_member_fenced{job="kvstore", instance="a"}'
        values: 1x5
      - series: 'kvstore_disk_free_bytes{job="kvstore", instance="a"}'
        values: 10485760000x5
    promql_expr_test:
      - expr: count by (alertname, job, instance) (ALERTS{alertstate="firing"})
        eval_time: 1m
        exp_samples:
          - {labels: '{alertname="KvstoreDiskStalled", job="kvstore", instance="a"}', value: 1}

  - name: a disk is full at 200 MiB, and at 300 MiB only while the member is fenced
    interval: 1m
    input_series:
      - {series: 'up{job="kvstore", instance="healthy"}', values: 1x90}
      - series: 'kvstore_disk_free_bytes{job="kvstore", instance="a"}'
        values: 209715200x5
      - series: 'kvstore_member_fenced{job="kvstore", instance="a"}'
        values: 0x5
      - series: 'kvstore_disk_free_bytes{job="kvstore", instance="b"}'
        values: 314572800x5
      - series: 'kvstore_member_fenced{job="kvstore", instance="b"}'
        values: 1x5
      - series: 'kvstore_disk_free_bytes{job="kvstore", instance="c"}'
        values: 314572800x5
      - series: 'kvstore_member_fenced{job="kvstore", instance="c"}'
        values: 0x5
    promql_expr_test:
      - expr: count by (alertname, job, instance) (ALERTS{alertstate="firing"})
        eval_time: 1m
        exp_samples:
          - {labels: '{alertname="KvstoreDiskFull", job="kvstore", instance="a"}', value: 1}
          - {labels: '{alertname="KvstoreDiskFull", job="kvstore", instance="b"}', value: 1}

  - name: a member may use all of a disk that is large enough for its quota
    interval: 1m
    input_series:
      - {series: 'up{job="kvstore", instance="healthy"}', values: 1x90}
      - series: 'kvstore_disk_free_bytes{job="kvstore", instance="a"}'
        values: 209715200x15
      - series: 'kvstore_disk_missing_bytes{job="kvstore", instance="a"}'
        values: 0x15
      - series: 'etcd_mvcc_db_total_size_in_bytes{job="kvstore", instance="a"}'
        values: 2147483648x15
    promql_expr_test:
      - expr: count by (alertname, job, instance) (ALERTS{alertstate="firing"})
        eval_time: 12m
        exp_samples: []

  - name: 2 GiB of free space is low for a 2 GiB store only
    interval: 1m
    input_series:
      - {series: 'up{job="kvstore", instance="healthy"}', values: 1x90}
      - series: 'kvstore_disk_free_bytes{job="kvstore", instance="a"}'
        values: 2147483648x15
      - series: 'etcd_mvcc_db_total_size_in_bytes{job="kvstore", instance="a"}'
        values: 2147483648x15
      - series: 'kvstore_disk_free_bytes{job="kvstore", instance="b"}'
        values: 2147483648x15
      - series: 'etcd_mvcc_db_total_size_in_bytes{job="kvstore", instance="b"}'
        values: 1048576x15
    promql_expr_test:
      - expr: count by (alertname, job, instance) (ALERTS{alertstate="firing"})
        eval_time: 9m
        exp_samples: []
      - expr: count by (alertname, job, instance) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="KvstoreDiskSpaceLow", job="kvstore", instance="a"}', value: 1}

  - name: all members report an alarm, which raises one alert
    interval: 1m
    input_series:
      - {series: 'up{job="kvstore", instance="healthy"}', values: 1x90}
      - series: 'etcd_debugging_server_alarms{job="kvstore", instance="a", alarm_type="NOSPACE"}'
        values: 1x5
      - series: 'etcd_debugging_server_alarms{job="kvstore", instance="b", alarm_type="NOSPACE"}'
        values: 1x5
    promql_expr_test:
      - expr: count by (alertname, job, instance) (ALERTS{alertstate="firing"})
        eval_time: 1m
        exp_samples:
          - {labels: '{alertname="KvstoreDatabaseSpaceExceeded", job="kvstore"}', value: 1}

  - name: certificates with 1, 10 and 30 days left, and broken files
    interval: 1m
    input_series:
      - {series: 'up{job="kvstore", instance="healthy"}', values: 1x90}
      - series: 'kvstore_certificate_expiry_timestamp_seconds{job="kvstore", instance="a"}'
        values: 86400x15
      - series: 'kvstore_certificate_expiry_timestamp_seconds{job="kvstore", instance="b"}'
        values: 864000x15
      - series: 'kvstore_certificate_expiry_timestamp_seconds{job="kvstore", instance="c"}'
        values: 2592000x15
      - series: 'kvstore_certificate_files_broken{job="kvstore", instance="c"}'
        values: 1x15
    promql_expr_test:
      - expr: count by (alertname, job, instance) (ALERTS{alertstate="firing"})
        eval_time: 1m
        exp_samples:
          - {labels: '{alertname="KvstoreCertificateExpiryImminent", job="kvstore", instance="a"}', value: 1}
      - expr: count by (alertname, job, instance) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="KvstoreCertificateExpiryImminent", job="kvstore", instance="a"}', value: 1}
          - {labels: '{alertname="KvstoreCertificateExpiring", job="kvstore", instance="a"}', value: 1}
          - {labels: '{alertname="KvstoreCertificateExpiring", job="kvstore", instance="b"}', value: 1}
          - {labels: '{alertname="KvstoreCertificateFilesBroken", job="kvstore", instance="c"}', value: 1}

  - name: backups are too old only once no member knows of a recent one
    interval: 1m
    input_series:
      - {series: 'up{job="kvstore", instance="healthy"}', values: 1x90}
      - series: 'kvstore_backup_age_seconds{job="kvstore", instance="a"}'
        values: 0+60x40
      - series: 'kvstore_backup_age_seconds{job="kvstore", instance="partitioned"}'
        values: 90000+60x40
      - series: 'kvstore_backup_interval_seconds{job="kvstore", instance="a"}'
        values: 600x40
    promql_expr_test:
      - expr: count by (alertname, job, instance) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples: []
      - expr: count by (alertname, job, instance) (ALERTS{alertstate="firing"})
        eval_time: 31m
        exp_samples:
          - {labels: '{alertname="KvstoreBackupTooOld", job="kvstore"}', value: 1}

  - name: a failed backup is reported for an hour
    interval: 1m
    input_series:
      - {series: 'up{job="kvstore", instance="healthy"}', values: 1x90}
      - series: 'kvstore_backup_failures_total{job="kvstore", instance="a"}'
        values: 0 0 1x80
    promql_expr_test:
      - expr: count by (alertname, job, instance) (ALERTS{alertstate="firing"})
        eval_time: 6m
        exp_samples: []
      - expr: count by (alertname, job, instance) (ALERTS{alertstate="firing"})
        eval_time: 7m
        exp_samples:
          - {labels: '{alertname="KvstoreBackupFailing", job="kvstore"}', value: 1}
      - expr: count by (alertname, job, instance) (ALERTS{alertstate="firing"})
        eval_time: 70m
        exp_samples: []

  - name: self-preservation raises one alert for the cluster
    interval: 1m
    input_series:
      - {series: 'up{job="kvstore", instance="healthy"}', values: 1x90}
      - series: 'kvstore_services_in_self_preservation{job="kvstore", instance="a"}'
        values: 1 1 1 0
      - series: 'kvstore_services_in_self_preservation{job="kvstore", instance="b"}'
        values: 1 1 1 0
    promql_expr_test:
      - expr: count by (alertname, job, instance) (ALERTS{alertstate="firing"})
        eval_time: 1m
        exp_samples:
          - {labels: '{alertname="KvstoreSelfPreservationActive", job="kvstore"}', value: 1}
      - expr: count by (alertname, job, instance) (ALERTS{alertstate="firing"})
        eval_time: 3m
        exp_samples: []

  - name: a service stays unavailable when its last instance expires
    interval: 1m
    input_series:
      - {series: 'up{job="kvstore", instance="healthy"}', values: 1x90}
      - series: 'kvstore_services_unavailable{job="kvstore", instance="a"}'
        values: 1 0x5
      - series: 'kvstore_services_lost{job="kvstore", instance="a"}'
        values: 0 1 1 1 0
    promql_expr_test:
      - expr: count by (alertname, job, instance) (ALERTS{alertstate="firing"})
        eval_time: 1m
        exp_samples: []
      - expr: count by (alertname, job, instance) (ALERTS{alertstate="firing"})
        eval_time: 2m
        exp_samples:
          - {labels: '{alertname="KvstoreServiceUnavailable", job="kvstore"}', value: 1}
      - expr: count by (alertname, job, instance) (ALERTS{alertstate="firing"})
        eval_time: 4m
        exp_samples: []

  - name: a proxy that moves to another member keeps its alert
    interval: 1m
    input_series:
      - {series: 'up{job="kvstore", instance="healthy"}', values: 1x90}
      - series: 'kvstore_xds_clients_rejecting{job="kvstore", instance="a"}'
        values: 1 1 1 0x7
      - series: 'kvstore_xds_clients_rejecting{job="kvstore", instance="b"}'
        values: 0 0 0 1x7
    promql_expr_test:
      - expr: count by (alertname, job, instance) (ALERTS{alertstate="firing"})
        eval_time: 4m
        exp_samples: []
      - expr: count by (alertname, job, instance) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="KvstoreProxyRejectsConfiguration", job="kvstore"}', value: 1}

  - name: each kind of limit raises an alert before it is reached
    interval: 1m
    input_series:
      - {series: 'up{job="kvstore", instance="healthy"}', values: 1x90}
      - series: 'kvstore_usage{job="kvstore", instance="a", kind="prefix", name="/jobs/", resource="bytes"}'
        values: 79 79 80 80 10
      - series: 'kvstore_usage_limit{job="kvstore", instance="a", kind="prefix", name="/jobs/", resource="bytes"}'
        values: 100x9
      - series: 'kvstore_usage{job="kvstore", instance="a", kind="namespace", name="pay", resource="keys"}'
        values: 79 79 80 80 10
      - series: 'kvstore_usage_limit{job="kvstore", instance="a", kind="namespace", name="pay", resource="keys"}'
        values: 100x9
      - series: 'kvstore_usage{job="kvstore", instance="a", kind="namespace", name="pay", resource="instances"}'
        values: 79 79 80 80 10
      - series: 'kvstore_usage_limit{job="kvstore", instance="a", kind="namespace", name="pay", resource="instances"}'
        values: 100x9
      - series: 'kvstore_usage{job="kvstore", instance="a", kind="role", name="pay", resource="leases"}'
        values: 79 79 80 80 10
      - series: 'kvstore_usage_limit{job="kvstore", instance="a", kind="role", name="pay", resource="leases"}'
        values: 100x9
      - series: 'kvstore_usage{job="kvstore", instance="a", kind="user", name="al", resource="watches"}'
        values: 79 79 80 80 10
      - series: 'kvstore_usage_limit{job="kvstore", instance="a", kind="user", name="al", resource="watches"}'
        values: 100x9
      - series: 'kvstore_usage{job="kvstore", instance="a", kind="user", name="al", resource="rate"}'
        values: 79 79 80 80 10
      - series: 'kvstore_usage_limit{job="kvstore", instance="a", kind="user", name="al", resource="rate"}'
        values: 100x9
    promql_expr_test:
      - expr: count by (alertname, kind, name, resource) (ALERTS{alertstate="firing"})
        eval_time: 2m
        exp_samples: []
      - expr: count by (alertname, kind, name, resource) (ALERTS{alertstate="firing"})
        eval_time: 3m
        exp_samples:
          - {labels: '{alertname="KvstoreQuotaNearlyFull", kind="prefix", name="/jobs/", resource="bytes"}', value: 1}
          - {labels: '{alertname="KvstoreQuotaNearlyFull", kind="namespace", name="pay", resource="keys"}', value: 1}
          - {labels: '{alertname="KvstoreQuotaNearlyFull", kind="namespace", name="pay", resource="instances"}', value: 1}
          - {labels: '{alertname="KvstoreQuotaNearlyFull", kind="role", name="pay", resource="leases"}', value: 1}
          - {labels: '{alertname="KvstoreQuotaNearlyFull", kind="user", name="al", resource="watches"}', value: 1}
          - {labels: '{alertname="KvstoreQuotaNearlyFull", kind="user", name="al", resource="rate"}', value: 1}
      - expr: count by (alertname, kind, name, resource) (ALERTS{alertstate="firing"})
        eval_time: 4m
        exp_samples: []

  - name: limits apply to each member, and usage without a limit raises no alert
    interval: 1m
    input_series:
      - {series: 'up{job="kvstore", instance="healthy"}', values: 1x90}
      - series: 'kvstore_usage{job="kvstore", instance="a", kind="user", name="spread", resource="watches"}'
        values: 60x9
      - series: 'kvstore_usage_limit{job="kvstore", instance="a", kind="user", name="spread", resource="watches"}'
        values: 100x9
      - series: 'kvstore_usage{job="kvstore", instance="b", kind="user", name="spread", resource="watches"}'
        values: 60x9
      - series: 'kvstore_usage_limit{job="kvstore", instance="b", kind="user", name="spread", resource="watches"}'
        values: 100x9
      - series: 'kvstore_usage{job="kvstore", instance="a", kind="user", name="uneven", resource="watches"}'
        values: 90x9
      - series: 'kvstore_usage_limit{job="kvstore", instance="a", kind="user", name="uneven", resource="watches"}'
        values: 100x9
      - series: 'kvstore_usage{job="kvstore", instance="b", kind="user", name="uneven", resource="watches"}'
        values: 0x9
      - series: 'kvstore_usage_limit{job="kvstore", instance="b", kind="user", name="uneven", resource="watches"}'
        values: 100x9
      - series: 'kvstore_usage{job="kvstore", instance="a", kind="user", name="banned", resource="leases"}'
        values: 0x9
      - series: 'kvstore_usage_limit{job="kvstore", instance="a", kind="user", name="banned", resource="leases"}'
        values: 0x9
      - series: 'kvstore_usage{job="kvstore", instance="a", kind="user", name="free", resource="leases"}'
        values: 9000x9
    promql_expr_test:
      - expr: count by (alertname, kind, name, resource) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="KvstoreQuotaNearlyFull", kind="user", name="uneven", resource="watches"}', value: 1}

  - name: a rate limit rejects a burst, and then only delays requests
    interval: 1m
    input_series:
      - {series: 'up{job="kvstore", instance="healthy"}', values: 1x90}
      - series: 'kvstore_rate_limited_requests_total{job="kvstore", instance="a", outcome="rejected"}'
        values: 0 0 50x20
      - series: 'kvstore_rate_limited_requests_total{job="kvstore", instance="a", outcome="delayed"}'
        values: 0+100x22
    promql_expr_test:
      - expr: count by (alertname, job, instance) (ALERTS{alertstate="firing"})
        eval_time: 2m
        exp_samples: []
      - expr: count by (alertname, job, instance) (ALERTS{alertstate="firing"})
        eval_time: 3m
        exp_samples:
          - {labels: '{alertname="KvstoreRateLimitRejecting", job="kvstore"}', value: 1}
      - expr: count by (alertname, job, instance) (ALERTS{alertstate="firing"})
        eval_time: 8m
        exp_samples: []

  - name: the store approaches its quota, unless it has none
    interval: 1m
    input_series:
      - {series: 'up{job="kvstore", instance="healthy"}', values: 1x90}
      - series: 'kvstore_quota_charged_bytes{job="kvstore", instance="a"}'
        values: 79 79 80 80 10
      - series: 'etcd_server_quota_backend_bytes{job="kvstore", instance="a"}'
        values: 100x9
      - series: 'kvstore_quota_charged_bytes{job="kvstore", instance="b"}'
        values: 500x9
      - series: 'etcd_server_quota_backend_bytes{job="kvstore", instance="b"}'
        values: 0x9
    promql_expr_test:
      - expr: count by (alertname, job, instance) (ALERTS{alertstate="firing"})
        eval_time: 2m
        exp_samples: []
      - expr: count by (alertname, job, instance) (ALERTS{alertstate="firing"})
        eval_time: 3m
        exp_samples:
          - {labels: '{alertname="KvstoreDatabaseSpaceLow", job="kvstore"}', value: 1}
      - expr: count by (alertname, job, instance) (ALERTS{alertstate="firing"})
        eval_time: 4m
        exp_samples: []
