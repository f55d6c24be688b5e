"""The client library: a filesystem on a cluster, without FUSE. Begin at ``volume.Volume``; NOTES.md has the ordering.

Words that are used throughout:

* *here*: on this mount. *The service*: the metadata service. A *question* is a read request to it.
* *owned*, *alone*: leased exclusively, so that it may be changed here first and the service told later.
* *the journal*: the queue of such changes, in memory. To *bring* them is to have the service execute them.
* *foretold*: predicted here, for a change that is not brought yet. *Facts*: metadata cached under leases.
* to *seal* dirty bytes: to end their generation, and in ``closing`` to queue their commit in the journal.
* a *wish*: a queued request to write a file back (``files.Flush``). To *put*: to store blocks on chunk servers.
* to *carry*: to send a few bytes inside their commit instead. *On suspicion*: speculatively.
* "Sync:" in a docstring: it does not await, so no other task runs meanwhile. "Pure": the module does no I/O.
"""
