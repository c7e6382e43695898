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
      - alert: AtticNodeError
        expr: attic_node_problems{severity="error"} > 0
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: Something fails until a person acts
          description: Run `sudo attic-node status` on the machine, which names the cause and the remedy.
      - alert: AtticNodeWarning
        expr: attic_node_problems{severity="warning"} > 0
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: The cache works, but is degraded
          description: Run `sudo attic-node status` on the machine, which names the cause and the remedy.
      - alert: AtticNodeMemberProblems
        expr: attic_node_members_with_problems > 0
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: Another member reports a problem
          description: Run `sudo attic-node peers` on this administrator, which names the member.
      # A single large push dominates the long trend for hours, so the last hour must show the same.
      - alert: AtticNodeDiskFills
        expr: >-
          predict_linear(attic_node_store_free_bytes[6h], 86400) < 0
          and predict_linear(attic_node_store_free_bytes[1h], 86400) < 0
        for: 2h
        labels: { severity: warning }
        annotations:
          summary: The disk will be full within a day
          description: Set store.size-cap or a retention period.
