# Scrapes the members of statefulset.yaml with the Prometheus Operator. For alerts, copy
# contrib/prometheus/alerts.yml unchanged into the `spec` of a PrometheusRule.
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: etcd
spec:
  jobLabel: app
  selector:
    matchLabels: {app: etcd}
  endpoints:
    - port: metrics
      path: /metrics
      interval: 30s
