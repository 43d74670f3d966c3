# Prometheus alerting rules: list this file under `rule_files`. See docs/operating/monitoring.md.
# docs/operating/troubleshooting.md has an entry for each alert.
#
# A node that comes back at another address begins new series. So a condition of the whole cluster is aggregated over
# its nodes, and a counter counts from its first sample.
groups:
  - name: larder
    rules:
      - alert: LarderNodeDown
        expr: up{job="larder"} == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} does not answer Prometheus"
          description: "The others serve its data, as long as they are a majority. Start it again, or remove it: larder remove."

      - alert: LarderGone
        expr: absent(up{job="larder"} == 1)
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "No node answers Prometheus"
          description: "All are down, or their addresses cannot be found. Start them again: they load their persisted data."

      - alert: LarderPartitionsWithoutWrites
        expr: max without (instance, pod) (larder_partitions_without_writes) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} partitions accept no writes"
          description: "Their leader or most of their replicas are unreachable. larder status names the missing nodes."

      - alert: LarderNodesApart
        expr: min without (instance, pod) (larder_cluster_nodes_connected < larder_cluster_nodes)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A node reaches only {{ $value }} nodes of its cluster"
          description: "A node is down, or the network between their peer ports is cut. larder status names the nodes."

      - alert: LarderNotReady
        expr: larder_ready == 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is not ready"
          description: "Some of its replicas have not caught up. larder status says why."

      - alert: LarderWritesLost
        expr: max without (instance, pod) (larder_partition_losses_unacknowledged) > 0
        labels: {severity: critical}
        annotations:
          summary: "A partition recovered from a replica that may lack acknowledged writes"
          description: "Most of its replicas lost their state at the same time. larder acknowledge ends this alert."

      - alert: LarderCommandPanicked
        expr: >-
          increase(larder_command_panics_total[1h]) > 0
          or max_over_time(larder_command_panics_total[1h]) > 0 unless larder_command_panics_total offset 1h
        labels: {severity: warning}
        annotations:
          summary: "A command has failed on {{ $labels.instance }} because of a bug in Larder"
          description: "larder events names it, and says whether keys were dropped. The node's log has the place."

      - alert: LarderNodePanicked
        expr: time() - max_over_time(larder_fatal_panic_timestamp_seconds[1h]) < 3600
        labels: {severity: critical}
        annotations:
          summary: "A panic has ended {{ $labels.instance }}, which has restarted"
          description: "Its log has the place. larder check compares its replicas with the others."

      - alert: LarderReplicaQuarantined
        expr: larder_replicas_quarantined > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} replicas on {{ $labels.instance }} serve nothing, since they may differ from the others"
          description: "They wait for a resync, or for a majority of their replicas. larder status names missing nodes."

      - alert: LarderFeedLags
        expr: max without (instance, pod) (larder_cache_feed_lag_seconds > larder_cache_feed_max_lag_seconds)
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Tagged keys older than max-lag are misses, since a change feed lags or is down"
          description: "Check larder follow. Its replication slot retains WAL on the disk of Postgres meanwhile."

      - alert: LarderTableNotFollowed
        expr: max without (instance, pod) (larder_cache_feed_uncovered_tables) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The tagged keys of a table are misses, since its change feed does not cover it"
          description: "larder status names the table, and the log of larder follow has the remedy."

      - alert: LarderWritesRefused
        expr: rate(larder_error_replies_total{prefix="OOM"}[5m]) > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} refuses writes, since its memory is full"
          description: "Raise maxmemory, or set a maxmemory-policy that may evict keys."

      - alert: LarderSaveFailed
        expr: larder_last_save_failed == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot write its checkpoint"
          description: "A shutdown of all nodes could lose the writes since the last checkpoint. The node's log has the reason."

      - alert: LarderLogWaits
        expr: larder_log_waits_for_disk == 1
        for: 10s
        labels: {severity: critical}
        annotations:
          summary: "The disk of {{ $labels.instance }} is full"
          description: "Its write-ahead log cannot be written. A single node refuses writes until space is freed."

      - alert: LarderSourceNotInStep
        expr: larder_source_in_step == 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} follows {{ $labels.source }}, and lacks some of its data"
          description: "Do not switch clients over yet. `larder status` says what is missing."

      # A node that is cut off has old reports, so the lowest lag and age count.
      - alert: LarderMirrorLags
        expr: min without (instance, pod) (larder_mirror_lag_seconds and larder_mirror_first_scan == 0) > 60
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Mirror {{ $labels.mirror }} is {{ $value | humanizeDuration }} behind"
          description: "Its target may lack the writes of that time. See `larder status` and the mirror's output."

      - alert: LarderMirrorSilent
        expr: min without (instance, pod) (larder_mirror_report_age_seconds) > 60
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Mirror {{ $labels.mirror }} has stopped reporting"
          description: "Its output says why. Restart it, or end this alert with LARDER MIRROR FORGET."

      - alert: LarderMirrorFirstScanSlow
        expr: min without (instance, pod) (larder_mirror_first_scan) == 1
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "Mirror {{ $labels.mirror }} has not finished its first scan"
          description: "Its target may lack any key. Check whether the mirror keeps restarting."

      - alert: LarderMirrorTrouble
        expr: max without (instance, pod) (larder_mirror_refused_keys + larder_mirror_trouble) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Mirror {{ $labels.mirror }} reports a problem, or its target refuses keys"
          description: "The target may differ from this cluster. See `larder status` and the mirror's output."

      - alert: LarderReplicaResyncing
        expr: larder_replicas_resyncing > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has been resyncing for ten minutes"
          description: "Stop no other node. Check the CPU and the network of this one."

      - alert: LarderNodeSlow
        expr: larder_node_slow > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has been slow for ten minutes, for its {{ $labels.cause }}"
          description: "Other nodes do its work, but would have to wait for it if one of them failed. See larder status."

      - alert: LarderSnapshotsRestart
        expr: increase(larder_snapshot_readers_revoked_total[15m]) > 0
        for: 20m
        labels: {severity: warning}
        annotations:
          summary: "Checkpoints, backups or snapshots of {{ $labels.instance }} cannot keep up with the writes"
          description: "Its log says which. Check the speed of its disk and its network."

      - alert: LarderClientsNearLimit
        expr: larder_connected_clients > 0.9 * larder_maxclients
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has {{ $value }} clients, and will soon refuse new ones"
          description: "Raise maxclients, or look for clients that leave connections open."

      - alert: LarderCertificateEnds
        expr: larder_certificate_end_timestamp_seconds < time() + 14 * 86400
        labels: {severity: warning}
        annotations:
          summary: "A certificate in the {{ $labels.file }} of {{ $labels.instance }} expires within two weeks"
          description: "The node loads renewed certificates without a restart."
