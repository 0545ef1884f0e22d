"""Event sources: subscriptions that turn Kafka records and outbox rows into invocations."""
