# Scrapes `windlass metrics`, or the example in this folder.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - alerts.yml

scrape_configs:
  - job_name: windlass
    static_configs:
      - targets: ["127.0.0.1:9470"]
