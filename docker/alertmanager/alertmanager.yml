# Alertmanager reports each alert back to the admin. Add your mail, chat or pager to the receiver `people`.
route:
  receiver: people
  group_by: [txstore_url]
  group_wait: 5s
  group_interval: 15s
  repeat_interval: 4h
  routes:
    - receiver: txstore
      group_by: ['...']  # Each alert gets its own request, because the web server accepts only 64 KiB.
      continue: true
    - receiver: people

receivers:
  - name: people
  - name: txstore
    webhook_configs:
      - url: http://web:8000/hooks/alertmanager
        http_config:
          basic_auth: {username: alertmanager, password_file: /run/secrets/alertmanager-password}

# `python -m monitoring.export` generates the rest of this file.
inhibit_rules:
- source_matchers:
  - severity = critical
  target_matchers:
  - severity = warning
  equal:
  - txstore_url
  - alertname
  - subject
- source_matchers:
  - check = node_answers
  target_matchers:
  - check =~ "replica_lag|fsync_latency|clock_difference"
  equal:
  - txstore_url
  - subject
- source_matchers:
  - check = node_answers
  target_matchers:
  - check =~ "leader_changes|commit_latency|aborts|reads_refused|transactions_failed"
  equal:
  - txstore_url
- source_matchers:
  - check = group_leader
  target_matchers:
  - check =~ "canary|server_answers|leader_changes|lock_blocking|commit_latency|aborts|reads_refused|transactions_failed"
  equal:
  - txstore_url
- source_matchers:
  - check = group_leader
  target_matchers:
  - check =~ "in_doubt_age|backup_age"
  equal:
  - txstore_url
- source_matchers:
  - check = in_doubt_age
  target_matchers:
  - check =~ "lock_blocking|commit_latency|aborts|reads_refused|transactions_failed"
  equal:
  - txstore_url
- source_matchers:
  - check = lock_blocking
  target_matchers:
  - check =~ "commit_latency|aborts|transactions_failed"
  equal:
  - txstore_url
- source_matchers:
  - check = fsync_latency
  target_matchers:
  - check =~ "replica_lag|journal_size"
  equal:
  - txstore_url
  - subject
- source_matchers:
  - check = fsync_latency
  target_matchers:
  - check =~ "commit_latency|aborts|transactions_failed"
  equal:
  - txstore_url
