"""What a site and its ranks tell each other."""
