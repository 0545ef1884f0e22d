"""The diagnostic checks that ``perdure doctor`` runs."""
