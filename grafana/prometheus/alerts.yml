# Alerts: what somebody has to look at, each with the entry of docs/runbook.md that says what to do. Ranges are of three
# minutes, so that they hold at Prometheus' own scrape interval, which is one.
groups:
  - name: broker
    rules:
      - alert: HubDown
        # A container that is gone has no DNS name: its target vanishes, and that must not look like health.
        # `node` and not `instance`: a container that comes back may have another address.
        expr: up{job="hub"} == 0 or (last_over_time(up{job="hub"}[5m]) unless on (job, node) up{job="hub"})
        for: 10s
        labels: {severity: page}
        annotations:
          summary: "hub {{ $labels.instance }} does not answer"
          runbook: docs/runbook.md#hubdown
      - alert: SpokeDown
        expr: up{job=~"spoke|observer"} == 0
        for: 20s
        labels: {severity: warn}
        annotations:
          summary: "{{ $labels.job }} {{ $labels.instance }} does not answer"
          runbook: docs/runbook.md#spokedown
      - alert: SpokesGone
        expr: node:up:gone{job="spoke"} > 0
        for: 20s
        labels: {severity: warn}
        annotations:
          summary: "{{ $value }} containers of {{ $labels.node }} are gone"
          runbook: docs/runbook.md#spokesgone
      - alert: SpokeWithoutHub
        expr: broker_spoke_connected == 0
        for: 20s
        labels: {severity: warn}
        annotations:
          summary: "{{ $labels.job }} {{ $labels.instance }} has no connection to a hub"
          runbook: docs/runbook.md#spokewithouthub
      - alert: RelayDown
        expr: up{job="relay"} == 0 or (last_over_time(up{job="relay"}[5m]) unless on (job, node) up{job="relay"})
        for: 10s
        labels: {severity: page}
        annotations:
          summary: "relay {{ $labels.instance }} does not answer"
          runbook: docs/runbook.md#relaydown
      - alert: HubNotReachableByRelay
        # Only what it knows: a relay that lets no probe in says nothing.
        expr: max by (job, instance) (broker_relay_reachable) == 0
        for: 15s
        labels: {severity: page}
        annotations:
          summary: "hub {{ $labels.instance }} is not reached through any of its relays"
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
          summary: "relay {{ $labels.instance }} refuses {{ $value | humanize }} connections a second"
          runbook: docs/runbook.md#relayrefuses
      - alert: EventsLost
        # The sum's increase, not the sum of each topic's: that of a new topic begins with what was lost.
        expr: increase(sum by (job, instance) (broker_events_lost_total)[3m:]) > 0 or sum by (job, instance) (increase(broker_observer_events_lost_total[3m])) > 0
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.job }} {{ $labels.instance }} lost {{ $value | humanize }} events in three minutes"
          runbook: docs/runbook.md#eventslost
      - alert: VerdictPending
        expr: sum by (instance) (broker_observer_sequences{verdict="pending"}) > 0
        for: 30s
        labels: {severity: warn}
        annotations:
          summary: "observer {{ $labels.instance }} misses events and has not got them for 30 s"
          runbook: docs/runbook.md#verdictpending
      - alert: SlowConsumer
        expr: broker_slow_consumers > 0
        for: 30s
        labels: {severity: warn}
        annotations:
          summary: "{{ $value }} subscribers of hub {{ $labels.instance }} do not keep up"
          runbook: docs/runbook.md#slowconsumer
      - alert: DeliveriesDropped
        expr: increase(sum by (instance) (broker_events_dropped_total)[3m:]) > 0
        labels: {severity: warn}
        annotations:
          summary: "hub {{ $labels.instance }} gave up {{ $value | humanize }} deliveries in three minutes"
          runbook: docs/runbook.md#deliveriesdropped
      - alert: SubscribersMissEvents
        # The increase of the sums, as in EventsLost.
        expr: increase(sum by (job, instance) (broker_subscriber_dropped_events_total + broker_subscriber_lost_events_total)[3m:]) > 0
        labels: {severity: warn}
        annotations:
          summary: "subscribers of hub {{ $labels.instance }} dropped or lost {{ $value | humanize }} events in three minutes"
          runbook: docs/runbook.md#subscribersmissevents
      - alert: GossipIneffective
        # Without `reason`, which can alternate and would restart the wait.
        expr: sum without (reason) (broker_gossip_ineffective) > 0
        for: 2m
        labels: {severity: warn}
        annotations:
          summary: "gossip serves nobody or saves nothing for topic {{ $labels.topic }} at hub {{ $labels.instance }}"
          runbook: docs/runbook.md#gossipineffective
      - alert: CallsFailing
        # Of the sums, as in EventsLost: what fails first may fail all at once.
        expr: rate(sum by (instance) (broker_calls_total{code!~"OK|ABORTED"})[3m:]) / rate(sum by (instance) (broker_calls_total)[3m:]) > 0.05
        for: 30s
        labels: {severity: page}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the calls through {{ $labels.instance }} fail"
          runbook: docs/runbook.md#callsfailing
      - alert: CallsSlow
        expr: job:broker_call_seconds:p99 > 1
        for: 1m
        labels: {severity: warn}
        annotations:
          summary: "one call in a hundred takes {{ $value | humanizeDuration }}"
          runbook: docs/runbook.md#callsslow
      - alert: LoopLag
        expr: instance:broker_loop_lag_seconds:p99 > 0.25
        for: 30s
        labels: {severity: warn}
        annotations:
          summary: "the event loop of {{ $labels.instance }} is {{ $value | humanizeDuration }} late"
          runbook: docs/runbook.md#looplag
      - alert: ConnectionsRefused
        expr: sum by (instance, reason) (rate(broker_refused_total[3m])) > 0.2
        for: 30s
        labels: {severity: warn}
        annotations:
          summary: "{{ $labels.instance }} refuses {{ $value | humanize }} connections a second: {{ $labels.reason }}"
          runbook: docs/runbook.md#connectionsrefused
      - alert: ProtocolErrors
        expr: sum by (instance, code) (increase(broker_protocol_errors_total[3m])) > 0
        labels: {severity: warn}
        annotations:
          summary: "a peer of {{ $labels.instance }} broke the protocol: {{ $labels.code }}"
          runbook: docs/runbook.md#protocolerrors
      - alert: StoreFails
        expr: increase(broker_store_errors_total[3m]) > 0 or increase(broker_store_damaged_total[3m]) > 0
        labels: {severity: page}
        annotations:
          summary: "the store of {{ $labels.instance }} fails"
          runbook: docs/runbook.md#storefails
      - alert: StoreSlow
        expr: histogram_quantile(0.99, rate(broker_store_commit_seconds_bucket[3m])) > 1 or broker_store_commit_age_seconds > 1
        labels: {severity: warn}
        annotations:
          summary: "commits of {{ $labels.instance }} take over a second"
          runbook: docs/runbook.md#storeslow
      - alert: StoreFull
        expr: sum without (why) (increase(broker_store_removed_total{why="room"}[3m])) > 0
        labels: {severity: warn}
        annotations:
          summary: "{{ $labels.instance }} removes events early, for lack of room"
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
          summary: "hub {{ $labels.instance }} holds {{ $value | humanize1024 }}B"
          runbook: docs/runbook.md#hubmemory
      - alert: NameLoses
        expr: increase(broker_name_lost_total[3m]) > 0
        labels: {severity: page}
        annotations:
          summary: "name {{ $labels.name }} has lost events"
          runbook: docs/runbook.md#nameloses
      - alert: NameNearLoss
        expr: broker_name_aged_ratio > 0.5
        labels: {severity: page}
        annotations:
          summary: "the oldest event of name {{ $labels.name }} is past half of the time that it is kept"
          runbook: docs/runbook.md#namenearloss
      - alert: NameUnattended
        expr: broker_name_waiting > 0 and broker_name_members == 0
        for: 5m
        labels: {severity: warn}
        annotations:
          summary: "events wait for name {{ $labels.name }}, which has no member"
          runbook: docs/runbook.md#nameunattended
      - alert: DeadLetters
        expr: increase(broker_name_dead_total[3m]) > 0
        labels: {severity: warn}
        annotations:
          summary: "name {{ $labels.name }} has given events up"
          runbook: docs/runbook.md#deadletters
