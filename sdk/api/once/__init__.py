"""Exactly-once steps, which commit their result in the same transaction as the user's rows."""
