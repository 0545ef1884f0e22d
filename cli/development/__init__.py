"""Commands for writing and checking a program."""
