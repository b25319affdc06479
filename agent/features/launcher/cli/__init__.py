"""The check of the launcher in ``atoll doctor``."""
