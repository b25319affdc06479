"""``atoll recover``: brings a site back after the loss of its disk, its database or its certificate."""
