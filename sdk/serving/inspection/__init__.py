"""Recovers the arguments and stacks of an invocation by replaying its journal."""
