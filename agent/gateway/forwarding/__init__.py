"""Sends a request to another site and receives its answers.

It carries out what ``agent.logic.routing`` decides, with retries and health checks.
"""
