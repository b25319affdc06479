"""Certificates, trust log and gossip encryption: who a site is, and how others verify it.

A site's id is the hash of its key. Its name, region, tier, jurisdiction and roles come from a
certificate signed by an issuer, never from the site itself. No clock, file or socket is used here;
cryptography is the only outside library.
"""
