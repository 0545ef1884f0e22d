"""Judges each new version by comparing its failures with those of the last good one."""
