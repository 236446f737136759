"""Backup, restore and salvage (docs/guides/backup.md)."""
