"""Scheduled backups: makes and sends those of this site, holds those of others, and finds them for a recovery."""
