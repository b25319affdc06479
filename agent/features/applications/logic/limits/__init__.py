"""Keeps an application's rates and quotas for the whole fleet, without I/O (docs/design/limits.md).

A site admits requests by its ``allowance``, and reports afterwards. The application's ``coordinator`` adds up the
reports in a ``ledger``, and answers each with what the fleet has used and the site's share of the rest.

Only ``requests_at_once`` is assigned beforehand: a site runs requests in the ``slots`` that it has from the
coordinator's ``slot_pool``.
"""
