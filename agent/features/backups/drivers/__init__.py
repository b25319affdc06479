"""The folders that hold scheduled backups."""
