# Tests of docker/alerts.yml, for `promtool test rules`. Node "old" is replaced by "new", which has another address.
rule_files: [../../../docker/alerts.yml]
evaluation_interval: 1m
tests:
  - name: counters whose first sample is their last value
    interval: 1m
    input_series:
      - {series: 'up{job="larder", instance="old"}', values: 1x9 stale}
      - {series: 'up{job="larder", instance="new"}', values: _x10 1x200}
      - {series: 'larder_partition_losses_unacknowledged{instance="old"}', values: 0x9 stale}
      - {series: 'larder_partition_losses_unacknowledged{instance="new"}', values: _x10 3x100 0x100}
      - {series: 'larder_command_panics_total{instance="old"}', values: 0x9 stale}
      - {series: 'larder_command_panics_total{instance="new"}', values: _x10 1x200}
      - {series: 'larder_fatal_panic_timestamp_seconds{instance="new"}', values: _x10 590x200}
    promql_expr_test:
      - {expr: ALERTS, eval_time: 5m, exp_samples: []}
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 12m
        exp_samples:
          - {labels: '{alertname="LarderWritesLost"}', value: 1}
          - {labels: '{alertname="LarderCommandPanicked"}', value: 1}
          - {labels: '{alertname="LarderNodePanicked"}', value: 1}
      - expr: count by (alertname) (ALERTS)
        eval_time: 100m
        exp_samples: [{labels: '{alertname="LarderWritesLost"}', value: 1}]
      - {expr: ALERTS, eval_time: 120m, exp_samples: []}

  - name: conditions of the cluster stay in force
    interval: 1m
    input_series:
      - {series: 'up{job="larder", instance="old"}', values: 1x9 stale}
      - {series: 'up{job="larder", instance="new"}', values: _x10 1x20}
      - {series: 'larder_partitions_without_writes{instance="old"}', values: 2x9 stale}
      - {series: 'larder_partitions_without_writes{instance="new"}', values: _x10 2x20}
      - {series: 'larder_cluster_nodes{instance="old"}', values: 3x9 stale}
      - {series: 'larder_cluster_nodes{instance="new"}', values: _x10 3x20}
      - {series: 'larder_cluster_nodes_connected{instance="old"}', values: 2x9 stale}
      - {series: 'larder_cluster_nodes_connected{instance="new"}', values: _x10 2x20}
      - {series: 'larder_cache_feed_lag_seconds{instance="old"}', values: 60x9 stale}
      - {series: 'larder_cache_feed_lag_seconds{instance="new"}', values: _x10 60x20}
      - {series: 'larder_cache_feed_max_lag_seconds{instance="old"}', values: 5x9 stale}
      - {series: 'larder_cache_feed_max_lag_seconds{instance="new"}', values: _x10 5x20}
      - {series: 'larder_cache_feed_uncovered_tables{instance="old"}', values: 1x9 stale}
      - {series: 'larder_cache_feed_uncovered_tables{instance="new"}', values: _x10 1x20}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="LarderPartitionsWithoutWrites"}', value: 1}
          - {labels: '{alertname="LarderNodesApart"}', value: 1}
          - {labels: '{alertname="LarderFeedLags"}', value: 1}
          - {labels: '{alertname="LarderTableNotFollowed"}', value: 1}

  - name: conditions of a node follow it to its new address
    interval: 1m
    input_series:
      - {series: 'up{job="larder", instance="old"}', values: 1x9 stale}
      - {series: 'up{job="larder", instance="new"}', values: _x10 1x60}
      - {series: 'larder_ready{instance="old"}', values: 0x9 stale}
      - {series: 'larder_ready{instance="new"}', values: _x10 0x60}
      - {series: 'larder_replicas_quarantined{instance="new"}', values: _x10 1x60}
      - {series: 'larder_error_replies_total{instance="new", prefix="OOM"}', values: _x10 500+10x60}
      - {series: 'larder_last_save_failed{instance="old"}', values: 1x9 stale}
      - {series: 'larder_last_save_failed{instance="new"}', values: _x10 1x60}
      - {series: 'larder_log_waits_for_disk{instance="new"}', values: _x10 1x60}
      - {series: 'larder_source_in_step{instance="new"}', values: _x10 0x60}
      - {series: 'larder_connected_clients{instance="new"}', values: _x10 95x60}
      - {series: 'larder_maxclients{instance="new"}', values: _x10 100x60}
      - {series: 'larder_certificate_end_timestamp_seconds{instance="new"}', values: _x10 86400x60}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 45m
        exp_samples:
          - {labels: '{alertname="LarderNotReady", instance="new"}', value: 1}
          - {labels: '{alertname="LarderReplicaQuarantined", instance="new"}', value: 1}
          - {labels: '{alertname="LarderWritesRefused", instance="new"}', value: 1}
          - {labels: '{alertname="LarderSaveFailed", instance="new"}', value: 1}
          - {labels: '{alertname="LarderLogWaits", instance="new"}', value: 1}
          - {labels: '{alertname="LarderSourceNotInStep", instance="new"}', value: 1}
          - {labels: '{alertname="LarderClientsNearLimit", instance="new"}', value: 1}
          - {labels: '{alertname="LarderCertificateEnds", instance="new"}', value: 1}

  - name: nodes that do not come back
    interval: 1m
    input_series:
      - {series: 'up{job="larder", instance="old"}', values: 1x9 stale}
      - {series: 'up{job="larder", instance="new"}', values: _x10 0x20}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="LarderNodeDown"}', value: 1}
          - {labels: '{alertname="LarderGone"}', value: 1}

  - name: mirrors
    interval: 1m
    input_series:
      - {series: 'larder_mirror_lag_seconds{mirror="dead", instance="old"}', values: 0+60x9 stale}
      - {series: 'larder_mirror_lag_seconds{mirror="dead", instance="new"}', values: _x10 600+60x60 stale}
      - {series: 'larder_mirror_report_age_seconds{mirror="dead", instance="old"}', values: 0+60x9 stale}
      - {series: 'larder_mirror_report_age_seconds{mirror="dead", instance="new"}', values: _x10 600+60x60 stale}
      - {series: 'larder_mirror_first_scan{mirror="dead", instance="old"}', values: 0x9 stale}
      - {series: 'larder_mirror_first_scan{mirror="dead", instance="new"}', values: _x10 0x60 stale}
      - {series: 'larder_mirror_lag_seconds{mirror="scanning", instance="new"}', values: 0+60x70}
      - {series: 'larder_mirror_report_age_seconds{mirror="scanning", instance="new"}', values: 1x70}
      - {series: 'larder_mirror_first_scan{mirror="scanning", instance="new"}', values: 1x70}
      - {series: 'larder_mirror_report_age_seconds{mirror="died-scanning", instance="new"}', values: 0+60x20}
      - {series: 'larder_mirror_first_scan{mirror="died-scanning", instance="new"}', values: 1x20}
      - {series: 'larder_mirror_lag_seconds{mirror="well", instance="cut-off"}', values: 0+60x70}
      - {series: 'larder_mirror_lag_seconds{mirror="well", instance="new"}', values: 0x70}
      - {series: 'larder_mirror_report_age_seconds{mirror="well", instance="cut-off"}', values: 0+60x70}
      - {series: 'larder_mirror_report_age_seconds{mirror="well", instance="new"}', values: 0x70}
      - {series: 'larder_mirror_first_scan{mirror="well", instance="cut-off"}', values: 0x70}
      - {series: 'larder_mirror_first_scan{mirror="well", instance="new"}', values: 0x70}
      - {series: 'larder_mirror_refused_keys{mirror="refused", instance="new"}', values: 3x20}
      - {series: 'larder_mirror_trouble{mirror="refused", instance="new"}', values: 0x20}
      - {series: 'larder_mirror_refused_keys{mirror="troubled", instance="new"}', values: 0x20}
      - {series: 'larder_mirror_trouble{mirror="troubled", instance="new"}', values: 1x20}
      - {series: 'larder_mirror_refused_keys{mirror="well", instance="new"}', values: 0x20}
      - {series: 'larder_mirror_trouble{mirror="well", instance="new"}', values: 0x20}
    promql_expr_test:
      - expr: count by (alertname, mirror) (ALERTS{alertstate="firing", mirror!=""})
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="LarderMirrorLags", mirror="dead"}', value: 1}
          - {labels: '{alertname="LarderMirrorSilent", mirror="dead"}', value: 1}
          - {labels: '{alertname="LarderMirrorSilent", mirror="died-scanning"}', value: 1}
          - {labels: '{alertname="LarderMirrorTrouble", mirror="refused"}', value: 1}
          - {labels: '{alertname="LarderMirrorTrouble", mirror="troubled"}', value: 1}
      - expr: count by (alertname, mirror) (ALERTS{alertstate="firing", mirror!=""})
        eval_time: 65m
        exp_samples:
          - {labels: '{alertname="LarderMirrorLags", mirror="dead"}', value: 1}
          - {labels: '{alertname="LarderMirrorSilent", mirror="dead"}', value: 1}
          - {labels: '{alertname="LarderMirrorFirstScanSlow", mirror="scanning"}', value: 1}
      - {expr: 'ALERTS{mirror="dead"}', eval_time: 72m, exp_samples: []}

  - name: a short resync and one revoked reader wake nobody
    interval: 1m
    input_series:
      - {series: 'up{job="larder", instance="new"}', values: 1x100}
      - {series: 'larder_replicas_resyncing{instance="new"}', values: 0x9 1x5 0x24 1x60}
      - {series: 'larder_snapshot_readers_revoked_total{instance="new"}', values: 0 12x39 24+12x60}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 15m, exp_samples: []}
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 25m, exp_samples: []}
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 70m
        exp_samples:
          - {labels: '{alertname="LarderReplicaResyncing"}', value: 1}
          - {labels: '{alertname="LarderSnapshotsRestart"}', value: 1}

  - name: a node that is slow for a moment wakes nobody
    interval: 1m
    input_series:
      - {series: 'up{job="larder", instance="new"}', values: 1x100}
      - {series: 'larder_node_slow{instance="new", cause="disk"}', values: 0x9 1x5 0x24 1x60}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 15m, exp_samples: []}
      - expr: count by (alertname, cause) (ALERTS{alertstate="firing"})
        eval_time: 55m
        exp_samples:
          - {labels: '{alertname="LarderNodeSlow", cause="disk"}', value: 1}
