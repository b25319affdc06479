"""Backups by command and on a schedule, and bringing a site back from them."""
