"""Messages of the workers that ask models through their own site's gateway."""
