"""Sends the requests of a client outside the sites to the nearest site, and to another if that fails."""
