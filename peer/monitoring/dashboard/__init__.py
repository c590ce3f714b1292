"""The dashboard.

Start with `overview`, which has the content of `peer status`, `peer top` and the web page. `server` serves the `pages`.
"""
