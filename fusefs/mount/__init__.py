"""The FUSE side of a mount. Begin at ``run`` and ``handlers``; NOTES.md explains the kernel's caches and their races.

Words that are used throughout, beside those of ``fusefs.client``:

* to *tell*: to send to the kernel, in a reply or a notification. It *believes* what it has cached, until the time-out.
* *void*: a reply whose attributes the kernel ignores, as an invalidation *crossed* it (came after the request).
* *in doubt*: cached pages that may be outdated. *Stale*: known to be, and still to be dropped.
* to *fill* pages: to read into the page cache. To *bring* or *hand over* pages: to have dirty mapped ones written back.
* a *thread* is the id of the calling thread of a program; 0: unknown. "Rule 5": see ``tests/rules/__init__.py``.
"""
