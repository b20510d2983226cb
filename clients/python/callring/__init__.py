"""Phone applications for callring: a function per event, which keeps nothing itself."""

from .app import App, UnreadableVersion
from .call import Call

__all__ = ["App", "Call", "UnreadableVersion"]
