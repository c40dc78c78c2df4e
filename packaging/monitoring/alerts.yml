# Alert rules for Prometheus. They expect one job for each cluster.
groups:
  - name: weft
    rules:
      - alert: WeftNotScraped
        expr: up{job="weft"} == 0
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "Weft on {{ $labels.instance }} does not respond"
          description: "Without the daemon, the host starts no containers and learns no changes. Run `systemctl status weft`."
      - alert: WeftNoLeader
        expr: weft_has_leader == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} knows no leader"
          description: "Networks and address blocks cannot be allocated. Start or reconnect a majority of the voters."
      - alert: WeftDaemonAway
        expr: max by (job) (weft_members_away) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Hosts with containers and without a daemon: {{ $value }}"
          description: "`weft members` shows when their containers are disconnected. Start the daemon, or run `weft node rm`."
      - alert: WeftMemberDown
        expr: max by (job) (weft_members{state="down"} unless ignoring (state) weft_has_allocator == 0) > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Members that are down: {{ $value }}"
          description: "Run `weft members`. Start the host, or remove it with `weft node rm`."
      - alert: WeftDiskFull
        expr: weft_disk_full == 1
        labels:
          severity: critical
        annotations:
          summary: "The disk of {{ $labels.instance }} is full"
          description: "The node cannot store changes. Free space on the disk of its data directory."
      - alert: WeftHostProblem
        expr: weft_problems > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} reports a problem"
          description: "`weft status` on this host shows the cause and the remedy."
      - alert: WeftNetworkNotSynced
        expr: sum without (state) (weft_networks_sync{state!="synced"}) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} lacks entries of a network"
          description: "Run `weft network ls` and `weft status` on this host."
      - alert: WeftSubnetAlmostFull
        expr: max by (job, network, subnet) (weft_ipam_low) == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Subnet {{ $labels.subnet }} of {{ $labels.network }} is almost full"
          description: "Run `weft ipam status`, and remove unused endpoints."
      - alert: WeftCertificateExpiring
        expr: weft_certificate_expiry_timestamp_seconds - time() < 3 * 86400
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "The certificate of {{ $labels.instance }} expires within three days"
          description: "The renewal needs a leader. Run `weft status` on this host."
      - alert: WeftInvalidMessages
        expr: sum without (reason) (increase(weft_netdb_messages_refused_total{reason=~"malformed|forged|inconsistent|endless"}[1h])) > 0
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} received invalid data from a member"
          description: "The log of this node names the sender."
