"""A small client for Leasehold. Copy it into your engine.

It gets a license for each call, keeps the license while the call runs, and reports the work that
the vendor bills. It needs Python 3.9 or newer, grpcio, and the messages of Leasehold:

    python -m grpc_tools.protoc -I proto --python_out=. --grpc_python_out=. \\
        leasehold/v1/licensing.proto

An engine uses one client for all its calls:

    tls = grpc.ssl_channel_credentials(Path("ca.pem").read_bytes())
    client = Client(["license-1.east.example:7400", "license-1.west.example:7400"], tls)
    license = client.checkout({"asr.tier1": 1, "tts.emma": 1})
    client.did(license, "asr.tier1", recognitions=1)  # after each recognition
    client.checkin(license)  # at the end of the call
    client.close()  # before the process ends

The client uses only the nodes that you name. Calls that have moved to another node stay there.
"""

from __future__ import annotations

import logging
import os
import threading
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import grpc
from leasehold.v1 import licensing_pb2 as v1
from leasehold.v1 import licensing_pb2_grpc as rpc

log = logging.getLogger("leasehold")

SDK_VERSION = "python-example-1"  # operators see it in `leasehold who --by engine`
MAX_ITEMS = 1024  # in one request
OPTIONS = [
    # Pings find a dead connection before a request needs it.
    ("grpc.keepalive_time_ms", 5000),
    ("grpc.keepalive_timeout_ms", 1000),
    # Newer versions of gRPC wait for a ping's answer by this option, whose default is a minute.
    ("grpc.http2.ping_timeout_ms", 1000),
    ("grpc.keepalive_permit_without_calls", 1),
    ("grpc.http2.max_pings_without_data", 0),
    # Without this, gRPC waits up to two minutes before it connects to a restarted node.
    ("grpc.max_reconnect_backoff_ms", 2000),
    # The client repeats requests itself, at another node first.
    ("grpc.enable_retries", 0),
]
ADVICE = {
    v1.REASON_UNSPECIFIED: "check the addresses of the nodes, the certificates and the network",
    v1.REASON_NO_ENTITLEMENT: "the operator has to install an entitlement",
    v1.REASON_NOT_ENTITLED: "the customer needs an entitlement with these units",
    v1.REASON_CONTRACT_ENDED: "the customer needs a new entitlement",
    v1.REASON_MAINTENANCE_ENDED: "use an older engine, or the customer needs a new entitlement",
    v1.REASON_CONTACT_LAPSED: "the operator has to connect the cluster to the vendor again",
}


def now() -> float:
    """Seconds on a clock that nobody sets, and that runs on while the machine is suspended."""
    # On macOS, which lacks CLOCK_BOOTTIME, CLOCK_MONOTONIC does the same.
    return time.clock_gettime(getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))


class NoLicense(Exception):
    """No node granted a license. If `is_final` is True, asking again does not help."""

    def __init__(self, denied: v1.Denied) -> None:
        self.is_final = is_final(denied)
        advice = "try again later"
        if self.is_final and denied.rule:
            advice = "the operator's policy does not allow this"
        elif self.is_final or denied.reason == v1.REASON_UNSPECIFIED:
            advice = ADVICE.get(denied.reason, "correct the engine")
        super().__init__(f"{advice} ({' '.join(str(denied).split()) or 'no node answers'})")


def is_final(denied: v1.Denied) -> bool:
    """Whether all nodes give the same answer until somebody has corrected the cause."""
    return denied.reason != v1.REASON_UNSPECIFIED and denied.retry_after_ms == 0


@dataclass(eq=False)
class License:
    """The license of one call. Only the client changes it."""

    features: Mapping[str, int]
    tenant: str = ""  # whose call it is; empty: the client's default tenant
    node: str = ""  # the node that granted or renewed it last
    receipt: bytes = b""
    sent: float = 0.0  # when the client sent the request that granted or renewed it last
    until: float = 0.0  # when it lapses
    next_request: float = 0.0  # when the client renews it, or asks for a new one
    request_id: bytes = field(default_factory=lambda: os.urandom(16))
    denied: v1.Denied = field(default_factory=v1.Denied)  # the last denial
    has_ended: bool = False
    is_evicted: bool = False  # the license was taken back for good: end the call
    has_lapsed: bool = False  # at any time since the call began

    @property
    def is_valid(self) -> bool:
        """If this is False, the call may go on to its end. Start nothing new with the license."""
        return now() < self.until

    def extend(self, node: str, sent: float, valid_for_ms: int) -> None:
        self.node, self.sent = node, sent
        # 1 % is for the difference between the clocks of two machines.
        self.until = max(self.until, sent + 0.99 * valid_for_ms / 1000)
        self.next_request = sent + (self.until - sent) / 3


