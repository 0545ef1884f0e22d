"""The stored objects of a backup, and how to read and write them."""
