"""Commands for services and limits."""
