"""The background check, which finds the work that a new version of a program would strand."""
