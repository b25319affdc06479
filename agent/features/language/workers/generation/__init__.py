"""Generates text for several requests at once.

Chat templates, sampling, grammars, tool calls and the cache of keys and values belong here.
"""
