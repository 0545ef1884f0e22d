"""The transactional outbox: sends that commit with a SQLAlchemy or psycopg transaction."""
