rule_files: [alerts.yaml]
evaluation_interval: 1m
tests:
  - interval: 1m
    input_series:
      - {series: 'megalfs_keep_stale_seconds{instance="gpu-27",name="llama"}', values: '0+60x60'}
      - {series: 'up{job="megalfs",instance="gpu-12"}', values: '1x5 0x20'}
      - {series: 'megalfs_disk_free_bytes{instance="gpu-1"}', values: '4x20'}
      - {series: 'megalfs_disk_size_bytes{instance="gpu-1"}', values: '100x20'}
      - {series: 'megalfs_pieces_rejected_total{instance="gpu-2"}', values: '0x5 3x20'}
      - {series: 'megalfs_silent_seconds{instance="gpu-3",place="head:7427"}', values: '0+60x20'}
      - {series: 'megalfs_troubles{instance="gpu-3"}', values: '1x20'}
      - {series: 'megalfs_keep_hooks_failed{instance="gpu-3"}', values: '1x20'}
      - {series: 'megalfs_servers_failed{instance="gpu-3"}', values: '1x20'}
    alert_rule_test:
      - eval_time: 1m
        alertname: MegalfsServerFailed
        exp_alerts:
          - exp_labels: {severity: warning, instance: gpu-3}
            exp_annotations: {summary: "a server has failed on gpu-3: megalfs fleet says why"}
      - eval_time: 11m
        alertname: MegalfsSilent
        exp_alerts:
          - exp_labels: {severity: warning, instance: gpu-3, place: "head:7427"}
            exp_annotations: {summary: "head:7427 has not answered gpu-3 for 11m 0s"}
      - eval_time: 11m
        alertname: MegalfsTrouble
        exp_alerts:
          - exp_labels: {severity: warning, instance: gpu-3}
            exp_annotations: {summary: "gpu-3 has a fault: megalfs status names it"}
      - eval_time: 11m
        alertname: MegalfsHookFailed
        exp_alerts:
          - exp_labels: {severity: warning, instance: gpu-3}
            exp_annotations: {summary: "keep_hook fails on gpu-3"}
      - {eval_time: 10m, alertname: MegalfsModelStale, exp_alerts: []}
      - eval_time: 31m
        alertname: MegalfsModelStale
        exp_alerts:
          - exp_labels: {severity: warning, instance: gpu-27, name: llama}
            exp_annotations: {summary: "gpu-27 lacks the newest llama for 31m 0s"}
      - eval_time: 12m
        alertname: MegalfsDown
        exp_alerts:
          - exp_labels: {severity: warning, instance: gpu-12, job: megalfs}
            exp_annotations: {summary: "gpu-12 does not answer"}
      - eval_time: 12m
        alertname: MegalfsDiskFull
        exp_alerts:
          - exp_labels: {severity: warning, instance: gpu-1}
            exp_annotations: {summary: "gpu-1 has 4% of its models' disk free"}
      - eval_time: 7m
        alertname: MegalfsWrongBytes
        exp_alerts:
          - exp_labels: {severity: critical, instance: gpu-2}
            exp_annotations: {summary: "gpu-2 was sent wrong bytes: the cause is a failing disk, failing memory or an attack"}
