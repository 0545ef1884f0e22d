"""The row types of a partition's tables, with one module per topic.

Rows are immutable, so every change writes a new row. They are encoded as arrays without field
names, which means that new fields must be appended and must have a default.
"""
