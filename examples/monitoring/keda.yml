# Scales the consumers of one queue, on any broker, down to zero. Needs KEDA 2.17 or later.
#
# The counts must come from a process that keeps running, such as `windlass metrics orders` in its own Deployment. On
# RabbitMQ, give it `--admin-url`. Otherwise, it sees no messages in flight, and busy consumers can be stopped.
apiVersion: keda.sh/v1alpha1
kind: ScaledObject
metadata:
  name: orders
spec:
  scaleTargetRef:
    name: orders-consumer
  minReplicaCount: 0
  # On Kafka, more replicas than partitions stay idle.
  maxReplicaCount: 20
  pollingInterval: 15
  cooldownPeriod: 300
  # While the count is unknown, messages may be waiting. So keep all replicas, and at least one.
  fallback:
    failureThreshold: 3
    replicas: 1
    behavior: currentReplicasIfHigher
  triggers:
    - type: prometheus
      metricType: AverageValue
      metadata:
        serverAddress: http://prometheus.monitoring:9090
        # The messages that are ready or in flight, without the retries that are not due. `>= 0` drops NaN, which stands for
        # an unknown count. If `windlass metrics` has `--group`, put that name into `group`.
        query: max(windlass_queue_due_messages{queue="orders", group=""} >= 0)
        # The backlog for each replica. Choose a few times its `max_concurrent`.
        threshold: "100"
        # A single message starts the first replica.
        activationThreshold: "0"
        # An unknown count is an error, and not an empty queue.
        ignoreNullValues: "false"
