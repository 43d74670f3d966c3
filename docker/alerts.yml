# Alerts for Prometheus: name this file under `rule_files` of its configuration. docs/operations.md has the rest.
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
          description: "All are down, or their addresses cannot be found. Start them again: they have what was saved."

      - alert: LarderPartitionsWithoutWrites
        expr: larder_partitions_without_writes > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} partitions take no writes, as {{ $labels.instance }} sees it"
          description: "Their leader or most of their copies cannot be reached. larder status shows who is missing."

      - alert: LarderNodesApart
        expr: larder_cluster_nodes_connected < larder_cluster_nodes
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} reaches only {{ $value }} nodes of its cluster"
          description: "A node is down, or the network between their peer ports is cut. larder status names the nodes."

      - alert: LarderNotReady
        expr: larder_ready == 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is not ready"
          description: "Some of its copies have not caught up. larder status says why."

      - alert: LarderWritesLost
        expr: increase(larder_partition_losses_total[1h]) > 0
        labels: {severity: critical}
        annotations:
          summary: "A partition went on from a copy that may have missed answered writes"
          description: "Most of its copies were lost at the same time."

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
          summary: "{{ $labels.instance }} cannot save its items"
          description: "A stop of all nodes would lose what was written since the last save. The log of the node has the reason."

      - alert: LarderLogWaits
        expr: larder_log_waits_for_disk == 1
        for: 10s
        labels: {severity: critical}
        annotations:
          summary: "The disk of {{ $labels.instance }} is full"
          description: "Its log of changes cannot be written. A node that is alone refuses writes until there is room."

      - alert: LarderSourceNotInStep
        expr: larder_source_in_step == 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} follows {{ $labels.source }}, and lacks some of its data"
          description: "Do not switch clients over yet. `larder status` says what is missing."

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
          summary: "A certificate in the {{ $labels.file }} of {{ $labels.instance }} ends within two weeks"
          description: "A node takes new files without a restart."
