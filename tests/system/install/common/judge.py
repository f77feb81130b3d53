#!/usr/bin/env python3
"""Judges a run under load by what the engines saw, without asking the cluster.

Each file is the output of one `crates/engine/client/examples/calls.rs`. Each call has one unit. All
engines ran on one machine, so their times are comparable. The run passes if:

* no call lost its license, and no more calls had a license at one time than there are units;
* no caller was denied needlessly for longer than its fault requires. The engines want more units
  than there are, and retry every 100 ms. So callers are denied needlessly while any unit is idle;
* it proves something: all units were in use, licenses were renewed, and each engine ran to its end.

If the engines have no more phone lines than there are units, `--no-denials` allows no denial.
"""

import argparse
import itertools
import sys
from dataclasses import dataclass
from pathlib import Path

# A planned stop freezes no unit. A check-in may wait 2 s for the stopped node, and the unit then
# takes up to 1 s to reach another node.
IDLE_MS_MAX = 3_000
# The units of a removed node may also be frozen for a checkout's lifetime and a margin.
IDLE_AFTER_REMOVAL_MS_MAX = IDLE_MS_MAX + 31_000
# Those of a lost site are frozen only after an election and a lease: see docs/operate/sites.md.
IDLE_AFTER_LOSS_MS_MAX = IDLE_AFTER_REMOVAL_MS_MAX + 2_000 + 10_000


@dataclass
class Grant:
    """The time in which one call had one license."""

    guard: int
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
                running[guard] = Grant(guard, at_ms, valid_until_ms)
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


def count_denials(grants: list[Grant]) -> int:
    """The checkouts of one engine that got no license.

    A client numbers all of its checkouts, so each denial leaves a gap. So does a checkout that the
    engine cancels when it stops, and thus the last second does not count.
    """
    until_ms = max((grant.used_until_ms for grant in grants), default=0) - 1_000
    last = max((grant.guard for grant in grants if grant.began_ms < until_ms), default=0)
    return len(set(range(1, last)) - {grant.guard for grant in grants})


def units_in_use(grants: list[Grant]) -> list[tuple[int, int]]:
    """The time of each change, and the units in use after it.

    Within one millisecond, ends count first, because a returned unit may be granted at once.
    """
    changes = [(grant.began_ms, 1) for grant in grants]
    changes += [(grant.used_until_ms, -1) for grant in grants]
    times_ms, steps = zip(*sorted(changes), strict=True)
    return list(zip(times_ms, itertools.accumulate(steps), strict=True))


def idle_spans_ms(in_use: list[tuple[int, int]], units: int) -> list[range]:
    """The spans with an idle unit, from the first use of all units until the end of the run."""
    spans = []
    from_ms = None
    for (_, before), (at_ms, after) in itertools.pairwise(in_use):
        if after < units <= before:
            from_ms = at_ms
        elif after >= units and from_ms is not None:
            spans.append(range(from_ms, at_ms))
            from_ms = None
    if from_ms is not None:
        spans.append(range(from_ms, in_use[-1][0]))
    return spans


def overlaps(span: range, faults_ms: list[list[int]]) -> bool:
    return any(from_ms <= span.stop and span.start <= until_ms for from_ms, until_ms in faults_ms)


def idle_limit_ms(span: range, removals_ms: list[list[int]], losses_ms: list[list[int]]) -> int:
    if overlaps(span, losses_ms):
        return IDLE_AFTER_LOSS_MS_MAX
    if overlaps(span, removals_ms):
        return IDLE_AFTER_REMOVAL_MS_MAX
    return IDLE_MS_MAX


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--units", type=int, required=True, help="the units in force")
    faults = {"--removal": "a node was removed or replaced", "--loss": "a site was lost"}
    for option, fault in faults.items():
        parser.add_argument(
            option,
            type=int,
            nargs=2,
            action="append",
            default=[],
            metavar=("FROM_MS", "UNTIL_MS"),
            help=f"when {fault}, on the engines' clock",
        )
    parser.add_argument("--no-denials", action="store_true", help="no caller may be denied")
    parser.add_argument("logs", type=Path, nargs="+")
    options = parser.parse_args()

    engines = [read_grants(log) for log in options.logs]
    grants = list(itertools.chain.from_iterable(engines))
    if not grants:
        sys.exit("judge: no call got a license")
    lost = sum(grant.is_lost for grant in grants)
    denials = sum(map(count_denials, engines))
    renewals = sum(grant.renewals for grant in grants)
    in_use = units_in_use(grants)
    peak = max(units for _, units in in_use)
    idle_spans = idle_spans_ms(in_use, options.units)
    idle_ms = max(map(len, idle_spans), default=0)
    print(
        f"judge: {len(grants)} calls, {renewals} renewals, {lost} calls lost, {denials} denials,"
        f" at most {peak} of {options.units} units in use, at most {idle_ms} ms with an idle unit"
    )
    checks = [
        (lost > 0, f"{lost} calls lost their license"),
        (options.no_denials and denials > 0, f"{denials} callers were denied, expected none"),
        (peak > options.units, f"units were granted twice: {peak} calls ran at once"),
        (peak < options.units, "the run proves nothing, because some units were never in use"),
        (renewals == 0, "the run proves nothing, because no license was renewed"),
    ]
    flaws = [message for has_failed, message in checks if has_failed]
    flaws += [
        f"callers were denied needlessly for {len(span)} ms from {span.start} on,"
        f" expected {limit_ms} ms at most"
        for span in idle_spans
        if len(span) > (limit_ms := idle_limit_ms(span, options.removal, options.loss))
    ]
    for flaw in flaws:
        print(f"judge: {flaw}", file=sys.stderr)
    return 1 if flaws else 0


if __name__ == "__main__":
    sys.exit(main())
