"""The decisions of a site, one package for each topic.

Nothing here does I/O or reads a clock: ``agent.drivers`` and ``agent.daemon`` carry out what it decides, and
``agent.simulation`` runs the same code in virtual time.
"""
