# Scrape configuration of the testbed. Hubs and the observer are static targets, so they remain (up == 0) while they are
# down. Nodes are discovered by DNS, which returns every container of a service, so `--scale spoke=50` needs no change.
global:
  scrape_interval: 2s
  scrape_timeout: 2s
  evaluation_interval: 2s

rule_files: [rules.yml, alerts.yml]

scrape_configs:
  # `node` is the Compose service name, by which scenarios refer to a hub. Services of the profiles are looked up
  # less often, because they usually do not exist.
  - job_name: hub
    relabel_configs: &node [{source_labels: [__meta_dns_name], regex: (.+), target_label: node}]
    static_configs: [{targets: ["hub1:9464"], labels: {node: hub1}}, {targets: ["hub2:9464"], labels: {node: hub2}}]
    dns_sd_configs: [{names: [home-hub], type: A, port: 9464, refresh_interval: 5s}]
  - job_name: spoke
    relabel_configs: *node
    # `guest` is for services of your own (docs/uses/testbed.md).
    dns_sd_configs: [{names: [spoke, publisher, worker], type: A, port: 9464, refresh_interval: 2s}, {names: [away-spoke, guest], type: A, port: 9464, refresh_interval: 5s}]
  - job_name: observer
    relabel_configs: *node
    static_configs: [{targets: ["observer:9464"], labels: {node: observer}}]
    dns_sd_configs: [{names: [away-observer], type: A, port: 9464, refresh_interval: 5s}]
  - job_name: relay
    relabel_configs: *node
    dns_sd_configs: [{names: [relay], type: A, port: 9464, refresh_interval: 5s}]
  # The profile `cluster` is a second installation, so it has jobs of its own.
  - job_name: cluster-hub
    relabel_configs: *node
    dns_sd_configs: [{names: [cluster-hub], type: A, port: 9464, refresh_interval: 5s}]
  - job_name: cluster-spoke
    relabel_configs: *node
    dns_sd_configs: [{names: [cluster-spoke, cluster-observer], type: A, port: 9464, refresh_interval: 5s}]
  - job_name: prometheus
    static_configs: [{targets: ["127.0.0.1:9090"]}]
  # The services of the chaos profile register themselves in a file while they run.
  - job_name: sometimes
    file_sd_configs: [{files: [/targets/*.json], refresh_interval: 2s}]
  # The job from `broker monitoring`, with shorter intervals. `make dashboards` writes the rest of this file.
  - job_name: broker-devices
    scrape_interval: 5s
    scrape_timeout: 5s
    scheme: http
    authorization: {type: Bearer, credentials_file: "/token/token"}
    http_sd_configs:
      - url: "http://hub1:9464/scrape"
        refresh_interval: 15s
        authorization: {type: Bearer, credentials_file: "/token/token"}
    relabel_configs:
      - {target_label: "__address__", replacement: "hub1:9464"}
    # Devices are not trusted. Keep the following lines, and do not set honor_labels.
    honor_timestamps: false
    body_size_limit: 4194304B
    sample_limit: 10000
    label_limit: 64
    label_name_length_limit: 256
    label_value_length_limit: 2048
    metric_relabel_configs:
      # Put exported_ before the names of hubs, relays, their recording rules and Prometheus itself.
      - {source_labels: [__name__], target_label: __tmp_name}
      - {source_labels: [__name__], regex: "broker_(spoke_.*|build_info|loop_lag_.*|memory_limit_bytes)", target_label: __tmp_name, replacement: allowed}
      - source_labels: [__tmp_name]
        regex: "(broker_.*|broker:.*|(job|instance):broker_.*|ALERTS.*|up|scrape_(duration_seconds|samples_scraped|samples_post_metric_relabeling|series_added))"
        target_label: __name__
        replacement: exported_$1
      - {regex: __tmp_name, action: labeldrop}
