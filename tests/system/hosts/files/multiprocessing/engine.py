"""Runs calls in each kind of worker, with the start method in its argument. Prints their work.

Each kind reports work of another magnitude, so a wrong bill shows which one has lost work.
"""

import multiprocessing
import os
import signal
import sys
import threading
from concurrent.futures import ProcessPoolExecutor

import leasehold

CALLS = 20

client = leasehold.Client(os.environ["LEASEHOLD_ENGINES"])


def call(recognitions: int) -> int:
    with client.checkout("asr.tier1") as license:
        license.report("asr.tier1", recognitions=recognitions)
    assert signal.getsignal(signal.SIGTERM) == signal.SIG_DFL
    return recognitions


def unfinished_call(recognitions: int) -> None:
    client.checkout("asr.tier1").report("asr.tier1", recognitions=recognitions)


def call_on_thread(recognitions: int) -> None:
    def after_main_thread() -> None:
        threading.main_thread().join()
        unfinished_call(recognitions)

    threading.Thread(target=after_main_thread).start()


def main() -> None:
    multiprocessing.set_start_method(sys.argv[1])
    reported = 0
    for target, recognitions in (unfinished_call, 1), (call_on_thread, 2):
        worker = multiprocessing.Process(target=target, args=(recognitions,))
        worker.start()
        worker.join()
        assert worker.exitcode == 0
        reported += recognitions
    # The end of this block terminates the workers.
    with multiprocessing.Pool(2) as pool:
        reported += sum(pool.map(call, [100] * CALLS))
    with ProcessPoolExecutor(2) as executor:
        reported += sum(executor.map(call, [10_000] * CALLS))
    print(reported)


if __name__ == "__main__":
    main()
