# `promtool test rules alerts.test.yml`: each alert fires when it should, and not before.
rule_files: [rules.yml, alerts.yml]
evaluation_interval: 2s

tests:
  - name: a hub goes down
    interval: 2s
    input_series:
      - {series: 'up{job="hub", instance="a"}', values: "1x5 0x20"}
      - {series: 'up{job="spoke", instance="s"}', values: "1x25"}
    alert_rule_test:
      - {eval_time: 14s, alertname: HubDown, exp_alerts: []}
      - eval_time: 24s
        alertname: HubDown
        exp_alerts:
          - exp_labels: {severity: page, job: hub, instance: a}
            exp_annotations: {summary: "hub a cannot be scraped", runbook: docs/runbook.md#hubdown}
      - {eval_time: 40s, alertname: SpokeDown, exp_alerts: []}

  - name: the store fails, is slow and is full, and the clock jumps
    interval: 2s
    input_series:
      - {series: 'broker_store_errors_total{job="hub", instance="a"}', values: "0x10 2x20"}
      - {series: 'broker_store_commit_age_seconds{job="hub", instance="a"}', values: "0x10 2x20"}
      - {series: 'broker_store_removed_total{job="hub", instance="a", why="room"}', values: "0x10 2x20"}
      - {series: 'broker_store_clock_jumped{job="hub", instance="a"}', values: "0x10 1x20"}
    alert_rule_test:
      - {eval_time: 14s, alertname: StoreFails, exp_alerts: []}
      - eval_time: 40s
        alertname: StoreFails
        exp_alerts:
          - exp_labels: {severity: page, job: hub, instance: a}
            exp_annotations: {summary: "the store of a has failed commits, failed reads or damaged events", runbook: docs/runbook.md#storefails}
      - {eval_time: 14s, alertname: StoreSlow, exp_alerts: []}
      - eval_time: 40s
        alertname: StoreSlow
        exp_alerts:
          - exp_labels: {severity: warn, job: hub, instance: a}
            exp_annotations: {summary: "store commits of a take over a second", runbook: docs/runbook.md#storeslow}
      - {eval_time: 14s, alertname: StoreFull, exp_alerts: []}
      - eval_time: 40s
        alertname: StoreFull
        exp_alerts:
          - exp_labels: {severity: warn, job: hub, instance: a}
            exp_annotations: {summary: "a is evicting events early because a storage limit was reached", runbook: docs/runbook.md#storefull}
      - {eval_time: 14s, alertname: ClockJumped, exp_alerts: []}
      - eval_time: 40s
        alertname: ClockJumped
        exp_alerts:
          - exp_labels: {severity: warn, job: hub, instance: a}
            exp_annotations: {summary: "the clock of a has jumped", runbook: docs/runbook.md#clockjumped}

  - name: a hub's scrape target disappears
    interval: 2s
    input_series:
      - {series: 'up{job="hub", instance="a", node="hub1"}', values: "1x5 stale"}
      - {series: 'up{job="hub", instance="b", node="hub2"}', values: "1x400"}
    alert_rule_test:
      - {eval_time: 10s, alertname: HubDown, exp_alerts: []}
      - eval_time: 40s
        alertname: HubDown
        exp_alerts:
          - exp_labels: {severity: page, job: hub, instance: a, node: hub1}
            exp_annotations: {summary: "hub a cannot be scraped", runbook: docs/runbook.md#hubdown}
      - {eval_time: 400s, alertname: HubDown, exp_alerts: []}

  - name: a hub restarts at another address
    interval: 2s
    input_series:
      - {series: 'up{job="hub", instance="a", node="hub1"}', values: "1x5 stale"}
      - {series: 'up{job="hub", instance="c", node="hub1"}', values: "_x8 1x200"}
      - {series: 'up{job="hub", instance="b", node="hub2"}', values: "1x400"}
    alert_rule_test:
      - {eval_time: 24s, alertname: HubDown, exp_alerts: []}
      - {eval_time: 60s, alertname: HubDown, exp_alerts: []}

  - name: one spoke goes down and another loses its hub
    interval: 2s
    input_series:
      - {series: 'up{job="spoke", instance="s"}', values: "1x5 0x30"}
      - {series: 'broker_spoke_connected{job="spoke", instance="t"}', values: "1x5 0x30"}
    alert_rule_test:
      - {eval_time: 20s, alertname: SpokeDown, exp_alerts: []}
      - eval_time: 40s
        alertname: SpokeDown
        exp_alerts:
          - exp_labels: {severity: warn, job: spoke, instance: s}
            exp_annotations: {summary: "spoke s cannot be scraped", runbook: docs/runbook.md#spokedown}
      - eval_time: 40s
        alertname: SpokeWithoutHub
        exp_alerts:
          - exp_labels: {severity: warn, job: spoke, instance: t}
            exp_annotations: {summary: "spoke t is not connected to a hub", runbook: docs/runbook.md#spokewithouthub}

  - name: one service loses some containers, one loses all, and one restarts at another address
    interval: 2s
    input_series:
      - {series: 'up{job="spoke", instance="a", node="some"}', values: "1x200"}
      - {series: 'up{job="spoke", instance="b", node="some"}', values: "1x5 stale"}
      - {series: 'up{job="spoke", instance="c", node="all"}', values: "1x5 stale"}
      - {series: 'up{job="spoke", instance="d", node="back"}', values: "1x5 stale"}
      - {series: 'up{job="spoke", instance="e", node="back"}', values: "_x8 1x200"}
    alert_rule_test:
      - {eval_time: 20s, alertname: SpokesGone, exp_alerts: []}
      - eval_time: 60s
        alertname: SpokesGone
        exp_alerts:
          - exp_labels: {severity: warn, job: spoke, node: some}
            exp_annotations: {summary: "1 container(s) of service some disappeared", runbook: docs/runbook.md#spokesgone}
          - exp_labels: {severity: warn, job: spoke, node: all}
            exp_annotations: {summary: "1 container(s) of service all disappeared", runbook: docs/runbook.md#spokesgone}
      - {eval_time: 400s, alertname: SpokesGone, exp_alerts: []}
    promql_expr_test:
      - expr: sum by (node) (node:up:gone)
        eval_time: 60s
        exp_samples:
          - {labels: '{node="some"}', value: 1}
          - {labels: '{node="all"}', value: 1}
          - {labels: '{node="back"}', value: 0}

  - name: a relay goes down and a hub becomes unreachable
    interval: 2s
    input_series:
      - {series: 'up{job="relay", instance="r", node="relay"}', values: "1x5 stale"}
      - {series: 'broker_relay_reachable{job="hub", instance="a", relay="one"}', values: "1x5 0x30"}
      - {series: 'broker_relay_reachable{job="hub", instance="b", relay="one"}', values: "1x5 0x30"}
      - {series: 'broker_relay_reachable{job="hub", instance="b", relay="two"}', values: "0x5 1x30"}
    alert_rule_test:
      - {eval_time: 16s, alertname: RelayDown, exp_alerts: []}
      - eval_time: 30s
        alertname: RelayDown
        exp_alerts:
          - exp_labels: {severity: page, job: relay, instance: r, node: relay}
            exp_annotations: {summary: "relay r cannot be scraped", runbook: docs/runbook.md#relaydown}
      - {eval_time: 24s, alertname: HubNotReachableByRelay, exp_alerts: []}
      - eval_time: 40s
        alertname: HubNotReachableByRelay
        exp_alerts:
          - exp_labels: {severity: page, job: hub, instance: a}
            exp_annotations:
              summary: "hub a is unreachable through all of its relays"
              runbook: docs/runbook.md#hubnotreachablebyrelay

  - name: spokes find no direct path and a relay refuses connections
    interval: 2s
    input_series:
      - {series: 'broker_spokes_connected{job="hub", instance="a", transport="iroh", path="relay"}', values: "3x120"}
      - {series: 'broker_spokes_connected{job="hub", instance="a", transport="iroh", path="direct"}', values: "3x30 1x90"}
      - {series: 'broker_spokes_connected{job="hub", instance="b", transport="iroh", path="direct"}', values: "3x120"}
      - {series: 'broker_relay_server_refused_total{job="relay", instance="r"}', values: "0+2x120"}
    alert_rule_test:
      - {eval_time: 60s, alertname: SpokesStayOnRelay, exp_alerts: []}
      - {eval_time: 170s, alertname: SpokesStayOnRelay, exp_alerts: []}
      - eval_time: 200s
        alertname: SpokesStayOnRelay
        exp_alerts:
          - exp_labels: {severity: warn, job: hub, instance: a}
            exp_annotations:
              summary: "75% of the spokes of hub a have no direct path"
              runbook: docs/runbook.md#spokesstayonrelay
      - {eval_time: 20s, alertname: RelayRefuses, exp_alerts: []}
      - eval_time: 210s
        alertname: RelayRefuses
        exp_alerts:
          - exp_labels: {severity: warn, job: relay, instance: r}
            exp_annotations:
              summary: "relay r is refusing 1 connections per second"
              runbook: docs/runbook.md#relayrefuses

  - name: events are lost, once
    interval: 2s
    input_series:
      - {series: 'broker_events_lost_total{job="hub", instance="a", topic="t"}', values: "0x30 60x120"}
      - {series: 'broker_observer_events_lost_total{job="observer", instance="o"}', values: "0x90"}
    alert_rule_test:
      - {eval_time: 50s, alertname: EventsLost, exp_alerts: []}
      - eval_time: 80s
        alertname: EventsLost
        exp_alerts:
          - exp_labels: {severity: page, job: hub, instance: a}
            exp_annotations: {summary: "hub a lost 60 events in the last 3 minutes", runbook: docs/runbook.md#eventslost}
      - {eval_time: 250s, alertname: EventsLost, exp_alerts: []}

  - name: a new topic loses and drops events before its first scrape
    interval: 2s
    input_series:
      - {series: 'broker_events_lost_total{job="hub", instance="a", topic="other"}', values: "0x60"}
      - {series: 'broker_events_lost_total{job="hub", instance="a", topic="t"}', values: "_x10 60x50"}
      - {series: 'broker_events_dropped_total{job="hub", instance="a", topic="other"}', values: "0x60"}
      - {series: 'broker_events_dropped_total{job="hub", instance="a", topic="t"}', values: "_x10 60x50"}
    alert_rule_test:
      - eval_time: 40s
        alertname: EventsLost
        exp_alerts:
          - exp_labels: {severity: page, job: hub, instance: a}
            exp_annotations: {summary: "hub a lost 60 events in the last 3 minutes", runbook: docs/runbook.md#eventslost}
      - eval_time: 40s
        alertname: DeliveriesDropped
        exp_alerts:
          - exp_labels: {severity: warn, instance: a}
            exp_annotations:
              summary: "hub a dropped 60 deliveries to slow subscribers in the last 3 minutes"
              runbook: docs/runbook.md#deliveriesdropped

  - name: lost events and one protocol error, at a scrape interval of one minute
    interval: 1m
    input_series:
      - {series: 'broker_events_lost_total{job="hub", instance="a", topic="other"}', values: "0x20"}
      - {series: 'broker_events_lost_total{job="hub", instance="a", topic="t"}', values: "_x5 60x15"}
      - {series: 'broker_protocol_errors_total{job="hub", instance="a", code="bad_json"}', values: "0x5 1x15"}
    alert_rule_test:
      - eval_time: 7m
        alertname: EventsLost
        exp_alerts:
          - exp_labels: {severity: page, job: hub, instance: a}
            exp_annotations: {summary: "hub a lost 60 events in the last 3 minutes", runbook: docs/runbook.md#eventslost}
      - eval_time: 7m
        alertname: ProtocolErrors
        exp_alerts:
          - exp_labels: {severity: warn, instance: a, code: bad_json}
            exp_annotations:
              summary: "a peer of a violated the protocol: bad_json"
              runbook: docs/runbook.md#protocolerrors

  - name: a verdict stays pending
    interval: 2s
    input_series:
      - {series: 'broker_observer_sequences{job="observer", instance="o", verdict="pending"}', values: "0x5 2x40"}
    alert_rule_test:
      - {eval_time: 30s, alertname: VerdictPending, exp_alerts: []}
      - eval_time: 50s
        alertname: VerdictPending
        exp_alerts:
          - exp_labels: {severity: warn, instance: o}
            exp_annotations:
              summary: "observer o has been missing events for 30 s"
              runbook: docs/runbook.md#verdictpending

  - name: subscribers lag and deliveries are dropped
    interval: 2s
    input_series:
      - {series: 'broker_slow_consumers{job="hub", instance="a"}', values: "0x5 3x40"}
      - {series: 'broker_events_dropped_total{job="hub", instance="a", topic="t"}', values: "0x10 10x40"}
    alert_rule_test:
      - {eval_time: 30s, alertname: SlowConsumer, exp_alerts: []}
      - eval_time: 50s
        alertname: SlowConsumer
        exp_alerts:
          - exp_labels: {severity: warn, job: hub, instance: a}
            exp_annotations:
              summary: "3 subscribers of hub a are lagging"
              runbook: docs/runbook.md#slowconsumer
      - {eval_time: 16s, alertname: DeliveriesDropped, exp_alerts: []}
      - eval_time: 60s
        alertname: DeliveriesDropped
        exp_alerts:
          - exp_labels: {severity: warn, instance: a}
            exp_annotations:
              summary: "hub a dropped 10 deliveries to slow subscribers in the last 3 minutes"
              runbook: docs/runbook.md#deliveriesdropped

  - name: subscribers drop events at one hub, and lose the first events of a topic at another
    interval: 2s
    input_series:
      - {series: 'broker_subscriber_dropped_events_total{job="hub", instance="a", topic="t"}', values: "0x10 10x40"}
      - {series: 'broker_subscriber_lost_events_total{job="hub", instance="a", topic="t"}', values: "0x50"}
      - {series: 'broker_subscriber_dropped_events_total{job="hub", instance="b", topic="other"}', values: "0x50"}
      - {series: 'broker_subscriber_lost_events_total{job="hub", instance="b", topic="other"}', values: "0x50"}
      - {series: 'broker_subscriber_dropped_events_total{job="hub", instance="b", topic="t"}', values: "_x10 0x40"}
      - {series: 'broker_subscriber_lost_events_total{job="hub", instance="b", topic="t"}', values: "_x10 7x40"}
    alert_rule_test:
      - {eval_time: 16s, alertname: SubscribersMissEvents, exp_alerts: []}
      - eval_time: 60s
        alertname: SubscribersMissEvents
        exp_alerts:
          - exp_labels: {severity: warn, job: hub, instance: a}
            exp_annotations:
              summary: "subscribers of hub a dropped or lost 10 events in the last 3 minutes"
              runbook: docs/runbook.md#subscribersmissevents
          - exp_labels: {severity: warn, job: hub, instance: b}
            exp_annotations:
              summary: "subscribers of hub b dropped or lost 7 events in the last 3 minutes"
              runbook: docs/runbook.md#subscribersmissevents

  - name: gossip does not pay off, for one reason and then the other
    interval: 2s
    input_series:
      - {series: 'broker_gossip_ineffective{job="hub", instance="a", topic="t", reason="serves_nobody"}', values: "1x30 stale"}
      - {series: 'broker_gossip_ineffective{job="hub", instance="a", topic="t", reason="saves_nothing"}', values: "_x31 1x60"}
    alert_rule_test:
      - {eval_time: 100s, alertname: GossipIneffective, exp_alerts: []}
      - eval_time: 130s
        alertname: GossipIneffective
        exp_alerts:
          - exp_labels: {severity: warn, job: hub, instance: a, topic: t}
            exp_annotations:
              summary: "gossip saves no bandwidth for topic t at hub a"
              runbook: docs/runbook.md#gossipineffective

  - name: calls fail, one in ten
    interval: 2s
    input_series:
      - {series: 'broker_calls_total{job="hub", instance="a", operation="other", code="OK"}', values: "0x110"}
      - {series: 'broker_calls_total{job="hub", instance="a", operation="o", code="OK"}', values: "_ 18+18x100"}
      - {series: 'broker_calls_total{job="hub", instance="a", operation="o", code="TIMEOUT"}', values: "_ 2+2x100"}
      - {series: 'broker_calls_total{job="hub", instance="b", operation="o", code="OK"}', values: "_ 20+20x100"}
      - {series: 'broker_calls_total{job="hub", instance="b", operation="o", code="ABORTED"}', values: "_ 20+20x100"}
    alert_rule_test:
      - {eval_time: 20s, alertname: CallsFailing, exp_alerts: []}
      - eval_time: 120s
        alertname: CallsFailing
        exp_alerts:
          - exp_labels: {severity: page, instance: a}
            exp_annotations:
              summary: "10% of the calls through a are failing"
              runbook: docs/runbook.md#callsfailing

  - name: an operation's first failures fall into one scrape and no calls follow
    interval: 2s
    input_series:
      - {series: 'broker_calls_total{job="hub", instance="a", operation="other", code="OK"}', values: "0x110"}
      - {series: 'broker_calls_total{job="hub", instance="a", operation="other", code="TIMEOUT"}', values: "0x110"}
      - {series: 'broker_calls_total{job="hub", instance="a", operation="o", code="OK"}', values: "_ 30+1x29 60x80"}
      - {series: 'broker_calls_total{job="hub", instance="a", operation="o", code="TIMEOUT"}', values: "_x30 60x80"}
    alert_rule_test:
      - {eval_time: 58s, alertname: CallsFailing, exp_alerts: []}
      - eval_time: 120s
        alertname: CallsFailing
        exp_alerts:
          - exp_labels: {severity: page, instance: a}
            exp_annotations:
              summary: "50% of the calls through a are failing"
              runbook: docs/runbook.md#callsfailing

  - name: calls take two seconds
    interval: 2s
    input_series:
      - {series: 'broker_call_seconds_bucket{job="hub", instance="a", operation="o", le="1.0"}', values: "0x100"}
      - {series: 'broker_call_seconds_bucket{job="hub", instance="a", operation="o", le="2.0"}', values: "0+10x100"}
      - {series: 'broker_call_seconds_bucket{job="hub", instance="a", operation="o", le="+Inf"}', values: "0+10x100"}
    alert_rule_test:
      - {eval_time: 40s, alertname: CallsSlow, exp_alerts: []}
      - eval_time: 120s
        alertname: CallsSlow
        exp_alerts:
          - exp_labels: {severity: warn, job: hub}
            exp_annotations:
              summary: "the 99th percentile of call latency is 1.99s"
              runbook: docs/runbook.md#callsslow

  - name: the event loop lags
    interval: 2s
    input_series:
      - {series: 'broker_loop_lag_seconds_bucket{job="hub", instance="a", le="0.25"}', values: "0x60"}
      - {series: 'broker_loop_lag_seconds_bucket{job="hub", instance="a", le="0.5"}', values: "0+10x60"}
      - {series: 'broker_loop_lag_seconds_bucket{job="hub", instance="a", le="+Inf"}', values: "0+10x60"}
    alert_rule_test:
      - {eval_time: 20s, alertname: LoopLag, exp_alerts: []}
      - eval_time: 80s
        alertname: LoopLag
        exp_alerts:
          - exp_labels: {severity: warn, job: hub, instance: a}
            exp_annotations:
              summary: "the event loop of a lags by 497.5ms (99th percentile)"
              runbook: docs/runbook.md#looplag

  - name: connections are refused, a peer violates the protocol and memory grows
    interval: 2s
    input_series:
      - {series: 'broker_refused_total{job="hub", instance="a", reason="banned"}', values: "0+2x120"}
      - {series: 'broker_protocol_errors_total{job="hub", instance="a", code="bad_json"}', values: "0x10 2x60"}
      - {series: 'process_resident_memory_bytes{job="hub", instance="a"}', values: "1e9x5 3e9x60"}
    alert_rule_test:
      - {eval_time: 20s, alertname: ConnectionsRefused, exp_alerts: []}
      - eval_time: 210s
        alertname: ConnectionsRefused
        exp_alerts:
          - exp_labels: {severity: warn, instance: a, reason: banned}
            exp_annotations:
              summary: "a is refusing 1 connections per second: banned"
              runbook: docs/runbook.md#connectionsrefused
      - {eval_time: 16s, alertname: ProtocolErrors, exp_alerts: []}
      - eval_time: 60s
        alertname: ProtocolErrors
        exp_alerts:
          - exp_labels: {severity: warn, instance: a, code: bad_json}
            exp_annotations:
              summary: "a peer of a violated the protocol: bad_json"
              runbook: docs/runbook.md#protocolerrors
      - {eval_time: 30s, alertname: HubMemory, exp_alerts: []}
      - eval_time: 60s
        alertname: HubMemory
        exp_alerts:
          - exp_labels: {severity: warn, job: hub, instance: a}
            exp_annotations:
              summary: "hub a uses 2.794GiB of memory"
              runbook: docs/runbook.md#hubmemory

  - name: a consumer group loses its members, has a dead letter and falls behind
    interval: 1m
    input_series:
      - {series: 'broker_name_waiting{job="hub", instance="a", name="w"}', values: "7x12"}
      - {series: 'broker_name_members{job="hub", instance="a", name="w"}', values: "1 0x11"}
      - {series: 'broker_name_aged_ratio{job="hub", instance="a", name="w"}', values: "0.1x5 0.6x6"}
      - {series: 'broker_name_lost_total{job="hub", instance="a", name="w"}', values: "_ 0x5 3x5"}
      - {series: 'broker_name_dead_total{job="hub", instance="a", name="w"}', values: "_ 0x5 1x5"}
    alert_rule_test:
      - {eval_time: 4m, alertname: NameLoses, exp_alerts: []}
      - eval_time: 8m
        alertname: NameLoses
        exp_alerts:
          - exp_labels: {severity: page, job: hub, instance: a, name: w}
            exp_annotations:
              summary: "consumer group w lost events before it acknowledged them"
              runbook: docs/runbook.md#nameloses
      - {eval_time: 4m, alertname: NameNearLoss, exp_alerts: []}
      - eval_time: 8m
        alertname: NameNearLoss
        exp_alerts:
          - exp_labels: {severity: page, job: hub, instance: a, name: w}
            exp_annotations:
              summary: "the oldest unacknowledged event of consumer group w has used over half of its retention time"
              runbook: docs/runbook.md#namenearloss
      - {eval_time: 4m, alertname: NameUnattended, exp_alerts: []}
      - eval_time: 8m
        alertname: NameUnattended
        exp_alerts:
          - exp_labels: {severity: warn, job: hub, instance: a, name: w}
            exp_annotations:
              summary: "events are waiting for consumer group w, which has no member"
              runbook: docs/runbook.md#nameunattended
      - {eval_time: 4m, alertname: DeadLetters, exp_alerts: []}
      - eval_time: 8m
        alertname: DeadLetters
        exp_alerts:
          - exp_labels: {severity: warn, job: hub, instance: a, name: w}
            exp_annotations:
              summary: "consumer group w has new dead letters"
              runbook: docs/runbook.md#deadletters
