"""Makes the launcher from the settings."""
