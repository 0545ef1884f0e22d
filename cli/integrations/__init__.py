"""Commands for schedules, notifications and subscriptions."""
