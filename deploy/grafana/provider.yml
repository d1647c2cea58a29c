apiVersion: 1
providers:
  - {name: UltraKV, type: file, options: {path: /etc/grafana/dashboards}}
