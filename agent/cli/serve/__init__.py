"""``atoll serve`` and the client's ``serve``: a user's local site, which runs while somebody serves a model with it."""
