"""Licenses for speech engines, from a Leasehold cluster.

Open one `Client` for the process, or an `AsyncClient` with asyncio, and check a license out for
each phone call. The client renews the license, moves it to another node if one fails, and reports
the work that the vendor bills. It logs to the logger `leasehold`. All times are in seconds.
"""

from pkgutil import extend_path as _extend_path

from ._asyncio import AsyncClient, AsyncLicense
from ._base import ClusterCheck, Counts, SiteCheck, State
from ._errors import Closed, Denied, Forked, Invalid, LeaseholdError, Overloaded, Unavailable
from ._native import version as __version__
from ._threads import Client, License

# protoc generates the gRPC stubs as `leasehold.v1`, in another folder of `sys.path`.
__path__ = _extend_path(__path__, __name__)

__all__ = [
    "AsyncClient",
    "AsyncLicense",
    "Client",
    "Closed",
    "ClusterCheck",
    "Counts",
    "Denied",
    "Forked",
    "Invalid",
    "LeaseholdError",
    "License",
    "Overloaded",
    "SiteCheck",
    "State",
    "Unavailable",
    "__version__",
]
