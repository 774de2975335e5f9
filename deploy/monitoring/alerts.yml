# Prometheus alert rules for kvstore. See docs/how-to/monitoring.md.
#
# Members are scraped by a job whose name contains "kvstore". Members with the same `cluster`,
# `namespace` and `job` labels form one cluster; the first two labels are optional.
groups:
  - name: kvstore-clusters
    rules:
      - alert: KvstoreClusterDown
        expr: max by (cluster, namespace, job) (up{job=~".*kvstore.*"}) == 0
        for: 3m
        labels:
          severity: critical
        annotations:
          summary: Prometheus cannot scrape any member of {{ $labels.job }}.
          description: All members are stopped or unreachable, so clients probably cannot connect.
          runbook_url: docs/how-to/troubleshooting.md#member-down-or-no-leader

      # `absent` alone would miss one of several clusters, so each is remembered for a day.
      - alert: KvstoreClusterMissing
        expr: |
          (
            group by (cluster, namespace, job) (
              last_over_time(etcd_server_has_leader{job=~".*kvstore.*"}[1d])
            ) unless on (cluster, namespace, job) up{job=~".*kvstore.*"}
          ) or on () absent(up{job=~".*kvstore.*"})
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: Prometheus has no targets for {{ or $labels.job "any kvstore cluster" }}.
          description: All pods are pending or deleted, or service discovery no longer finds them.
          runbook_url: docs/how-to/troubleshooting.md#member-down-or-no-leader

      # Counting targets would include learners and omit members that have no target. The range
      # keeps the alert active while the remaining members crash and restart. A learner holds no
      # elections, so it can still report a leader that is gone.
      - alert: KvstoreQuorumLost
        expr: |
          group by (cluster, namespace, job) (
            last_over_time(etcd_server_has_leader{job=~".*kvstore.*"}[3m]) == 0
          ) unless on (cluster, namespace, job) (
            etcd_server_has_leader == 1 unless etcd_server_is_learner == 1
          )
        for: 3m
        labels:
          severity: critical
        annotations:
          summary: No voting member of {{ $labels.job }} has a leader.
          description: Writes and linearizable reads fail until a majority is connected again.
          runbook_url: docs/how-to/troubleshooting.md#member-down-or-no-leader

  - name: kvstore-members
    rules:
      - alert: KvstoreMemberDown
        expr: up{job=~".*kvstore.*"} == 0
        for: 3m
        labels:
          severity: warning
        annotations:
          summary: Prometheus cannot scrape {{ $labels.instance }}.
          description: The member is stopped, unreachable or blocked. Its other alerts cannot fire.
          runbook_url: docs/how-to/troubleshooting.md#member-down-or-no-leader

      # With service discovery, a member that does not run may have no target, as with a pending
      # pod. Only its peers know that it is missing.
      - alert: KvstoreMemberUnreachable
        expr: |
          max by (cluster, namespace, job, Remote) (etcd_network_known_peers{job=~".*kvstore.*"})
            unless on (cluster, namespace, job, Remote) etcd_network_active_peers == 1
            unless on (cluster, namespace, job) up == 0
        for: 3m
        labels:
          severity: warning
        annotations:
          summary: No member of {{ $labels.job }} is connected to member {{ $labels.Remote }}.
          description: The member is not running or is partitioned from the others.
          runbook_url: docs/how-to/troubleshooting.md#member-down-or-no-leader

      - alert: KvstoreNoLeader
        expr: etcd_server_has_leader{job=~".*kvstore.*"} == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: Member {{ $labels.instance }} has no leader.
          description: Writes and linearizable reads through this member fail.
          runbook_url: docs/how-to/troubleshooting.md#member-down-or-no-leader

      # Compares with the commit index of a minute ago, so that the time between the scrapes of
      # two members does not count as lag, whatever the write rate.
      - alert: KvstoreLearnerLagging
        expr: |
          (etcd_server_proposals_applied_total{job=~".*kvstore.*"} and etcd_server_is_learner == 1)
            < on (cluster, namespace, job) group_left ()
          max by (cluster, namespace, job) (etcd_server_proposals_committed_total offset 1m)
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Learner {{ $labels.instance }} is more than a minute behind the cluster.
          description: Its watches, DNS responses and proxy configuration are out of date.
          runbook_url: docs/how-to/troubleshooting.md#lagging-learner

  - name: kvstore-storage
    rules:
      - alert: KvstoreDiskStalled
        expr: kvstore_disk_stalled == 1
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: The disk of {{ $labels.instance }} is not responding.
          description: The member rejects writes until its disk recovers.
          runbook_url: docs/how-to/troubleshooting.md#full-failed-or-hung-disk

      # A member repairs itself at startup, so the counter can increase while it is not scraped.
      - alert: KvstoreFilesCorrupt
        expr: increase(kvstore_repairs_total[6h]) > 0
        for: 0m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }} has repaired a corrupt file.'
          description: Its disk may be failing.
          runbook_url: docs/how-to/troubleshooting.md#corrupt-data-directory

      # A snapshot needs as much space as the store. A member may use all of a disk that is large
      # enough for its quota, because it frees its own files in time.
      - alert: KvstoreDiskSpaceLow
        expr: |
          kvstore_disk_free_bytes < 512 * 1024 * 1024 + etcd_mvcc_db_total_size_in_bytes
            unless kvstore_disk_missing_bytes == 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: Member {{ $labels.instance }} has {{ $value | humanize1024 }}B of free disk space.
          description: Snapshots may not fit. At 256 MiB, the member stops accepting writes.
          runbook_url: docs/how-to/troubleshooting.md#low-disk-space

      # A member is fenced below 256 MiB and resumes at 320 MiB. One that the quorum needs is not
      # fenced, but rejects writes.
      - alert: KvstoreDiskFull
        expr: |
          (kvstore_disk_free_bytes < 256 * 1024 * 1024 unless kvstore_disk_missing_bytes == 0)
            or (kvstore_disk_free_bytes < 320 * 1024 * 1024 and kvstore_member_fenced == 1)
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: The disk of {{ $labels.instance }} is full ({{ $value | humanize1024 }}B free).
          description: The member rejects writes until 320 MiB are free.
          runbook_url: docs/how-to/troubleshooting.md#low-disk-space

      - alert: KvstoreDatabaseSpaceLow
        expr: |
          max by (cluster, namespace, job) (
            kvstore_quota_charged_bytes / (etcd_server_quota_backend_bytes > 0)
          ) >= 0.8
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: The store of {{ $labels.job }} uses {{ $value | humanizePercentage }} of its quota.
          description: At the quota, all members reject puts and new leases.
          runbook_url: docs/how-to/troubleshooting.md#database-space-exceeded-nospace

      - alert: KvstoreDatabaseSpaceExceeded
        expr: |
          max by (cluster, namespace, job) (
            etcd_debugging_server_alarms{job=~".*kvstore.*", alarm_type="NOSPACE"}
          ) == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: The store of {{ $labels.job }} has reached its quota.
          description: >-
            All members reject puts and new leases. Delete keys or raise the quota. The alarm clears
            itself once the live data fits, unless compaction by size is turned off.
          runbook_url: docs/how-to/troubleshooting.md#database-space-exceeded-nospace

      - alert: KvstoreClusterCorrupt
        expr: |
          max by (cluster, namespace, job) (
            etcd_debugging_server_alarms{job=~".*kvstore.*", alarm_type="CORRUPT"}
          ) == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: A member of {{ $labels.job }} has data that differs from the others'.
          description: All members reject writes until the CORRUPT alarm is disarmed.
          runbook_url: docs/how-to/troubleshooting.md#corrupt-cluster-corrupt

  - name: kvstore-quotas
    rules:
      # The highest value counts, because watches and requests are limited on each member. A limit
      # of 0 that nothing exceeds raises no alert.
      - alert: KvstoreQuotaNearlyFull
        expr: |
          max by (cluster, namespace, job, kind, name, resource) (
            kvstore_usage / clamp_min(kvstore_usage_limit, 1)
          ) >= 0.8
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: >-
            The {{ $labels.kind }} {{ $labels.name }} uses {{ $value | humanizePercentage }} of its
            limit on {{ $labels.resource }}.
          description: At the limit, its requests for more are delayed or rejected.
          runbook_url: docs/how-to/troubleshooting.md#nearly-full-quota-or-rate-limit

      # A burst between two scrapes does not appear in `kvstore_usage`.
      - alert: KvstoreRateLimitRejecting
        expr: |
          sum by (cluster, namespace, job) (
            increase(kvstore_rate_limited_requests_total{outcome="rejected"}[5m])
          ) > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: A rate limit of {{ $labels.job }} rejected requests within the last five minutes.
          description: A user or role sends more requests than its quota allows.
          runbook_url: docs/how-to/troubleshooting.md#nearly-full-quota-or-rate-limit

  - name: kvstore-certificates
    rules:
      - alert: KvstoreCertificateExpiring
        expr: kvstore_certificate_expiry_timestamp_seconds - time() < 14 * 86400
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: A {{ $labels.side }} certificate of {{ $labels.instance }} has less than 14 days left.
          description: TLS handshakes fail once it has expired.
          runbook_url: docs/how-to/troubleshooting.md#expiring-or-unusable-certificates

      - alert: KvstoreCertificateExpiryImminent
        expr: kvstore_certificate_expiry_timestamp_seconds - time() < 2 * 86400
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: A {{ $labels.side }} certificate of {{ $labels.instance }} has less than 2 days left.
          description: TLS handshakes fail once it has expired.
          runbook_url: docs/how-to/troubleshooting.md#expiring-or-unusable-certificates

      - alert: KvstoreCertificateFilesBroken
        expr: kvstore_certificate_files_broken == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Member {{ $labels.instance }} cannot load its {{ $labels.side }} certificate files.
          description: The member will not start again until the files are repaired.
          runbook_url: docs/how-to/troubleshooting.md#expiring-or-unusable-certificates

  - name: kvstore-backups
    rules:
      # The lowest age counts, because a partitioned member does not learn of new backups.
      - alert: KvstoreBackupTooOld
        expr: |
          min by (cluster, namespace, job) (kvstore_backup_age_seconds)
            > 2 * max by (cluster, namespace, job) (kvstore_backup_interval_seconds)
        for: 10m
        labels:
          severity: critical
        annotations:
          summary: No backup of {{ $labels.job }} has succeeded for {{ $value | humanizeDuration }}.
          description: That is more than two backup intervals.
          runbook_url: docs/how-to/troubleshooting.md#old-or-failing-backups

      - alert: KvstoreBackupFailing
        expr: sum by (cluster, namespace, job) (increase(kvstore_backup_failures_total[1h])) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: A backup of {{ $labels.job }} failed within the last hour.
          description: The log of the member that attempted it has the cause.
          runbook_url: docs/how-to/troubleshooting.md#old-or-failing-backups

  - name: kvstore-services
    rules:
      - alert: KvstoreSelfPreservationActive
        expr: max by (cluster, namespace, job) (kvstore_services_in_self_preservation) > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: Self-preservation is active for {{ $value }} service(s) in {{ $labels.job }}.
          description: Many instances missed their heartbeats together and may still receive traffic.
          runbook_url: docs/how-to/troubleshooting.md#self-preservation-is-active

      # A service leaves the catalog with its last instance, and then counts as lost.
      - alert: KvstoreServiceUnavailable
        expr: max by (cluster, namespace, job) (kvstore_services_unavailable + kvstore_services_lost) > 0
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "{{ $value }} service(s) in {{ $labels.job }} have no healthy instance."
          description: Lookups for these services return no instance to call.
          runbook_url: docs/how-to/troubleshooting.md#service-without-a-healthy-instance

      - alert: KvstoreProxyRejectsConfiguration
        expr: sum by (cluster, namespace, job) (kvstore_xds_clients_rejecting) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value }} xDS client(s) of {{ $labels.job }} rejected their configuration."
          description: They keep their previous routes and policies.
          runbook_url: docs/how-to/troubleshooting.md#proxy-rejects-its-configuration
