"""The answers of the web UI's own routes."""
