"""The ``perdure`` command-line interface, with one module per subcommand."""
