"""Holds requests to the limits of their applications, and counts their usage."""
