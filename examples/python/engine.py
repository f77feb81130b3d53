"""An engine that does nothing but recognize speech in calls, to show and test the client.

`run` starts it, and lists its options. It prints `calling` when all calls run, and a summary when
its standard input has ended. It exits with 0 if no call was without a license for a moment.
"""

import argparse
import json
import logging
import random
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import grpc

from leasehold_client import Client, License, NoLicense

log = logging.getLogger("engine")


def main() -> int:
    parser = argparse.ArgumentParser()
    parser.add_argument("nodes", metavar="HOST:PORT[,HOST:PORT...]")
    parser.add_argument("--ca", type=Path, help="without it, the engine does not encrypt")
    parser.add_argument("--cert", type=Path)
    parser.add_argument("--key", type=Path)
    parser.add_argument("--features", default="asr.tier1,tts.emma")
    parser.add_argument("--tenant", default="", help="whose calls these are")
    parser.add_argument("--calls", type=int, default=10, help="how many run at the same time")
    parser.add_argument("--call-seconds", type=float, default=0, help="on average; 0: endless")
    options = parser.parse_args()
    logging.basicConfig(format="%(asctime)s %(message)s")

    tls = None
    if options.ca:
        tls = grpc.ssl_channel_credentials(
            options.ca.read_bytes(),
            options.key.read_bytes() if options.key else None,
            options.cert.read_bytes() if options.cert else None,
        )
    features = options.features.split(",")
    units = dict.fromkeys(features, 1)
    stopping = threading.Event()
    ended: list[License] = []
    moved: list[License] = []

    def call(license: License) -> int:
        """One call. Returns how many recognitions it did."""
        seconds = options.call_seconds * random.uniform(0, 2) or float("inf")
        recognitions, end, nodes = 0, time.monotonic() + seconds, {license.node}
        while time.monotonic() < end and not stopping.wait(random.uniform(0.1, 0.3)):
            if license.is_evicted:
                break
            recognitions += 1
            client.did(license, features[0], recognitions=1)
            nodes.add(license.node)
        client.checkin(license)
        ended.append(license)
        if len(nodes) > 1:
            moved.append(license)
        return recognitions

    def line(license: License) -> int:
        """One call after another."""
        recognitions = call(license)
        while not stopping.is_set():
            try:
                license = client.checkout(units, tenant=options.tenant)
            except NoLicense as error:
                log.error("no new call: %s", error)
                stopping.wait(1)
            else:
                recognitions += call(license)
        return recognitions

    client = Client(options.nodes.split(","), tls)
    try:
        first = [client.checkout(units, tenant=options.tenant) for _ in range(options.calls)]
    except NoLicense as error:
        print(f"no license: {error}", file=sys.stderr)
        client.close()
        return 1
    with ThreadPoolExecutor(options.calls) as pool:
        lines = [pool.submit(line, license) for license in first]
        print("calling", flush=True)
        sys.stdin.read()
        stopping.set()
    is_reported = client.close(patience=60)
    lapsed = sum(license.has_lapsed for license in ended)
    summary = {
        "recognitions": sum(it.result() for it in lines),
        "lapsed": lapsed,
        "moved": len(moved),
    }
    print(json.dumps(summary), flush=True)
    if not is_reported:
        print("some work is not reported: no node answers", file=sys.stderr)
    return 0 if is_reported and not lapsed else 1


if __name__ == "__main__":
    sys.exit(main())
