"""``atoll backup``, ``backups``, ``restore`` and ``recover``, and the format of a backup."""
