"""Tests of backups and restores with real servers."""
