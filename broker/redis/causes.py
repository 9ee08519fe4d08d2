"""Looks behind the errors of redis-py, which wraps those of its sockets."""

from __future__ import annotations

import ssl
from collections.abc import Iterator
from typing import Final

__all__ = ["WRONG_HOST_ADVICE", "causes", "is_wrong_host"]

HOST_MISMATCHES: Final = (62, 64)
"""OpenSSL's ``X509_V_ERR_HOSTNAME_MISMATCH`` and ``X509_V_ERR_IP_ADDRESS_MISMATCH``."""
WRONG_HOST_ADVICE: Final = (
    "use a certificate that names this host, or switch the check off with the URL's option ?ssl_check_hostname=false "
    "(with & for ?, after another option)"
)


def causes(error: BaseException | None) -> Iterator[BaseException]:
    """Yield an error and all that led to it, including the members of groups."""
    if isinstance(error, BaseExceptionGroup):
        for member in error.exceptions:
            yield from causes(member)
    elif error is not None:
        yield error
        yield from causes(error.__cause__ or error.__context__)


def is_wrong_host(error: BaseException) -> bool:
    """Return whether an error was caused by a certificate for another host."""
    return any(
        isinstance(one, ssl.SSLCertVerificationError) and one.verify_code in HOST_MISMATCHES for one in causes(error)
    )
