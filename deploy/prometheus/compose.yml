# The configuration of the Prometheus in deploy/compose.yaml.

global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - alerts.yml

scrape_configs:
  - job_name: kontiki
    static_configs:
      - targets: ["n1:7611", "n2:7611", "n3:7611"]
