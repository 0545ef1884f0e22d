"""Cron and interval schedules, which call handlers at planned times."""
