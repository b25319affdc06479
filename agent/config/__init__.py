"""Settings of one site: a TOML file, read into a frozen ``SiteSettings``.

Every key is declared in ``settings``, with its type, its bounds and its default, and explained in
``example.toml``, from which the files of new sites and docs/configuration.md are made.
"""
