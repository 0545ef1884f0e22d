"""OpenAPI documents for the admin API and for users' services."""
