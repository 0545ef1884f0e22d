"""Endpoints for schedules, hooks, webhooks, subscriptions and streams."""
