# The tests of `alerts.yml`, for `promtool test rules`.
rule_files:
  - alerts.yml

tests:
  - name: a new instance replaces the old one, and then the last one ends
    interval: 1m
    input_series:
      - series: 'windlass_broker_up{job="windlass",instance="a",system="redis"}'
        values: 1x10 stale
      - series: 'windlass_broker_up{job="windlass",instance="b",system="redis"}'
        values: _x10 1x20 stale
    alert_rule_test:
      - eval_time: 25m
        alertname: WindlassMetricsMissing
        exp_alerts: []
      - eval_time: 45m
        alertname: WindlassMetricsMissing
        exp_alerts:
          - exp_labels: {severity: warning, job: windlass, system: redis}
            exp_annotations:
              summary: No queue metrics are being exported, so the other alerts cannot fire
              description: Check that `windlass metrics` is running, can connect, and is being scraped.
      - eval_time: 2h
        alertname: WindlassMetricsMissing
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: No queue metrics are being exported, so the other alerts cannot fire
              description: Check that `windlass metrics` is running, can connect, and is being scraped.

  - name: the broker is down only if no instance reaches it
    interval: 1m
    input_series:
      - series: 'windlass_broker_up{job="windlass",instance="a",system="redis"}'
        values: 0x20
      - series: 'windlass_broker_up{job="windlass",instance="b",system="redis"}'
        values: 1x9 0x10
    alert_rule_test:
      - eval_time: 9m
        alertname: WindlassBrokerDown
        exp_alerts: []
      - eval_time: 13m
        alertname: WindlassBrokerDown
        exp_alerts:
          - exp_labels: {severity: critical, job: windlass, system: redis}
            exp_annotations:
              summary: The broker redis is not responding, or refuses to list its queues
              description: The log of the job windlass has the reason.

  - name: a queue cannot be counted
    interval: 1m
    input_series:
      - series: 'windlass_queue_up{job="windlass",instance="a",system="redis",queue="missing"}'
        values: 0x10
      - series: 'windlass_queue_up{job="windlass",instance="a",system="redis",queue="orders"}'
        values: 1x10
    alert_rule_test:
      - eval_time: 6m
        alertname: WindlassQueueNotCounted
        exp_alerts:
          - exp_labels: {severity: warning, job: windlass, system: redis, queue: missing}
            exp_annotations:
              summary: The queue missing cannot be counted
              description: The queue or a permission is missing. The log of the job windlass has the reason.

  - name: only a verdict that lasts raises an alert
    interval: 1m
    input_series:
      - series: 'windlass_queue_verdict{job="windlass",instance="a",system="redis",queue="abandoned",verdict="no_consumer"}'
        values: 1x15
      - series: 'windlass_queue_verdict{job="windlass",instance="a",system="redis",queue="recovered",verdict="no_consumer"}'
        values: 1 1 NaN NaN NaN NaN NaN
      - series: 'windlass_queue_verdict{job="windlass",instance="a",system="redis",queue="hung",verdict="no_progress"}'
        values: 1x15
      - series: 'windlass_queue_verdict{job="windlass",instance="a",system="redis",queue="failing",verdict="failing"}'
        values: 1 1 1 stale 1x10
      - series: 'windlass_queue_verdict{job="windlass",instance="a",system="redis",queue="brief",verdict="failing"}'
        values: 1 1 stale
      - series: 'windlass_queue_verdict{job="windlass",instance="a",system="redis",queue="long",verdict="no_ack"}'
        values: 1x15
      - series: 'windlass_queue_verdict{job="windlass",instance="a",system="redis",queue="outbox",verdict="unsent"}'
        values: 1x15
      - series: 'windlass_queue_verdict{job="windlass",instance="a",system="redis",queue="behind",verdict="growing"}'
        values: 1x15
    alert_rule_test:
      - eval_time: 4m
        alertname: WindlassQueueWithoutConsumer
        exp_alerts: []
      - eval_time: 6m
        alertname: WindlassQueueWithoutConsumer
        exp_alerts:
          - exp_labels: {severity: critical, job: windlass, system: redis, queue: abandoned}
            exp_annotations:
              summary: Nothing consumes the queue abandoned
              description: Check that the service is running, and that it uses this queue and consumer group.
      - eval_time: 6m
        alertname: WindlassQueueStuck
        exp_alerts:
          - exp_labels: {severity: critical, job: windlass, system: redis, queue: hung}
            exp_annotations:
              summary: The consumers of hung are not finishing any messages
              description: Their handlers are hung or failing. Check the consumer logs.
          - exp_labels: {severity: critical, job: windlass, system: redis, queue: failing}
            exp_annotations:
              summary: The consumers of failing are not finishing any messages
              description: Their handlers are hung or failing. Check the consumer logs.
      - eval_time: 6m
        alertname: WindlassOutboxStuck
        exp_alerts:
          - exp_labels: {severity: critical, job: windlass, system: redis, queue: outbox}
            exp_annotations:
              summary: The relay cannot publish some messages of outbox
              description: Run `windlass messages list --delayed outbox` to see the errors.
      - eval_time: 11m
        alertname: WindlassQueueFallingBehind
        exp_alerts:
          - exp_labels: {severity: warning, job: windlass, system: redis, queue: behind}
            exp_annotations:
              summary: The backlog of behind keeps growing
              description: Its consumers are too slow, hung or failing.

  - name: a long job gets more time only while its consumers export metrics and report no stall
    interval: 1m
    input_series:
      - series: 'windlass_queue_up{job="windlass",system="redis",queue="long"}'
        values: 1x40
      - series: 'windlass_queue_verdict{job="windlass",system="redis",queue="long",verdict="no_ack"}'
        values: _ 1 1 stale
      - series: 'windlass_queue_verdict{job="windlass",system="redis",queue="long",verdict="no_progress"}'
        values: _x3 1x37
      - series: 'windlass_messages_total{job="shop",queue="long",outcome="done"}'
        values: 7x40
      - series: 'windlass_queue_up{job="windlass",system="redis",queue="stalled"}'
        values: 1x40
      - series: 'windlass_queue_verdict{job="windlass",system="redis",queue="stalled",verdict="no_ack"}'
        values: _ 1 1 stale
      - series: 'windlass_queue_verdict{job="windlass",system="redis",queue="stalled",verdict="no_progress"}'
        values: _x3 1x37
      - series: 'windlass_consumers_stalled{job="shop",queue="stalled",reason="workers_busy"}'
        values: 1x40
      - series: 'windlass_queue_up{job="windlass",system="redis",queue="vanished"}'
        values: 1x40
      - series: 'windlass_queue_verdict{job="windlass",system="redis",queue="vanished",verdict="no_ack"}'
        values: _ 1 1 stale
      - series: 'windlass_queue_verdict{job="windlass",system="redis",queue="vanished",verdict="no_progress"}'
        values: _x3 1x37
      - series: 'windlass_messages_total{job="shop",queue="vanished",outcome="done"}'
        values: 7 7 stale
      - series: 'windlass_queue_up{job="windlass",system="redis",queue="renamed"}'
        values: 1x40
      - series: 'windlass_queue_verdict{job="windlass",system="redis",queue="renamed",verdict="no_ack"}'
        values: _ 1 1 stale
      - series: 'windlass_queue_verdict{job="windlass",system="redis",queue="renamed",verdict="no_progress"}'
        values: _x3 1x37
      - series: 'windlass_messages_total{job="shop",queue="other_name",outcome="done"}'
        values: 7x40
    alert_rule_test:
      - eval_time: 20m
        alertname: WindlassQueueStuck
        exp_alerts:
          - exp_labels: {severity: critical, job: windlass, system: redis, queue: stalled}
            exp_annotations:
              summary: The consumers of stalled are not finishing any messages
              description: Their handlers are hung or failing. Check the consumer logs.
          - exp_labels: {severity: critical, job: windlass, system: redis, queue: vanished}
            exp_annotations:
              summary: The consumers of vanished are not finishing any messages
              description: Their handlers are hung or failing. Check the consumer logs.
          - exp_labels: {severity: critical, job: windlass, system: redis, queue: renamed}
            exp_annotations:
              summary: The consumers of renamed are not finishing any messages
              description: Their handlers are hung or failing. Check the consumer logs.
      - eval_time: 29m
        alertname: WindlassQueueStuck
        exp_alerts:
          - exp_labels: {severity: critical, job: windlass, system: redis, queue: long}
            exp_annotations:
              summary: The consumers of long are not finishing any messages
              description: Their handlers are hung or failing. Check the consumer logs.
          - exp_labels: {severity: critical, job: windlass, system: redis, queue: stalled}
            exp_annotations:
              summary: The consumers of stalled are not finishing any messages
              description: Their handlers are hung or failing. Check the consumer logs.
          - exp_labels: {severity: critical, job: windlass, system: redis, queue: vanished}
            exp_annotations:
              summary: The consumers of vanished are not finishing any messages
              description: Their handlers are hung or failing. Check the consumer logs.
          - exp_labels: {severity: critical, job: windlass, system: redis, queue: renamed}
            exp_annotations:
              summary: The consumers of renamed are not finishing any messages
              description: Their handlers are hung or failing. Check the consumer logs.

  - name: postponements are no outage, unless calls also fail
    interval: 1m
    input_series:
      - series: 'windlass_queue_up{job="windlass",system="redis",queue="postponed"}'
        values: 1x40
      - series: 'windlass_queue_verdict{job="windlass",system="redis",queue="postponed",verdict="failing"}'
        values: 1x40
      - series: 'windlass_messages_total{job="shop",queue="postponed",outcome="later"}'
        values: 0+50x40
      - series: 'windlass_queue_up{job="windlass",system="redis",queue="mixed"}'
        values: 1x40
      - series: 'windlass_queue_verdict{job="windlass",system="redis",queue="mixed",verdict="failing"}'
        values: 1x40
      - series: 'windlass_messages_total{job="shop",queue="mixed",outcome="later"}'
        values: 0+50x40
      - series: 'windlass_messages_total{job="shop",queue="mixed",outcome="failed"}'
        values: 0+30x40
    alert_rule_test:
      - eval_time: 20m
        alertname: WindlassQueueStuck
        exp_alerts:
          - exp_labels: {severity: critical, job: windlass, system: redis, queue: mixed}
            exp_annotations:
              summary: The consumers of mixed are not finishing any messages
              description: Their handlers are hung or failing. Check the consumer logs.

  - name: a rate limit excuses its own queue, but no other group
    interval: 1m
    input_series:
      - series: 'windlass_queue_up{job="windlass",system="redis",queue="limited"}'
        values: 1x40
      - series: 'windlass_queue_verdict{job="windlass",system="redis",queue="limited",verdict="no_progress"}'
        values: 1x40
      - series: 'windlass_queue_oldest_age_seconds{job="windlass",system="redis",queue="limited"}'
        values: 1000x40
      - series: 'windlass_consumers_stalled{job="shop",queue="limited",reason="rate_limit"}'
        values: 1x9 0 1x29
      - series: 'windlass_queue_up{job="windlass",system="redis",queue="shared"}'
        values: 1x40
      - series: 'windlass_consumers_stalled{job="shop",queue="shared",reason="rate_limit"}'
        values: 1x40
      - series: 'windlass_queue_up{job="windlass",system="redis",queue="shared",group="audit"}'
        values: 1x40
      - series: 'windlass_queue_verdict{job="windlass",system="redis",queue="shared",group="audit",verdict="no_progress"}'
        values: 1x40
      - series: 'windlass_queue_oldest_age_seconds{job="windlass",system="redis",queue="shared",group="audit"}'
        values: 1000x40
    alert_rule_test:
      - eval_time: 20m
        alertname: WindlassQueueStuck
        exp_alerts:
          - exp_labels: {severity: critical, job: windlass, system: redis, queue: shared, group: audit}
            exp_annotations:
              summary: The consumers of shared are not finishing any messages
              description: Their handlers are hung or failing. Check the consumer logs.
      - eval_time: 20m
        alertname: WindlassMessagesTooOld
        exp_alerts:
          - exp_labels: {severity: critical, job: windlass, system: redis, queue: shared, group: audit}
            exp_annotations:
              summary: A message of shared is unfinished after 16m 40s
              description: Run `windlass status --watch shared` to see if the backlog shrinks.

  - name: a message gets too old
    interval: 1m
    input_series:
      - series: 'windlass_queue_oldest_age_seconds{job="windlass",instance="a",system="redis",queue="orders",group="billing"}'
        values: 0+60x30
      - series: 'windlass_queue_oldest_age_seconds{job="windlass",instance="a",system="redis",queue="mails"}'
        values: 600x30
      - series: 'windlass_queue_oldest_age_seconds{job="windlass",instance="a",system="redis",queue="errors"}'
        values: 9000x30
      - series: 'windlass_queue_verdict{job="windlass",instance="a",system="redis",queue="errors",verdict="storage"}'
        values: 1x30
    alert_rule_test:
      - eval_time: 20m
        alertname: WindlassMessagesTooOld
        exp_alerts: []
      - eval_time: 25m
        alertname: WindlassMessagesTooOld
        exp_alerts:
          - exp_labels: {severity: critical, job: windlass, system: redis, queue: orders, group: billing}
            exp_annotations:
              summary: A message of orders is unfinished after 25m 0s
              description: Run `windlass status --watch orders` to see if the backlog shrinks.

  - name: a message that is retried for hours raises only a warning
    interval: 1m
    input_series:
      - series: 'windlass_queue_oldest_retry_age_seconds{job="windlass",system="redis",queue="orders"}'
        values: 0+60x180
      # On some brokers, a retry has the age of its publish while it is ready or in flight.
      - series: 'windlass_queue_oldest_age_seconds{job="windlass",system="redis",queue="orders"}'
        values: 0x149 9000 9060 0x29
    alert_rule_test:
      - eval_time: 2h
        alertname: WindlassMessageKeepsFailing
        exp_alerts: []
      - eval_time: 151m
        alertname: WindlassMessagesTooOld
        exp_alerts: []
      - eval_time: 3h
        alertname: WindlassMessageKeepsFailing
        exp_alerts:
          - exp_labels: {severity: warning, job: windlass, system: redis, queue: orders}
            exp_annotations:
              summary: A message of orders is still being retried after 3h 0m 0s
              description: Run `windlass messages list --delayed orders` to see its error.

  - name: a large backlog is fine while it shrinks
    interval: 1m
    input_series:
      - series: 'windlass_queue_ready_messages{job="windlass",instance="a",system="redis",queue="growing"}'
        values: 200+10x40
      - series: 'windlass_queue_ready_messages{job="windlass",instance="a",system="redis",queue="standing"}'
        values: 500x40
      - series: 'windlass_queue_ready_messages{job="windlass",instance="a",system="redis",queue="shrinking"}'
        values: 90000-100x40
      - series: 'windlass_queue_ready_messages{job="windlass",instance="a",system="redis",queue="small"}'
        values: 5x40
      - series: 'windlass_queue_verdict{job="windlass",instance="a",system="redis",queue="flat",verdict="unchanged"}'
        values: 1x40
      - series: 'windlass_queue_ready_messages{job="windlass",instance="a",system="redis",queue="stream"}'
        values: 9000x40
      - series: 'windlass_queue_verdict{job="windlass",instance="a",system="redis",queue="stream",verdict="storage"}'
        values: 1x40
    alert_rule_test:
      - eval_time: 35m
        alertname: WindlassBacklogNotShrinking
        exp_alerts:
          - exp_labels: {severity: warning, job: windlass, system: redis, queue: flat}
            exp_annotations:
              summary: The backlog of flat is not shrinking
              description: Add consumers, or find out why they are slow.
          - exp_labels: {severity: warning, job: windlass, system: redis, queue: growing}
            exp_annotations:
              summary: The backlog of growing is not shrinking
              description: Add consumers, or find out why they are slow.
          - exp_labels: {severity: warning, job: windlass, system: redis, queue: standing}
            exp_annotations:
              summary: The backlog of standing is not shrinking
              description: Add consumers, or find out why they are slow.

  - name: only new dead letters raise an alert
    interval: 1m
    input_series:
      - series: 'windlass_queue_dead_messages{job="windlass",instance="a",system="redis",queue="orders"}'
        values: 50x9 51x30
      - series: 'windlass_queue_dead_per_second{job="windlass",instance="a",system="redis",queue="limited"}'
        values: 0x9 0.1 0x30
      - series: 'windlass_queue_dead_messages{job="windlass",instance="a",system="redis",queue="redriven"}'
        values: 610x4 0 600x2 640 600x30
    alert_rule_test:
      - eval_time: 9m
        alertname: WindlassNewDeadLetters
        exp_alerts: []
      - eval_time: 12m
        alertname: WindlassNewDeadLetters
        exp_alerts:
          - exp_labels: {severity: warning, job: windlass, system: redis, queue: limited}
            exp_annotations:
              summary: The queue limited has new dead letters
              description: Run `windlass dlq summary limited` to see their causes.
          - exp_labels: {severity: warning, job: windlass, system: redis, queue: orders}
            exp_annotations:
              summary: The queue orders has new dead letters
              description: Run `windlass dlq summary orders` to see their causes.
      - eval_time: 30m
        alertname: WindlassNewDeadLetters
        exp_alerts: []

  - name: a consumer stalls and recovers
    interval: 1m
    input_series:
      - series: 'windlass_consumers_stalled{job="windlass",instance="a",queue="orders",reason="workers_busy"}'
        values: 1x9 0x5
    alert_rule_test:
      - eval_time: 6m
        alertname: WindlassConsumerStalled
        exp_alerts:
          - exp_labels: {severity: critical, job: windlass, queue: orders, reason: workers_busy}
            exp_annotations:
              summary: A consumer of orders is stalled (workers_busy)
              description: Its log has the details.
      - eval_time: 11m
        alertname: WindlassConsumerStalled
        exp_alerts: []

  - name: a rate limit raises no alert, and a pause only a warning
    interval: 1m
    input_series:
      - series: 'windlass_consumers_stalled{job="shop",queue="limited",reason="rate_limit"}'
        values: 1x10
      - series: 'windlass_consumers_stalled{job="shop",queue="paused",reason="paused"}'
        values: 1x10
      - series: 'windlass_consumers_stalled{job="shop",queue="down",reason="suspected_outage"}'
        values: 1x10
    alert_rule_test:
      - eval_time: 6m
        alertname: WindlassConsumerStalled
        exp_alerts:
          - exp_labels: {severity: critical, job: shop, queue: down, reason: suspected_outage}
            exp_annotations:
              summary: A consumer of down is stalled (suspected_outage)
              description: Its log has the details.
          - exp_labels: {severity: warning, job: shop, queue: paused, reason: paused}
            exp_annotations:
              summary: A consumer of paused is stalled (paused)
              description: Its program has paused it. Resume it, unless that is intended.

  - name: only settlements that keep failing raise an alert
    interval: 1m
    input_series:
      - series: 'windlass_settle_errors_total{job="windlass",instance="a",queue="orders",kind="stale"}'
        values: 0+3x20
      - series: 'windlass_settle_errors_total{job="windlass",instance="a",queue="mails",kind="timeout"}'
        values: 0 0 4x18
    alert_rule_test:
      - eval_time: 15m
        alertname: WindlassSettlementsFail
        exp_alerts:
          - exp_labels: {severity: warning, job: windlass, queue: orders, kind: stale}
            exp_annotations:
              summary: Settlements of orders are failing (stale)
              description: These messages will be redelivered. Check the consumer logs for the errors.
