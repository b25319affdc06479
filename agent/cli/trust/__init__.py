"""Commands that decide who may do what: admins, issuers, publishers, submitters and tokens.

Entries of the trust log are signed here, with the operator's keys.
"""
