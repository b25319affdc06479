"""What follows from a machine's hardware: profiles and how they match, firmware versions, heat and power.

The facts are read in ``agent.drivers.hardware``. A machine that no profile describes is ``generic``.
"""
