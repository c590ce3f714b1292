"""Explains why a machine whose only way out is an HTTP proxy cannot reach a swarm."""

from __future__ import annotations

import os

_VARIABLES = ("HTTPS_PROXY", "https_proxy", "HTTP_PROXY", "http_proxy", "ALL_PROXY", "all_proxy")


def describe_proxy() -> str:
    """Return a sentence to append to an error, or an empty string if no proxy is configured.

    The proxy's address is left out, because it may contain a password.
    """
    if name := next(filter(os.environ.get, _VARIABLES), None):
        return f" This machine uses a proxy ({name}), but peers need direct TCP connections; try another network."
    return ""
