"""The course of a round: who aggregates, who trains, and how updates are collected, weighed and evaluated.

These parts change a job through ``agent.logic.federation.state``.
"""
