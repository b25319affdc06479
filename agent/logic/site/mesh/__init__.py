"""A site's decisions about other sites: discovery, state sync, reachability and the ways to connect.

Failure detection itself is in ``agent.logic.membership``.
"""
