"""Commands for clusters, disks and backups."""
