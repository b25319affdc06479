"""The web UI, and the history of requests and machine readings from which it draws its curves."""
