# Alerts for Prometheus. Add this file to `rule_files`, and scrape the port of `--metrics` with
# `job_name: annals`. docs/server.md and docs/cluster.md have the runbooks.
groups:
  - name: annals
    rules:
      - alert: AnnalsDown
        expr: up{job="annals"} == 0 or annals_ready == 0
        for: 2m
        labels: { severity: critical }
        annotations: { summary: "{{ $labels.instance }} serves no clients. /ready says why" }
      - alert: AnnalsUnhealthy
        expr: annals_healthy == 0
        for: 5m
        labels: { severity: critical }
        annotations: { summary: "Background work fails on {{ $labels.instance }}. Its log says why" }
      - alert: AnnalsDamage
        expr: annals_damaged == 1
        for: 5m
        labels: { severity: critical }
        annotations: { summary: "{{ $labels.topic }}-{{ $labels.partition }} cannot be opened" }
      - alert: AnnalsClusterProblem
        expr: annals_cluster_problems > 0
        for: 15m
        labels: { severity: warning }
        annotations: { summary: "`annals cluster describe` lists a problem" }
      - alert: AnnalsCannotLoseBroker
        expr: annals_cluster_tolerated_failures == 0
        for: 15m
        labels: { severity: critical }
        annotations: { summary: "The cluster stops if one more broker fails" }
      - alert: AnnalsDiskFull
        expr: annals_cluster_broker_full == 1
        labels: { severity: critical }
        annotations: { summary: "Appends fail, because broker {{ $labels.broker }} is full" }
      - alert: AnnalsCertificateDue
        expr: annals_kafka_certificate_due == 1 or annals_cluster_certificate_due == 1
        for: 5m
        labels: { severity: warning }
        annotations: { summary: "A certificate expires soon, and was not renewed" }
      - alert: AnnalsSlowWrites
        expr: >
          histogram_quantile(0.99, rate(annals_kafka_request_duration_seconds_bucket{api="Produce"}[5m])) > 1
        for: 10m
        labels: { severity: warning }
        annotations: { summary: "One write in a hundred takes over a second on {{ $labels.instance }}" }
      - alert: AnnalsServerErrors
        # UNKNOWN_SERVER_ERROR, REQUEST_TIMED_OUT and KAFKA_STORAGE_ERROR
        expr: rate(annals_kafka_errors_total{code=~"-1|7|56"}[5m]) > 0
        for: 10m
        labels: { severity: warning }
        annotations: { summary: "{{ $labels.api }} keeps failing with the code {{ $labels.code }}" }
      - alert: AnnalsManyConnections
        # One user gets half of the limit.
        expr: annals_kafka_connections > 0.4 * annals_kafka_connections_max
        for: 10m
        labels: { severity: warning }
        annotations: { summary: "{{ $labels.instance }} is near its limit on connections" }
      - alert: AnnalsUserAtLimit
        expr: increase(annals_kafka_limit_refusals_total[10m]) > 0
        labels: { severity: warning }
        annotations: { summary: "The user {{ $labels.user }} has reached the limit {{ $labels.limit }}" }
      - alert: AnnalsFailedLogins
        expr: rate(annals_kafka_logins_total{result="failure"}[5m]) > 1
        for: 10m
        labels: { severity: warning }
        annotations: { summary: "Logins keep failing on {{ $labels.instance }}" }
