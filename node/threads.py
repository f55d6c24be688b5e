"""Work in a thread, on a host that may have none to spare for a moment."""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import Any, TypeVar

import trio

from node.wire.limits import THREAD_RETRY_S

T = TypeVar("T")


async def in_thread(work: Callable[..., T], *arguments: Any, **options: Any) -> T:
    """As ``trio.to_thread.run_sync``, but it waits where no thread can be started, as while some other program has used
    up the tasks of its user or slice. That would end the process, and a mount with what it has not stored."""
    while True:
        try:
            return await trio.to_thread.run_sync(work, *arguments, **options)
        except RuntimeError as error:
            if str(error) != "can't start new thread":
                raise
        await trio.sleep(THREAD_RETRY_S)


def has_threads(count: int) -> bool:
    """Whether so many more can be started just now."""
    over, started = threading.Event(), list[threading.Thread]()
    try:
        for _ in range(count):
            thread = threading.Thread(target=over.wait)
            thread.start()
            started.append(thread)
        return True
    except RuntimeError:
        return False
    finally:
        over.set()
        for thread in started:
            thread.join()
