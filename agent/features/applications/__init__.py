"""The rates, quotas and usage of applications. Their tokens, models and residency are checked by the core."""
