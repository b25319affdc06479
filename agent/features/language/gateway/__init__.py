"""The routes below ``/v1``, and what the gateway reads from the texts of requests and answers."""
