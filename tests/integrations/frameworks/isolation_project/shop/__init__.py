"""An app whose steps use the database, email, the cache and storage."""
