"""``atoll settings``: shows where a site's settings come from, checks files, and follows documents through the fleet.

``atoll apply`` publishes the documents.
"""
