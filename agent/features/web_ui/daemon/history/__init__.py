"""The site's history of requests and machine readings, and the curves that the web UI draws from it."""
