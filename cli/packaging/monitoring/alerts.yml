# Alert rules for Prometheus. The first expects the scrape job to be called attic-node.
groups:
  - name: attic-node
    rules:
      - alert: AtticNodeDown
        expr: up{job="attic-node"} == 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: The node does not answer
          description: Run `attic-node doctor` on its machine.
      - alert: AtticNodeFull
        expr: attic_node_store_full == 1
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: The node has no room, and refuses pushes
          description: Free disk space, or raise store.size-cap.
      - alert: AtticNodeDiskFills
        expr: predict_linear(attic_node_store_free_bytes[6h], 86400) < 0
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: The disk will be full within a day
          description: Set store.size-cap or a retention period.
      - alert: AtticNodeDamage
        expr: attic_node_store_damaged_nars > 0
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: Stored paths are damaged
          description: Run `sudo attic-node verify --repair`.
      - alert: AtticNodeNixStoreDamage
        expr: attic_node_nix_store_damaged_paths > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: The Nix store of the machine is damaged
          description: Run `sudo attic-node doctor`, which names the paths.
      - alert: AtticNodeBuildsNotPushed
        expr: attic_node_push_queue_stalled == 1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: Builds of the machine are not pushed
          description: Run `sudo attic-node status`, which names the cause.
      - alert: AtticNodeLogsStalled
        expr: attic_node_logs_stalled == 1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: The node does not keep up with the cluster's logs
          description: Run `sudo attic-node status`.
      - alert: AtticNodePrerequisiteUnmet
        expr: attic_node_unmet_prerequisites > 0
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: An address, a certificate or a secret of the node is missing, unusable or about to expire
          description: Run `sudo attic-node status`, which names the cause.
      - alert: AtticNodeIsolated
        expr: attic_node_mesh_peers == 0 and attic_node_members_away > 0
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: No other member can be reached
          description: Run `sudo attic-node peers`, and check the firewall.
      - alert: AtticNodeLacksCopies
        expr: attic_node_mesh_paths_lacking_copies > 0 and delta(attic_node_mesh_paths_lacking_copies[30m]) >= 0
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: Paths lack their copies on other members
          description: Check that another member is on and has room, or lower mesh.replicas.
      - alert: AtticNodeBucketUnreachable
        expr: attic_node_bucket_unreachable == 1
        for: 10m
        labels: { severity: critical }
        annotations:
          summary: The bucket cannot be reached
          description: Run `sudo attic-node s3 check`.
      - alert: AtticNodeNotDurable
        expr: attic_node_bucket_waiting_paths > 0
        for: 2h
        labels: { severity: warning }
        annotations:
          summary: Paths keep waiting for the bucket
          description: Run `sudo attic-node status` on a keeper.
      - alert: AtticNodeUpstreamFails
        expr: increase(attic_node_upstream_errors_total[15m]) > 0
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: An upstream cache keeps failing
          description: Run `sudo attic-node status`.
      - alert: AtticNodeCollectionFails
        expr: increase(attic_node_gc_failures_total[7h]) + increase(attic_node_bucket_gc_failures_total[7h]) > 0
        for: 8h
        labels: { severity: warning }
        annotations:
          summary: Garbage collection keeps failing
          description: Run `sudo attic-node gc status`.
