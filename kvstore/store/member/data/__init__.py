"""A member's files: bootstrap, recovery, snapshots, backups and disk space."""
