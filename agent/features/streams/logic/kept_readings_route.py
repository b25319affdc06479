"""Where a device's page asks for kept readings. The learning worker answers, at a site where a data set collects."""

from typing import Final

DEVICE_PATH: Final = "/device/{name}"
"""A post gets the control process the readings that a data set has of one device."""
