# Alert rules. Each links to the entry of docs/runbook.md that says what to do. Ranges are three minutes long, so that
# they work at Prometheus's default scrape interval of one minute.
groups:
  - name: broker
    rules:
      - alert: HubDown
        # A removed container has no DNS name, so its target disappears. That must not look healthy.
        # Match on `node`, not `instance`, because a restarted container may have a different address.
        expr: up{job="hub"} == 0 or (last_over_time(up{job="hub"}[5m]) unless on (job, node) up{job="hub"})
        for: 10s
        labels: {severity: page}
        annotations:
          summary: "hub {{ $labels.instance }} cannot be scraped"
          runbook: docs/runbook.md#hubdown
      - alert: SpokeDown
        expr: up{job=~"spoke|observer"} == 0
        for: 20s
        labels: {severity: warn}
        annotations:
          summary: "{{ $labels.job }} {{ $labels.instance }} cannot be scraped"
          runbook: docs/runbook.md#spokedown
      - alert: SpokesGone
        expr: node:up:gone{job="spoke"} > 0
        for: 20s
        labels: {severity: warn}
        annotations:
          summary: "{{ $value }} container(s) of service {{ $labels.node }} disappeared"
          runbook: docs/runbook.md#spokesgone
      - alert: SpokeWithoutHub
        expr: broker_spoke_connected == 0
        for: 20s
        labels: {severity: warn}
        annotations:
          summary: "{{ $labels.job }} {{ $labels.instance }} is not connected to a hub"
          runbook: docs/runbook.md#spokewithouthub
      - alert: RelayDown
        expr: up{job="relay"} == 0 or (last_over_time(up{job="relay"}[5m]) unless on (job, node) up{job="relay"})
        for: 10s
        labels: {severity: page}
        annotations:
          summary: "relay {{ $labels.instance }} cannot be scraped"
          runbook: docs/runbook.md#relaydown
      - alert: HubNotReachableByRelay
        # A relay that does not admit the hub's probes has no series, so it does not affect this alert.
        expr: max by (job, instance) (broker_relay_reachable) == 0
        for: 15s
        labels: {severity: page}
        annotations:
          summary: "hub {{ $labels.instance }} is unreachable through all of its relays"
          runbook: docs/runbook.md#hubnotreachablebyrelay
      - alert: SpokesStayOnRelay
        expr: sum by (job, instance) (broker_spokes_connected{path="relay"}) / sum by (job, instance) (broker_spokes_connected) > 0.5
        for: 2m
        labels: {severity: warn}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the spokes of hub {{ $labels.instance }} have no direct path"
          runbook: docs/runbook.md#spokesstayonrelay
      - alert: RelayRefuses
        expr: sum by (job, instance) (rate(broker_relay_server_refused_total[3m])) > 0.2
        for: 30s
        labels: {severity: warn}
        annotations:
          summary: "relay {{ $labels.instance }} is refusing {{ $value | humanize }} connections per second"
          runbook: docs/runbook.md#relayrefuses
      - alert: EventsLost
        # Sum first: a new topic's series can start above zero, and increase() would miss that first loss.
        expr: increase(sum by (job, instance) (broker_events_lost_total)[3m:]) > 0 or sum by (job, instance) (increase(broker_observer_events_lost_total[3m])) > 0
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.job }} {{ $labels.instance }} lost {{ $value | humanize }} events in the last 3 minutes"
          runbook: docs/runbook.md#eventslost
      - alert: VerdictPending
        expr: sum by (instance) (broker_observer_sequences{verdict="pending"}) > 0
        for: 30s
        labels: {severity: warn}
        annotations:
          summary: "observer {{ $labels.instance }} has been missing events for 30 s"
          runbook: docs/runbook.md#verdictpending
      - alert: SlowConsumer
        expr: broker_slow_consumers > 0
        for: 30s
        labels: {severity: warn}
        annotations:
          summary: "{{ $value }} subscribers of hub {{ $labels.instance }} are lagging"
          runbook: docs/runbook.md#slowconsumer
      - alert: DeliveriesDropped
        expr: increase(sum by (instance) (broker_events_dropped_total)[3m:]) > 0
        labels: {severity: warn}
        annotations:
          summary: "hub {{ $labels.instance }} dropped {{ $value | humanize }} deliveries to slow subscribers in the last 3 minutes"
          runbook: docs/runbook.md#deliveriesdropped
      - alert: SubscribersMissEvents
        # Sum first, as in EventsLost.
        expr: increase(sum by (job, instance) (broker_subscriber_dropped_events_total + broker_subscriber_lost_events_total)[3m:]) > 0
        labels: {severity: warn}
        annotations:
          summary: "subscribers of hub {{ $labels.instance }} dropped or lost {{ $value | humanize }} events in the last 3 minutes"
          runbook: docs/runbook.md#subscribersmissevents
      - alert: GossipIneffective
        # Without `reason`, which can alternate and would restart the wait.
        expr: sum without (reason) (broker_gossip_ineffective) > 0
        for: 2m
        labels: {severity: warn}
        annotations:
          summary: "gossip saves no bandwidth for topic {{ $labels.topic }} at hub {{ $labels.instance }}"
          runbook: docs/runbook.md#gossipineffective
      - alert: CallsFailing
        # Sum first, as in EventsLost: an operation's first failures can all fall into one scrape.
        expr: rate(sum by (instance) (broker_calls_total{code!~"OK|ABORTED"})[3m:]) / rate(sum by (instance) (broker_calls_total)[3m:]) > 0.05
        for: 30s
        labels: {severity: page}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the calls through {{ $labels.instance }} are failing"
          runbook: docs/runbook.md#callsfailing
      - alert: CallsSlow
        expr: job:broker_call_seconds:p99 > 1
        for: 1m
        labels: {severity: warn}
        annotations:
          summary: "the 99th percentile of call latency is {{ $value | humanizeDuration }}"
          runbook: docs/runbook.md#callsslow
      - alert: LoopLag
        expr: instance:broker_loop_lag_seconds:p99 > 0.25
        for: 30s
        labels: {severity: warn}
        annotations:
          summary: "the event loop of {{ $labels.instance }} lags by {{ $value | humanizeDuration }} (99th percentile)"
          runbook: docs/runbook.md#looplag
      - alert: ConnectionsRefused
        expr: sum by (instance, reason) (rate(broker_refused_total[3m])) > 0.2
        for: 30s
        labels: {severity: warn}
        annotations:
          summary: "{{ $labels.instance }} is refusing {{ $value | humanize }} connections per second: {{ $labels.reason }}"
          runbook: docs/runbook.md#connectionsrefused
      - alert: ProtocolErrors
        expr: sum by (instance, code) (increase(broker_protocol_errors_total[3m])) > 0
        labels: {severity: warn}
        annotations:
          summary: "a peer of {{ $labels.instance }} violated the protocol: {{ $labels.code }}"
          runbook: docs/runbook.md#protocolerrors
      - alert: StoreFails
        expr: increase(broker_store_errors_total[3m]) > 0 or increase(broker_store_damaged_total[3m]) > 0
        labels: {severity: page}
        annotations:
          summary: "the store of {{ $labels.instance }} has failed commits, failed reads or damaged events"
          runbook: docs/runbook.md#storefails
      - alert: StoreSlow
        expr: histogram_quantile(0.99, rate(broker_store_commit_seconds_bucket[3m])) > 1 or broker_store_commit_age_seconds > 1
        labels: {severity: warn}
        annotations:
          summary: "store commits of {{ $labels.instance }} take over a second"
          runbook: docs/runbook.md#storeslow
      - alert: StoreFull
        expr: sum without (why) (increase(broker_store_removed_total{why="room"}[3m])) > 0
        labels: {severity: warn}
        annotations:
          summary: "{{ $labels.instance }} is evicting events early because a storage limit was reached"
          runbook: docs/runbook.md#storefull
      - alert: ClockJumped
        expr: broker_store_clock_jumped > 0
        labels: {severity: warn}
        annotations:
          summary: "the clock of {{ $labels.instance }} has jumped"
          runbook: docs/runbook.md#clockjumped
      - alert: HubMemory
        expr: process_resident_memory_bytes{job="hub"} > 2e9
        for: 30s
        labels: {severity: warn}
        annotations:
          summary: "hub {{ $labels.instance }} uses {{ $value | humanize1024 }}B of memory"
          runbook: docs/runbook.md#hubmemory
      - alert: NameLoses
        expr: increase(broker_name_lost_total[3m]) > 0
        labels: {severity: page}
        annotations:
          summary: "consumer group {{ $labels.name }} lost events before it acknowledged them"
          runbook: docs/runbook.md#nameloses
      - alert: NameNearLoss
        expr: broker_name_aged_ratio > 0.5
        labels: {severity: page}
        annotations:
          summary: "the oldest unacknowledged event of consumer group {{ $labels.name }} has used over half of its retention time"
          runbook: docs/runbook.md#namenearloss
      - alert: NameUnattended
        expr: broker_name_waiting > 0 and broker_name_members == 0
        for: 5m
        labels: {severity: warn}
        annotations:
          summary: "events are waiting for consumer group {{ $labels.name }}, which has no member"
          runbook: docs/runbook.md#nameunattended
      - alert: DeadLetters
        expr: increase(broker_name_dead_total[3m]) > 0
        labels: {severity: warn}
        annotations:
          summary: "consumer group {{ $labels.name }} has new dead letters"
          runbook: docs/runbook.md#deadletters
