"""Node configuration, read from a file, environment variables and command-line flags."""
