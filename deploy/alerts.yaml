# Rules for Prometheus (rule_files). The job that scrapes nodes and trackers is called megalfs.
groups:
  - name: megalfs
    rules:
      - alert: MegalfsModelStale
        expr: megalfs_keep_stale_seconds > 1800
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }} lacks the newest {{ $labels.name }} for {{ $value | humanizeDuration }}"}
      - alert: MegalfsSilent
        expr: megalfs_silent_seconds > 600
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.place }} has not answered {{ $labels.instance }} for {{ $value | humanizeDuration }}"}
      - alert: MegalfsTrouble
        expr: megalfs_troubles > 0
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }} has a fault: megalfs status names it"}
      - alert: MegalfsHookFailed
        expr: megalfs_keep_hooks_failed > 0
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "keep_hook fails on {{ $labels.instance }}"}
      - alert: MegalfsServerFailed
        expr: megalfs_servers_failed > 0
        labels: {severity: warning}
        annotations: {summary: "a server has failed on {{ $labels.instance }}: megalfs fleet says why"}
      - alert: MegalfsDown
        expr: up{job="megalfs"} == 0
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }} does not answer"}
      - alert: MegalfsDiskFull
        expr: megalfs_disk_free_bytes / megalfs_disk_size_bytes < 0.05
        for: 10m
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }} has {{ $value | humanizePercentage }} of its models' disk free"}
      - alert: MegalfsWrongBytes
        expr: increase(megalfs_pieces_rejected_total[15m]) > 0
        labels: {severity: critical}
        annotations: {summary: "{{ $labels.instance }} was sent wrong bytes: the cause is a failing disk, failing memory or an attack"}
