# Alerts for windlass. `promtool test rules alerts_test.yml` tests them.
#
# Several instances of a job report the same queue, so each rule takes their maximum, and never their sum.
groups:
  - name: windlass-queues
    rules:
      # A broker cannot tell a long job from a hung one, a postponement from a failure, or a rate limit from a stall. So
      # some alerts ask the consumers, if these export metrics and report no fault. Consumer metrics have only the name of
      # their queue, so a name that several brokers, groups or jobs share gets no such exception.
      - record: windlass:queues_with_healthy_consumers
        expr: |
          group by (queue) (windlass_messages_total or windlass_consumers_stalled)
            and count by (queue) (group by (job, system, queue, group) (windlass_queue_up)) == 1
            unless on (queue) max_over_time(windlass_consumers_stalled{reason!~"rate_limit|paused"}[5m]) > 0

      - record: windlass:rate_limited_queues
        expr: |
          windlass:queues_with_healthy_consumers
            and on (queue) max_over_time(windlass_consumers_stalled{reason="rate_limit"}[5m]) > 0

      - record: windlass:postponing_queues
        expr: |
          windlass:queues_with_healthy_consumers
            and sum by (queue) (rate(windlass_messages_total{outcome="later"}[5m]))
              > 0.9 * sum by (queue) (rate(windlass_messages_total[5m]))

      - alert: WindlassMetricsMissing
        expr: |
          max by (job, system) (max_over_time(windlass_broker_up[1h])) unless max by (job, system) (windlass_broker_up)
            or absent_over_time(windlass_broker_up[1h])
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: No queue metrics are being exported, so the other alerts cannot fire
          description: Check that `windlass metrics` is running, can connect, and is being scraped.

      - alert: WindlassBrokerDown
        expr: max by (job, system) (windlass_broker_up) == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: The broker {{ $labels.system }} is not responding, or refuses to list its queues
          description: The log of the job {{ $labels.job }} has the reason.

      - alert: WindlassQueueNotCounted
        expr: max by (job, system, queue, group) (windlass_queue_up) == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The queue {{ $labels.queue }} cannot be counted
          description: The queue or a permission is missing. The log of the job {{ $labels.job }} has the reason.

      - alert: WindlassQueueWithoutConsumer
        expr: max by (job, system, queue, group) (windlass_queue_verdict{verdict="no_consumer"}) == 1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: Nothing consumes the queue {{ $labels.queue }}
          description: Check that the service is running, and that it uses this queue and consumer group.

      # Handlers hang, or nearly all calls fail. For jobs of more than 3 minutes, give `windlass metrics` a `--stuck-after`.
      #
      # Healthy consumers get 20 more minutes, counted from the verdict `no_ack`, which comes before `no_progress`. That time
      # is limited, because a consumer with free workers may report no stall while a call hangs.
      - alert: WindlassQueueStuck
        expr: |
          max by (job, system, queue, group) (max_over_time(windlass_queue_verdict{verdict="no_progress"}[2m])) == 1
            unless on (queue) windlass:rate_limited_queues
            unless on (queue) (
              windlass:queues_with_healthy_consumers
                and on (queue) max_over_time(windlass_queue_verdict{verdict="no_ack"}[20m]) == 1
            )
          or max by (job, system, queue, group) (max_over_time(windlass_queue_verdict{verdict="failing"}[2m])) == 1
            unless on (queue) windlass:postponing_queues
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: The consumers of {{ $labels.queue }} are not finishing any messages
          description: Their handlers are hung or failing. Check the consumer logs.

      - alert: WindlassOutboxStuck
        expr: max by (job, system, queue, group) (max_over_time(windlass_queue_verdict{verdict="unsent"}[2m])) == 1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: The relay cannot publish some messages of {{ $labels.queue }}
          description: Run `windlass messages list --delayed {{ $labels.queue }}` to see the errors.

      # Where a broker does not count acks, as SQS, this is also the sign of handlers that hang or fail.
      - alert: WindlassQueueFallingBehind
        expr: max by (job, system, queue, group) (max_over_time(windlass_queue_verdict{verdict="growing"}[3m])) == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The backlog of {{ $labels.queue }} keeps growing
          description: Its consumers are too slow, hung or failing.

      # Set this to the longest time that your users accept.
      - alert: WindlassMessagesTooOld
        expr: |
          max by (job, system, queue, group) (windlass_queue_oldest_age_seconds) > 900
            unless max by (job, system, queue, group) (windlass_queue_verdict{verdict="storage"}) == 1
            unless on (queue) windlass:rate_limited_queues
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: A message of {{ $labels.queue }} is unfinished after {{ $value | humanizeDuration }}
          description: Run `windlass status --watch {{ $labels.queue }}` to see if the backlog shrinks.

      # Only PostgreSQL and SQLite report this age. It also counts postponed messages, so set it above your longest `later`.
      - alert: WindlassMessageKeepsFailing
        expr: max by (job, system, queue, group) (windlass_queue_oldest_retry_age_seconds) > 7200
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: A message of {{ $labels.queue }} is still being retried after {{ $value | humanizeDuration }}
          description: Run `windlass messages list --delayed {{ $labels.queue }}` to see its error.

      # SQS and the quorum queues of RabbitMQ report no age, so this is their sign of consumers that cannot catch up.
      - alert: WindlassBacklogNotShrinking
        expr: |
          max by (job, system, queue, group) (min_over_time(windlass_queue_ready_messages[15m])) > 100
            and max by (job, system, queue, group) (deriv(windlass_queue_ready_messages[15m])) > -0.001
            unless max by (job, system, queue, group) (windlass_queue_verdict{verdict="storage"}) == 1
          or max by (job, system, queue, group) (
            windlass_queue_verdict{verdict="unchanged"} * windlass_queue_verdict{verdict="unchanged"} offset 15m
          ) == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: The backlog of {{ $labels.queue }} is not shrinking
          description: Add consumers, or find out why they are slow.

      # During a redrive, the count can rise or dip for a moment. So both sides take a value that has lasted. The rate also
      # shows the dead letters that replace others at a limit.
      - alert: WindlassNewDeadLetters
        expr: |
          max by (job, system, queue, group) (
            min_over_time(windlass_queue_dead_messages[2m])
              - min_over_time(max_over_time(windlass_queue_dead_messages[2m])[15m:15s])
          ) > 0
            or max by (job, system, queue, group) (max_over_time(windlass_queue_dead_per_second[15m])) > 0
        labels: {severity: warning}
        annotations:
          summary: The queue {{ $labels.queue }} has new dead letters
          description: Run `windlass dlq summary {{ $labels.queue }}` to see their causes.

  - name: windlass-consumers
    rules:
      - alert: WindlassConsumerStalled
        expr: sum by (job, queue, reason) (windlass_consumers_stalled{reason!~"rate_limit|paused"}) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: A consumer of {{ $labels.queue }} is stalled ({{ $labels.reason }})
          description: Its log has the details.

      # The program has asked for the pause, but someone may have forgotten to end it.
      - alert: WindlassConsumerStalled
        expr: sum by (job, queue, reason) (windlass_consumers_stalled{reason="paused"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A consumer of {{ $labels.queue }} is stalled ({{ $labels.reason }})
          description: Its program has paused it. Resume it, unless that is intended.

      - alert: WindlassSettlementsFail
        expr: sum by (job, queue, kind) (rate(windlass_settle_errors_total[5m])) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Settlements of {{ $labels.queue }} are failing ({{ $labels.kind }})
          description: These messages will be redelivered. Check the consumer logs for the errors.
