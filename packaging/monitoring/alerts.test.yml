# For `promtool test rules`: a node is healthy for 20 minutes, and then has every fault.
rule_files: [alerts.yml]
tests:
  - interval: 1m
    input_series:
      - series: up{job="weft",instance="n1"}
        values: "1x20 0x20"
      - series: weft_has_leader{job="weft",instance="n1"}
        values: "1x20 0x20"
      - series: weft_members{state="down",job="weft",instance="n1"}
        values: "0x20 1x20"
      - series: weft_members_away{job="weft",instance="n1"}
        values: "0x20 1x20"
      - series: weft_disk_full{job="weft",instance="n1"}
        values: "0x20 1x20"
      - series: weft_problems{job="weft",instance="n1"}
        values: "0x20 1x20"
      - series: weft_networks_sync{state="degraded",job="weft",instance="n1"}
        values: "0x20 1x20"
      - series: weft_ipam_low{network="app",subnet="10.0.0.0/24",job="weft",instance="n1"}
        values: "0x20 1x20"
      - series: weft_netdb_messages_refused_total{reason="forged",job="weft",instance="n1"}
        values: "0x20 1x20"
      - series: weft_certificate_expiry_timestamp_seconds{job="weft",instance="n1"}
        values: "260460x40"
      - series: weft_members{state="alive",job="weft",instance="n1"}
        values: "3x40"
      - series: weft_networks_sync{state="synced",job="weft",instance="n1"}
        values: "1x40"
      - series: weft_netdb_messages_refused_total{reason="over",job="weft",instance="n1"}
        values: "0+1x40"
    promql_expr_test:
      - expr: ALERTS
        eval_time: 20m
        exp_samples: []
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 40m
        exp_samples:
          - { labels: '{alertname="WeftNotScraped"}', value: 1 }
          - { labels: '{alertname="WeftNoLeader"}', value: 1 }
          - { labels: '{alertname="WeftDaemonAway"}', value: 1 }
          - { labels: '{alertname="WeftMemberDown"}', value: 1 }
          - { labels: '{alertname="WeftDiskFull"}', value: 1 }
          - { labels: '{alertname="WeftHostProblem"}', value: 1 }
          - { labels: '{alertname="WeftNetworkNotSynced"}', value: 1 }
          - { labels: '{alertname="WeftSubnetAlmostFull"}', value: 1 }
          - { labels: '{alertname="WeftCertificateExpiring"}', value: 1 }
          - { labels: '{alertname="WeftInvalidMessages"}', value: 1 }
  # A cluster from a secret has no leader, and lists crashed replicas for a while.
  - interval: 1m
    input_series:
      - series: weft_has_allocator{job="weft",instance="n1"}
        values: "0x40"
      - series: weft_members{state="down",job="weft",instance="n1"}
        values: "2x40"
    promql_expr_test:
      - expr: ALERTS
        eval_time: 40m
        exp_samples: []
