"""Enrols machines at an issuer, and enrols this machine if its state folder is a copy of another site's."""
