"""The admin API: the HTTP interface for operators and their tools."""
