# Recording rules: expressions that dashboards and alerts use repeatedly. Names are level:metric:operation.
groups:
  - name: broker
    rules:
      - record: job:broker_call_seconds:p99
        expr: histogram_quantile(0.99, sum by (job, le) (rate(broker_call_seconds_bucket[3m])))
      - record: instance:broker_loop_lag_seconds:p99
        expr: histogram_quantile(0.99, sum by (job, instance, le) (rate(broker_loop_lag_seconds_bucket[3m])))
      # Targets that disappeared in the last five minutes. Compares counts, as a restarted container may have a new address.
      - record: node:up:gone
        expr: |-
          max_over_time(count by (job, node) (up)[5m:])
          - (count by (job, node) (up) or 0 * count by (job, node) (last_over_time(up[5m])))
      - record: instance:process_cpu:rate30s  # older dashboards query this name
        expr: rate(process_cpu_seconds_total[3m])
