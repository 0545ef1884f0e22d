"""Commands for keys, certificates and the audit log."""