class Client:
    """Keeps the licenses of one process. If the process forks, create the client afterwards."""

    def __init__(self, nodes: Sequence[str], tls: grpc.ChannelCredentials | None = None) -> None:
        """`nodes` are addresses, HOST:PORT. Begin with the nodes of the engine's own site."""
        channels = {
            it: grpc.secure_channel(it, tls, OPTIONS) if tls else grpc.insecure_channel(it, OPTIONS)
            for it in nodes
        }
        self._stubs = {node: rpc.LicensingStub(channel) for node, channel in channels.items()}
        self._avoid_until = dict.fromkeys(nodes, 0.0)
        self._lock = threading.Lock()  # guards the next two
        self._licenses: set[License] = set()
        self._work: dict[License, v1.ReportItem] = {}  # work that no request contains yet
        self._engine = os.urandom(16)  # names this process in all its requests
        self._reports = 0  # how many there have been
        self._open_report: v1.ReportRequest | None = None  # sent, and not answered yet
        self._next_report = now() + 10
        self._due: list[License] = []  # whose work this round of reports still has to take
        self._round_began = now()
        self._work_since = now()  # no work of this round is older
        self._closing = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def checkout(
        self, features: Mapping[str, int], patience: float = 10.0, tenant: str = ""
    ) -> License:
        """Gets all these units or none. Raises NoLicense after `patience` seconds, or earlier."""
        license = License(features, tenant)
        give_up = now() + patience
        while True:
            self._send("Checkout", [license])
            if license.is_valid:
                with self._lock:
                    self._licenses.add(license)
                return license
            if is_final(license.denied) or max(now(), license.next_request) > give_up:
                raise NoLicense(license.denied)
            time.sleep(max(0.1, license.next_request - now()))

    def did(self, license: License, feature: str, **counts: int) -> None:
        """Counts work for the bill: `recognitions`, `syntheses` or `cpa_results`."""
        if feature not in license.features:
            raise ValueError(f"this license is for {list(license.features)}, not for {feature}")
        self._count(license, [v1.FeatureUsage(feature=feature, **counts)])

    def checkin(self, license: License) -> None:
        """Ends a license. The client returns the units in the background."""
        if not license.has_ended:
            self._count_overrun(license)
            license.has_ended = True

    def close(self, patience: float = 30.0) -> bool:
        """Ends all licenses and reports all work. Returns False if that takes too long."""
        with self._lock:
            licenses = list(self._licenses)
        for license in licenses:
            self.checkin(license)
        self._closing.set()
        self._thread.join(patience)
        return not self._thread.is_alive()

    def _run(self) -> None:
        """Does in the background what is due, until the client is closed and nothing is left."""
        while not self._closing.is_set() or self._licenses or self._work or self._open_report:
            time.sleep(0.2)
            try:
                self._keep_licenses()
                self._report()
            except Exception:  # one mistake must not end the renewals of all calls
                log.exception("the license client continues after an error")

    def _keep_licenses(self) -> None:
        with self._lock:
            licenses = list(self._licenses)
        ended = [it for it in licenses if it.has_ended]
        due = [it for it in licenses if not it.has_ended and it.next_request <= now()]
        self._send("Renew", [it for it in due if it.is_valid])
        lapsed = [it for it in due if not it.is_valid and not it.is_evicted]
        # A lapsed license may still hold units, if the answer to its renewal came too late.
        self._send("Checkin", ended + lapsed)
        self._send("Checkout", lapsed)
        with self._lock:
            self._licenses.difference_update(it for it in ended if not it.is_valid)

    def _send(self, kind: str, licenses: list[License]) -> None:
        """Asks the node that has the license, and then the others until one has settled it."""
        for first in {it.node for it in licenses}:
            group = [it for it in licenses if it.node == first]
            for start in range(0, len(group), MAX_ITEMS):
                left = group[start : start + MAX_ITEMS]
                for node in self._in_order(first):
                    left = self._send_to(node, kind, left)
                    if not left:
                        break
                    time.sleep(0.1)

    def _in_order(self, first: str = "") -> list[str]:
        """The nodes to ask, without those that have just failed."""
        nodes = [it for it in self._stubs if self._avoid_until[it] <= now()] or list(self._stubs)
        return sorted(nodes, key=lambda node: node != first)

    def _send_to(self, node: str, kind: str, licenses: list[License]) -> list[License]:
        """Sends one request for many licenses. Returns those for which to ask another node."""
        sent = now()
        items = [self._item(kind, it, sent) for it in licenses]
        sender = {"engine_instance": self._engine, "sdk_version": SDK_VERSION}
        response = self._ask(node, kind, getattr(v1, f"{kind}Request")(items=items, **sender))
        if response is None:
            return licenses
        if len(response.answers) != len(licenses):
            raise ValueError(f"{node} sent {len(response.answers)} answers to {len(items)} items")
        answers = zip(licenses, response.answers)
        return [it for it, answer in answers if not self._settle(node, sent, it, answer)]

    def _ask(self, node: str, kind: str, request: Any) -> Any:
        """Sends one request. Returns None if it failed and should be repeated."""
        try:
            return getattr(self._stubs[node], kind)(request, timeout=2)
        except grpc.RpcError as error:
            if error.code() == grpc.StatusCode.INVALID_ARGUMENT:
                raise  # no node accepts this request: the engine has to be corrected
            if self._avoid_until[node] <= now():  # logs a long failure every 5 s only
                log.warning("%s: %s: %s", node, error.code().name, error.details())
            self._avoid_until[node] = now() + 5
            return None

    def _item(self, kind: str, license: License, sent: float) -> Any:
        if kind == "Checkout":
            lines = [v1.CheckoutLine(feature=it, units=n) for it, n in license.features.items()]
            return v1.CheckoutItem(
                request_id=license.request_id,
                lines=lines,
                tenant=license.tenant,
                replaced_receipt=license.receipt,
            )
        if kind == "Renew":
            return v1.RenewItem(receipt=license.receipt, age_ms=int((sent - license.sent) * 1000))
        return v1.CheckinItem(receipt=license.receipt)

    def _settle(self, node: str, sent: float, license: License, answer: Any) -> bool:
        """Applies a node's answer. Returns False if the client should ask another node."""
        kind = answer.WhichOneof("answer")
        if kind == "granted":
            self._count_overrun(license)
            license.receipt = answer.granted.receipt
            license.request_id = os.urandom(16)  # for a new checkout, if this one lapses
            license.extend(node, sent, answer.granted.valid_for_ms)
            return license.is_valid
        if kind == "renewed":
            if license.is_valid:  # otherwise the answer came too late
                license.receipt = answer.renewed.receipt or license.receipt
                license.extend(node, sent, answer.renewed.valid_for_ms)
            return True
        if kind == "denied":
            license.denied = answer.denied
            license.next_request = now() + (answer.denied.retry_after_ms or 5000) / 1000
            if answer.denied.rule in (v1.POLICY_RULE_EVICTED, v1.POLICY_RULE_TOO_OLD):
                log.warning("a license was taken back: %s", v1.PolicyRule.Name(answer.denied.rule))
                license.is_evicted = True
            if answer.denied.reason in (v1.REASON_DRAINING, v1.REASON_QUARANTINED):
                self._avoid_until[node] = license.next_request
        if kind == "accepted" or is_final(answer.denied):
            license.until = min(license.until, now())
            return True
        return bool(answer.denied.rule == v1.POLICY_RULE_CAP_REACHED)  # it holds at all nodes

    def _count(self, license: License, usage: Any, overrun_ms: int = 0) -> None:
        with self._lock:
            work = self._work.setdefault(license, v1.ReportItem())
            work.overrun_ms += overrun_ms
            for more in usage:
                same = [it for it in work.usage if it.feature == more.feature]
                total = same[0] if same else work.usage.add(feature=more.feature)
                total.recognitions += more.recognitions
                total.syntheses += more.syntheses
                total.cpa_results += more.cpa_results

    def _count_overrun(self, license: License) -> None:
        """Counts for how long a call ran without a valid license."""
        if license.receipt and not license.is_valid:
            license.has_lapsed = True
            lapsed_at, license.until = license.until, now()  # so that no time counts twice
            self._count(license, [], int((license.until - lapsed_at) * 1000))

    def _report(self) -> None:
        """Reports the work every 10 s. Repeats a report until a node has answered it.

        The cluster counts each number once, so a repeated report must have the same content.
        """
        report, self._open_report = self._open_report, None
        if report is None:
            with self._lock:
                if not self._due and (now() >= self._next_report or self._closing.is_set()):
                    self._due = list(self._work)
                    self._work_since, self._round_began = self._round_began, now()
                ready = self._due[:MAX_ITEMS]
                del self._due[:MAX_ITEMS]
                if not ready:
                    return
                items = [self._work.pop(it) for it in ready]
            for license, item in zip(ready, items):
                item.receipt = license.receipt
            self._reports += 1
            report = v1.ReportRequest(engine_instance=self._engine, number=self._reports)
            report.items.extend(items)
        for node in self._in_order():
            report.age_ms = int((now() - self._work_since) * 1000)
            if report.age_ms > 1_800_000:  # the cluster may have counted and forgotten it
                report.first_attempt_clock_ms = 0
            response = self._ask(node, "Report", report)
            if response is not None:
                for it in response.uncounted:
                    log.error("this work is not counted: %s %s", it.feature, it.reason)
                self._next_report = now() + response.next_after_ms / 1000
                return
        self._open_report = report
