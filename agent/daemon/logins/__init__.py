"""Serves the admin API and the web UI to machines that are no sites, after ``atoll login``."""
