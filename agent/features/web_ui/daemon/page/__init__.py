"""The web UI for a site's operators: its server, the data of its views, and its static files.

``on_demand_server`` loads most of it only when the page is first used.
"""
