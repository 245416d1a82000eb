"""Steps that real work has. Each function adds one to a function of the documents."""

import multiprocessing
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

from leasehold import Lease

Work = Callable[[Lease], None]


def hang(has_begun: "multiprocessing.synchronize.Event") -> None:
    has_begun.set()
    time.sleep(600)


def after_process_pool(work: Work) -> Work:
    """The end of the pool's block ends a busy child with SIGTERM, and waits for it."""

    def run(lease: Lease) -> None:
        processes = multiprocessing.get_context("fork")
        has_begun = processes.Event()
        with processes.Pool(1, initializer=hang, initargs=[has_begun]):
            has_begun.wait()
        work(lease)

    return run


def before_thread_pool(work: Work) -> Work:
    """The last step begins when the process is well into its stop."""

    def run(lease: Lease) -> None:
        work(lease)
        time.sleep(2)
        with ThreadPoolExecutor() as pool:
            pool.submit(print, "finishing with token", lease.token, flush=True).result()

    return run


def before_blocking_step(work: Work) -> Work:
    """The step outlasts every grace period."""

    def run(lease: Lease) -> None:
        work(lease)
        while True:
            print("blocking with token", lease.token, flush=True)
            time.sleep(0.1)

    return run
