"""Phone applications for callring: a function per event, which keeps nothing itself."""

from .api import Api, ApiError, TooManyRequests
from .app import App, UnreadableVersion
from .call import Call

__all__ = ["Api", "ApiError", "App", "Call", "TooManyRequests", "UnreadableVersion"]
