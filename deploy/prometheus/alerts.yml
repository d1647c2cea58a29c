# Alerts for the job `ultrakv`. If it has several clusters, give their targets the label `ultrakv_cluster`.
# The first group has the original system's names.
groups:
  - name: cache
    rules:
      - alert: SystemDown
        expr: >-
          up{job="ultrakv", app_kubernetes_io_component!="blocks"} == 0 or absent(up{job="ultrakv"})
          or group by (ultrakv_cluster) (last_over_time(up{job="ultrakv", ultrakv_cluster!=""}[1h]))
          unless on (ultrakv_cluster) up{job="ultrakv"}
        for: 1m
        labels: {severity: critical}
        annotations: {summary: A node cannot be scraped.}
      - alert: CriticalLatency
        expr: histogram_quantile(0.95, sum by (ultrakv_cluster, le) (rate(ultrakv_process_latency_seconds_bucket[5m]))) > 2
        for: 5m
        labels: {severity: critical}
        annotations: {summary: The P95 of inference requests is above 2 s.}
      - alert: HighErrorRate
        expr: sum by (ultrakv_cluster) (rate(system_errors_total[5m])) > 0.1
        for: 5m
        labels: {severity: critical}
        annotations: {summary: More than 0.1 inference requests per second fail.}
      - alert: LowCacheHitRate
        expr: >-
          sum by (ultrakv_cluster) (rate(kv_cache_requests_total{status="hit"}[5m]))
          / sum by (ultrakv_cluster) (rate(kv_cache_requests_total[5m])) < 0.5
        for: 15m
        labels: {severity: warning}
        annotations: {summary: Fewer than half of the inference requests hit the cache.}
      # A full cache is normal, and matters only together with LowCacheHitRate.
      - alert: HighMemoryUsage
        expr: kv_cache_memory_usage_ratio > 0.9
        for: 10m
        labels: {severity: info}
        annotations: {summary: A node uses more than 90 % of its budget.}
      - alert: LowThroughput
        expr: >-
          sum by (ultrakv_cluster) (rate(kv_cache_requests_total[5m])) < 20 and sum by (ultrakv_cluster) (ultrakv_generations_queued) > 0
        for: 15m
        labels: {severity: warning}
        annotations: {summary: Requests are queued while fewer than 20 per second complete.}
      - alert: CacheWarmingRecommended
        expr: ultrakv_uptime_seconds < 1800 and kv_cache_hit_rate < 0.3 and rate(kv_cache_cache_misses_total[5m]) > 0
        for: 5m
        labels: {severity: info}
        annotations: {summary: A node that started recently misses most requests.}
      # Silent until scheduled backups have been on for a day.
      - alert: BackupPending
        expr: >-
          sum by (ultrakv_cluster) (increase(ultrakv_scheduled_backups_total{outcome="done"}[1d])) == 0
          and count by (ultrakv_cluster) (ultrakv_scheduled_backups_total offset 1d)
        labels: {severity: warning}
        annotations: {summary: No scheduled backup succeeded in the last day.}
      - alert: BackupFailing
        expr: increase(ultrakv_scheduled_backups_total{outcome="failed"}[30m]) > 1
        labels: {severity: warning}
        annotations: {summary: "Scheduled backups fail repeatedly; `ultrakv doctor` says why."}

  - name: engines
    rules:
      # Workloads differ too much for a fixed rate.
      - alert: EngineHitsFell
        expr: >-
          sum by (ultrakv_cluster, model) (rate(ultrakv_engine_tokens_total{result="hit"}[10m]))
          / sum by (ultrakv_cluster, model) (rate(ultrakv_engine_tokens_total[10m]))
          <= sum by (ultrakv_cluster, model) (rate(ultrakv_engine_tokens_total{result="hit"}[6h]))
          / sum by (ultrakv_cluster, model) (rate(ultrakv_engine_tokens_total[6h])) / 2
        for: 15m
        labels: {severity: warning}
        annotations: {summary: "The engines of {{ $labels.model }} have no hits, or half their usual rate; `ultrakv stats` says why."}
      - alert: EngineRequestsRefused
        expr: >-
          sum by (ultrakv_cluster, code) (rate(ultrakv_binary_requests_total{code!~"ok|handle_invalid"}[5m]))
          > on (ultrakv_cluster) group_left sum by (ultrakv_cluster) (rate(ultrakv_binary_requests_total[5m])) / 100
        for: 10m
        labels: {severity: warning}
        annotations: {summary: "More than 1 % of the engines' requests are refused with {{ $labels.code }}."}
      - alert: EnginesOnTcp
        expr: sum by (ultrakv_cluster, reason) (rate(ultrakv_binary_fallbacks_total[2m])) > 0
        for: 15m
        labels: {severity: warning}
        annotations: {summary: "An engine uses TCP instead of shared memory; `ultrakv doctor` names it."}

  - name: services
    rules:
      # A delivery is a webhook's message, and no user's order.
      - alert: TasksFailing
        expr: >-
          sum by (ultrakv_cluster, kind) (increase(ultrakv_tasks_ended_total{kind!="delivery", status="failed"}[15m]))
          > sum by (ultrakv_cluster, kind) (increase(ultrakv_tasks_ended_total[15m])) / 10
        labels: {severity: warning}
        annotations: {summary: "More than 10 % of the {{ $labels.kind }} tasks failed; the log has the error of each."}

  - name: cluster
    rules:
      # Service discovery drops a stopped replica, so SystemDown does not see it. Both leave out block members, which come and go.
      - alert: NodesMissing
        expr: >-
          count by (ultrakv_cluster) (up{job="ultrakv", app_kubernetes_io_component!="blocks"})
          < max_over_time(count by (ultrakv_cluster) (up{job="ultrakv", app_kubernetes_io_component!="blocks"})[1h:1m])
        for: 5m
        labels: {severity: warning}
        annotations: {summary: There are fewer nodes than in the last hour.}
      - alert: NodeNotReady
        expr: ultrakv_ready == 0
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "A node is not ready; /readyz?verbose says why."}
      - alert: NoLeader
        expr: max by (ultrakv_cluster) (ultrakv_raft_is_leader) == 0
        for: 1m
        labels: {severity: critical}
        annotations: {summary: "The cluster has no leader, so entries are unavailable."}
      - alert: CacheLost
        expr: time() - ultrakv_cache_lost_timestamp_seconds < 3600
        labels: {severity: warning}
        annotations: {summary: "A node lost its blocks in {{ $labels.store }} ({{ $labels.reason }}); `ultrakv doctor` says more."}
      - alert: MemoryFolderDeleted
        expr: ultrakv_memory_folder_deleted == 1
        labels: {severity: warning}
        annotations: {summary: "A node's memory folder was deleted, so its next start will be empty."}
      - alert: DiskTierFailing
        expr: ultrakv_entry_log_ready == 0 or ultrakv_disk_ready == 0 or ultrakv_disk_folders_failed > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: >-
            A node cannot write to {{ if eq $labels.__name__ "ultrakv_entry_log_ready" }}the disk of persistence.path{{ else }}a disk for blocks{{ end }}.
      - alert: DiskFolderFailing
        expr: ultrakv_disk_folder_ready == 0
        for: 10m
        labels: {severity: warning}
        annotations: {summary: "The block folder {{ $labels.folder }} is full, hung, read-only or absent."}
      - alert: DiskErrors
        expr: >-
          increase(ultrakv_disk_write_errors_total[30m]) > 0 or increase(ultrakv_disk_damaged_blocks_total[30m]) > 0
          or increase(ultrakv_entry_log_errors_total[30m]) > 0 or (ultrakv_entry_log_errors_total > 0 and ultrakv_uptime_seconds < 1800)
        labels: {severity: warning}
        annotations: {summary: A node's disk failed a write or returned damaged data.}
      - alert: DiskTooSlow
        expr: rate(ultrakv_disk_dropped_blocks_total[5m]) > 0
        for: 15m
        labels: {severity: warning}
        annotations: {summary: Evicted blocks do not reach a node's disk.}
      - alert: RequestsFailing
        expr: >-
          sum by (ultrakv_cluster) (rate(ultrakv_http_requests_total{status=~"503|507", route!~"/readyz|/healthz?|.*/health"}[5m])) > 0.1
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "Writes are refused or entries are unavailable; `ultrakv doctor` says why."}
      - alert: GpuFailing
        expr: >-
          ultrakv_gpu_ready == 0 or increase(ultrakv_gpu_out_of_memory_total[30m]) > 0
          or increase(ultrakv_gpu_damaged_blocks_total[30m]) > 0
        labels: {severity: warning}
        annotations: {summary: "A GPU is lost, is out of memory or returned damaged blocks."}
      - alert: UpstreamDown
        expr: ultrakv_outbound_circuit_open == 1 or ultrakv_database_up == 0
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "A model server, another target or the database cannot be used."}
      - alert: ClusterLimitNear
        expr: ultrakv_cluster_limit_used >= 0.9 * ultrakv_cluster_limit_max
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "The directory, the members or the connections are near their limit; `ultrakv doctor` says what to do."}
      - alert: CertificateExpiring
        expr: ultrakv_certificate_expiry_timestamp_seconds - time() < 30 * 86400
        labels: {severity: warning}
        annotations: {summary: A certificate expires within 30 days.}
