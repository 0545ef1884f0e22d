"""Everything that decides what to delete from a destination."""
