#!/usr/bin/env python3
"""Judges a run under load by what the engines saw, without asking the cluster.

Each file is the output of one `crates/client/examples/calls.rs`. Each call has one unit. All
engines ran on one machine, so their times are comparable. The run passes if:

* no call lost its license, and no more calls had a license at one time than there are units;
* new calls were never without grants for long;
* it proves something: all units were in use, licenses were renewed, and each engine ran to its end.
"""

import argparse
import itertools
import sys
from dataclasses import dataclass
from pathlib import Path

# If a call ends while its node is stopped, its unit is frozen for 31 s. No other unit is free here.
PAUSE_S_MAX = 35


@dataclass
class Grant:
    """The time in which one call had one license."""

    began_ms: int
    valid_until_ms: int
    ended_ms: int | None = None
    renewals: int = 0
    has_lapsed: bool = False

    @property
    def used_until_ms(self) -> int:
        if self.ended_ms is None:
            return self.valid_until_ms
        return min(self.ended_ms, self.valid_until_ms)

    @property
    def is_lost(self) -> bool:
        """An engine that is stalled at the deadline may end the call before it logs the lapse."""
        return self.has_lapsed or self.ended_ms is None or self.ended_ms > self.valid_until_ms


def read_grants(log: Path) -> list[Grant]:
    grants: list[Grant] = []
    running: dict[int, Grant] = {}
    lines = log.read_text().splitlines()
    if not lines or not lines[-1].startswith("recognitions "):
        sys.exit(f"judge: the engine of {log} did not run to its end")
    for line in lines[:-1]:
        event, *numbers = line.split()
        match event, [int(number) for number in numbers]:
            case "began", [guard, at_ms, valid_until_ms]:
                running[guard] = Grant(at_ms, valid_until_ms)
                grants.append(running[guard])
            case "extended", [guard, _, valid_until_ms]:
                running[guard].valid_until_ms = valid_until_ms
                running[guard].renewals += 1
            case "lapsed", [guard, at_ms]:
                if grant := running.pop(guard, None):
                    grant.ended_ms = at_ms
                    grant.has_lapsed = True
            case "ended", [guard, at_ms]:
                if grant := running.pop(guard, None):
                    grant.ended_ms = at_ms
            case _:
                sys.exit(f"judge: {log} has an unknown line: {line}")
    return grants


def most_at_once(grants: list[Grant]) -> int:
    """Within one millisecond, ends count first, because a returned unit may be granted at once."""
    changes = [(grant.began_ms, 1) for grant in grants]
    changes += [(grant.used_until_ms, -1) for grant in grants]
    return max(itertools.accumulate(change for _, change in sorted(changes)))


def longest_pause_s(grants: list[Grant]) -> float:
    """The longest time without a new grant, including that before the end of the run."""
    times_ms = sorted(grant.began_ms for grant in grants)
    times_ms.append(max(grant.ended_ms or grant.began_ms for grant in grants))
    return max(later - earlier for earlier, later in itertools.pairwise(times_ms)) / 1000


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--units", type=int, required=True, help="the units in force")
    parser.add_argument(
        "--longest-pause", type=float, default=PAUSE_S_MAX, help="seconds without a grant"
    )
    parser.add_argument("logs", type=Path, nargs="+")
    options = parser.parse_args()

    grants = [grant for log in options.logs for grant in read_grants(log)]
    if not grants:
        sys.exit("judge: no call got a license")
    lost = sum(grant.is_lost for grant in grants)
    renewals = sum(grant.renewals for grant in grants)
    peak = most_at_once(grants)
    pause_s = longest_pause_s(grants)
    print(
        f"judge: {len(grants)} calls, {renewals} renewals, {lost} calls lost,"
        f" at most {peak} of {options.units} units in use, at most {pause_s:.1f} s without a grant"
    )
    checks = [
        (lost > 0, f"{lost} calls lost their license"),
        (peak > options.units, f"units were granted twice: {peak} calls ran at once"),
        (pause_s > options.longest_pause, f"no new call got a license for {pause_s:.1f} s"),
        (peak < options.units, "the run proves nothing, because some units were never in use"),
        (renewals == 0, "the run proves nothing, because no license was renewed"),
    ]
    flaws = [message for has_failed, message in checks if has_failed]
    for flaw in flaws:
        print(f"judge: {flaw}", file=sys.stderr)
    return 1 if flaws else 0


if __name__ == "__main__":
    sys.exit(main())
