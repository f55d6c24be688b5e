"""Programs that look at something without a pause."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

THREADS = 3


@contextmanager
def looking(look: Callable[[], object]) -> Iterator[None]:
    """Meanwhile some threads do this again and again. What one of them raises is raised at the end."""
    over = threading.Event()

    def repeat() -> None:
        while not over.is_set():
            look()

    with ThreadPoolExecutor(THREADS) as pool:
        running = [pool.submit(repeat) for _ in range(THREADS)]
        try:
            yield
        finally:
            over.set()
        for one in running:
            one.result()
