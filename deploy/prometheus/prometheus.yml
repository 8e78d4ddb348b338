# An example configuration of Prometheus for a cluster whose nodes run with `--http 0.0.0.0:7611`.

global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - alerts.yml

scrape_configs:
  # Use one job for each cluster, with `kontiki` in its name.
  - job_name: kontiki
    static_configs:
      - targets: ["10.0.0.1:7611", "10.0.0.2:7611", "10.0.0.3:7611"]
    # For a closed cluster, run `kontiki cert user prometheus && kontiki user grant prometheus observe`, and add:
    # scheme: https
    # tls_config:
    #   ca_file: ca.crt
    #   cert_file: prometheus.crt
    #   key_file: prometheus.key
