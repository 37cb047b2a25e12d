# Prometheus for the services of compose.yaml. docs/reference/metrics.md explains the two jobs.
global:
  scrape_interval: 5s
  external_labels:
    # Links in alerts begin with this address. Set it to where people open the admin.
    txstore_url: http://127.0.0.1:8000

rule_files: [rules.yml]

alerting:
  alertmanagers:
    - static_configs: [{targets: ["alertmanager:9093"]}]

scrape_configs:
  - job_name: txstore-nodes
    static_configs: [{targets: ["n1:9101", "n2:9101", "n3:9101"]}]
  - job_name: txstore-web
    params: {only: [web]}  # Without this, the samples of the nodes would count twice.
    static_configs: [{targets: ["web:8000"]}]
