"""The exceptions of the package."""

from __future__ import annotations

from typing import TypeVar

from ._native import Failure

T = TypeVar("T")


class LeaseholdError(Exception):
    """The base of all exceptions of this package."""


class Denied(LeaseholdError):
    """A node denied the request."""

    reason: str
    """Such as `EXHAUSTED`. The manual says what to do for each reason."""
    rule: str | None
    """The rule of the policy for tenants that is the cause, if any, such as `CAP_REACHED`."""
    retry_after: float
    """When to ask again. 0: that does not help."""
    feature: str | None
    """The feature that was denied, if the reason concerns one."""
    units_in_use: int
    units_frozen: int
    units_entitled: int

    def __init__(
        self,
        text: str,
        reason: str,
        retry_after_ms: int,
        feature: str | None,
        units: tuple[int, int, int],
        rule: str | None = None,
    ) -> None:
        # With all required arguments here, the exception can be pickled.
        super().__init__(text, reason, retry_after_ms, feature, units)
        self.reason, self.retry_after, self.feature = reason, retry_after_ms / 1000, feature
        self.units_in_use, self.units_frozen, self.units_entitled = units
        self.rule = rule

    def __str__(self) -> str:
        return str(self.args[0])


class Unavailable(LeaseholdError):
    """No node answered in time."""


class Overloaded(LeaseholdError):
    """Thousands of checkouts of this client wait for an answer already."""


class Invalid(LeaseholdError, ValueError):
    """A mistake in the engine or in its settings."""


class Closed(LeaseholdError):
    """The client is closed."""


class Forked(LeaseholdError):
    """The client belongs to the parent of this process. Open a new one."""


CLASSES = {it.__name__: it for it in (Unavailable, Overloaded, Invalid, Closed, Forked)}


def unwrap(outcome: T | Failure) -> T:
    """Returns the result of a native function, or raises its failure."""
    if not isinstance(outcome, Failure):
        return outcome
    if outcome.kind == "Denied":
        units = (outcome.units_in_use, outcome.units_frozen, outcome.units_entitled)
        raise Denied(
            outcome.text,
            outcome.reason,
            outcome.retry_after_ms,
            outcome.feature,
            units,
            outcome.rule,
        )
    raise CLASSES.get(outcome.kind, LeaseholdError)(outcome.text)
