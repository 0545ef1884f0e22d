"""Checks that decide whether running an invocation again would repeat or lose a side effect."""
