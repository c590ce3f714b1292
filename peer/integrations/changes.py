"""Changes to a trainer that last only while it trains in the swarm."""

from contextlib import ExitStack
from typing import Any


class Changes(ExitStack[bool | None]):
    """Undoes its changes when it is closed, so that a trainer can be used again after an interruption."""

    def set(self, owner: object, name: str, value: Any) -> None:
        """Set an attribute until this object is closed."""
        if name in vars(owner) or isinstance(getattr(type(owner), name, None), property):
            self.callback(setattr, owner, name, getattr(owner, name))
        else:  # The attribute hides one of the class, such as a method.
            self.callback(delattr, owner, name)
        setattr(owner, name, value)
