# Prometheus configuration. Scrapes nodes whose configuration sets listen in [admin]. rules.yml has the alerts.
global:
  scrape_interval: 5s
  # The default of one minute would delay every alert.
  evaluation_interval: 5s
rule_files: [rules.yml]
# Without an Alertmanager, no notification is sent.
alerting:
  alertmanagers:
    - static_configs:
        - targets: ["localhost:9093"]
scrape_configs:
  # One job per cluster. Its name must begin with "plimsoll": the rules separate clusters by job.
  - job_name: plimsoll
    static_configs:
      - targets: ["10.0.0.1:9464", "10.0.0.2:9464", "10.0.0.3:9464"]
    # For nodes with certificates, as `plimsoll config init` writes them. `plimsoll cert DIRECTORY --client prometheus`
    # creates the two files; give the name the role "reader". With admin.access = "tls", keep only ca_file. Each target
    # must be the host of a member's `client` address, which the node's certificate names.
    #scheme: https
    #tls_config:
    #  ca_file: /etc/prometheus/plimsoll/ca.pem
    #  cert_file: /etc/prometheus/plimsoll/prometheus.pem
    #  key_file: /etc/prometheus/plimsoll/prometheus.key
  # For `plimsoll backup --follow --metrics ADDRESS`. The name must begin with "backup-plimsoll".
  #- job_name: backup-plimsoll
  #  static_configs:
  #    - targets: ["10.0.0.1:9465"]
