# An example for Prometheus. Each target is the `monitoring_address` of one node.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files: [varve.rules.yml]

scrape_configs:
  # The rules and the dashboard expect this name.
  - job_name: varve
    static_configs:
      # One entry for each cluster, with all of its nodes.
      - targets: ["10.0.0.1:7429", "10.0.0.2:7429", "10.0.0.3:7429"]
        labels:
          varve_cluster: production
