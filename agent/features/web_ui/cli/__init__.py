"""``atoll ui``, and the processes in which the web UI runs commands."""
