"""Decides what to tell the operator, and when.

Causes are collected and messages are sent by ``agent.features.alerts.daemon``.
"""
