"""The cluster rules: limits, hooks, webhooks and subscriptions, replicated to every partition."""
