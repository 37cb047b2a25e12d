# `python -m monitoring.export` generates the dashboards in this folder from monitoring/export/grafana.py.
apiVersion: 1
providers:
  - name: txstore
    folder: txstore
    type: file
    options: {path: /etc/grafana/provisioning/dashboards}
