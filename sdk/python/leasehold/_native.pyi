from typing import Any

version: str

class Failure:
    kind: str
    text: str
    reason: str
    rule: str | None
    retry_after_ms: int
    feature: str | None
    units_in_use: int
    units_frozen: int
    units_entitled: int

class Event:
    kind: str
    number: int
    value: Any

class Counts:
    asking: int
    active: int
    lapsed: int
    ending: int

class Operation:
    def poll(self) -> bool | Failure: ...

class Check:
    address: str
    cluster_id: str
    site: str
    is_vendor_verified: bool
    is_provisional: bool
    features: str

class PendingCheck:
    def poll(self) -> Check | Failure | None: ...

class Site:
    site: str
    reach: str
    detail: str

class Sites:
    def get(self, index: int) -> Site | None: ...

class PendingSites:
    def poll(self) -> Sites | Failure | None: ...

class State:
    node: str
    site: str
    grants: int
    denials: int
    lapses: int

class License:
    def number(self) -> int: ...
    def is_valid(self) -> bool: ...
    def left_ms(self) -> int: ...
    def eviction(self) -> str | None: ...
    def report(
        self, feature: str, recognitions: int, syntheses: int, cpa_results: int
    ) -> Failure | None: ...
    def watch(self) -> Failure | None: ...
    def checkin(self) -> None: ...
    def start_checkin(self, timeout_ms: int) -> Operation | Failure: ...

class Client:
    @staticmethod
    def open(
        nodes: list[tuple[str, str]],
        place: tuple[str, str | None, str | None],
        learns_nodes: bool,
        tls: tuple[str | bytes | None, ...],
        server_name: str | None,
        deadlines_ms: tuple[int, ...],
        engine: tuple[str | None, str | None, list[bytes] | None],
    ) -> Client | Failure: ...
    def start_check(self) -> PendingCheck | Failure: ...
    def start_site_check(self) -> PendingSites | Failure: ...
    def start_checkout(
        self, tenant: str, lines: list[tuple[str, int]], wait_ms: int, is_optional: bool
    ) -> int | Failure: ...
    def cancel(self, ticket: int) -> None: ...
    def event_fd(self) -> int | Failure: ...
    def next_event(self) -> Event | Failure | None: ...
    def counts(self) -> Counts | Failure: ...
    def state(self) -> State | Failure: ...
    def start_flush(self, timeout_ms: int) -> Operation | Failure: ...
    def start_close(self, timeout_ms: int) -> Operation: ...
