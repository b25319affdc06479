"""Settings of one site: a TOML file, read into a frozen ``SiteSettings``.

Each key is declared once, in ``sections``. Delegation, strictness and reloading follow from that declaration, and
``example.toml`` and docs/configuration.md are generated from it.
"""
